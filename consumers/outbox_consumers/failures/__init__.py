"""Handling of failed events: retries, parking and dead letters.

When a handler fails, the module `classification` determines the kind of error: specific to the event,
transient, a database outage, or fatal. Its function `decide` then chooses one of four outcomes, based on the
kind of error, the handler's `on_failure` setting and the number of attempts so far:

- Retry: the event stays in memory and its partition waits. See `loop.schedule`.
- Park: the event moves to a table, and only events with its key wait. See `parked`.
- Dead letter: the event moves to a table and is not retried. See `dead_letter`, and `dead_letter_topic` for
  the optional copy in Kafka.
- Stop: the consumer exits, and resumes at this event after a restart.

An event that crashes the whole process raises no error. The module `process_crashes` finds such an event
after the restart, and makes it a dead letter after three crashes. The crashes of a parked event are counted
in its row.

The module `administration` lets an operator list, discard and retry dead letters.
"""
