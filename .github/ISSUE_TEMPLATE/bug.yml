name: Bug report
description: Something does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Report a vulnerability privately, as SECURITY.md describes.

        If events seem to be missing, do not prune the outbox or drop the slot: `outboxctl recover` needs the rows.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the command or code and its output. `--debug` adds the traceback of an error.
    validations:
      required: true
  - type: textarea
    id: state
    attributes:
      label: State of the pipeline
      description: >-
        Attach the file from `outboxctl support-bundle > bundle.json`, or paste the output of
        `outboxctl status --json`. If you only use the library, run `outboxctl support-bundle --offline`.
        Secrets are masked, names of hosts, roles and topics are not: read it first.
    validations:
      required: true
  - type: input
    id: servers
    attributes:
      label: Servers
      description: The versions of PostgreSQL, Kafka and Debezium, and any managed service, pooler or operator.
