"""Handling of failed events: retries, parking, dead letters and redrives.

`classification` determines whether an error is event-specific, transient, an outage or fatal. From this
result, the handler's `on_failure` and the attempts so far, `destination` chooses where the event goes:

- its partition's backlog (`loop.backlog`), where it is retried and the partition waits: `on_failure="block"`;
- `parked`: a table, in a queue per aggregate, where only events of its key wait: `on_failure="park"`;
- `dead_letter`: a table of events that are not retried any more, after `Reject` or too many attempts;
- `dead_letter_topic`: a copy of each dead letter on a Kafka topic, if one is configured;
- nowhere, because the consumer stops: `on_failure="stop"`, or too many dead letters (`DeadLetterLimit`).

An event that crashes the process raises no error: `process_crashes` finds it at the next start and makes it a
dead letter after three crashes. `administration` lists, redrives and discards both dead letters and the dead
jobs of durable inboxes.
"""
