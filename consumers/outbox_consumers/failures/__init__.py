"""Handling of failed events: retries, parking, dead letters and redrives.

The module `classification` decides whether an error is specific to the event, transient, an outage or fatal.
The module `destination` then chooses one of four outcomes. It considers the kind of error, the handler's
`on_failure` setting and the number of attempts so far.

- Retry (`on_failure="block"`): the event stays in memory and its partition waits. See `loop.backlog`.
- Park (`on_failure="park"`): the event moves to a table, and only events with its key wait. See `parked`.
- Dead letter (after `Reject` or too many attempts): the event moves to a table and is not retried. See
  `dead_letter`, and `dead_letter_topic` for the optional copy in Kafka.
- Stop the consumer (`on_failure="stop"`). Too many dead letters also stop it; see `DeadLetterLimit`.

An event that crashes the process raises no error. The module `process_crashes` finds it at the next start,
and makes it a dead letter after three crashes. The module `administration` lists, redrives and discards dead
letters and the dead jobs of durable inboxes.
"""
