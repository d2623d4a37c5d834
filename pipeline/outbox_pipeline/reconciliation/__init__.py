"""Check that every outbox row has a record in Kafka (docs/explanation/reconciliation.md).

`Reconciler` checks incrementally, using a stored checkpoint. `compare` checks a range of rows once.

The checkpoint is used only for alerts. The commands `audit`, `recover` and `prune` act on the result of
`compare`. The module `expiry` decides whether Kafka's retention explains a missing record. `doubt` decides
when the comparison must start over, and `resume_point` decides when a recovery may start from the checkpoint.
"""

from outbox_pipeline.reconciliation.comparison import Comparison, compare
from outbox_pipeline.reconciliation.reconciler import Reconciler
from outbox_pipeline.reconciliation.resume_point import NoResumePoint, ResumePoint, read_resume_point
from outbox_pipeline.reconciliation.rows import OldRows, find_in_outbox
from outbox_pipeline.reconciliation.status import (
    OutboxRow,
    Outcome,
    OutcomeCount,
    ReasonCode,
    ReconciliationStatus,
)

__all__ = [
    "Comparison",
    "NoResumePoint",
    "OldRows",
    "OutboxRow",
    "Outcome",
    "OutcomeCount",
    "ReasonCode",
    "Reconciler",
    "ReconciliationStatus",
    "ResumePoint",
    "compare",
    "find_in_outbox",
    "read_resume_point",
]
