"""The durable inbox: a job queue in PostgreSQL for long-running handlers.

`DurableInbox.put` adds jobs without Kafka, in the caller's transaction.
"""

from outbox_consumers.durable.inbox import DurableInbox
from outbox_consumers.durable.jobs import Count, Job, states, workers
from outbox_consumers.failures.administration import DeadJob
from outbox_consumers.inbox.job_tables import missing, steps

__all__ = ["Count", "DeadJob", "DurableInbox", "Job", "missing", "states", "steps", "workers"]
