"""Report a privilege that a connector's role lacks. Applies only to connectors without an outbox.

The system catalogs are checked because there may be no stack trace. After a permission error during a
snapshot, Debezium retries forever and its task stays RUNNING (measured on 3.7.1.Final).
"""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Problem
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules.task_failures import RESTART


def missing_privilege(facts: Facts) -> Problem | None:
    """Return the problem if the connector's role cannot replicate or read the snapshot tables.

    Otherwise, returns None. The check is skipped for an active slot and for a connector with an outbox.
    """
    is_slot_read = facts.slot is not None and facts.slot.active
    if facts.postgres is None or is_slot_read or facts.names.capture is Capture.OUTBOX:
        return None

    for problem in facts.postgres.problems:
        if has_trait(problem, Trait.PRIVILEGE):
            step = replace(problem.next_step, commands=(*problem.next_step.commands, RESTART))
            return Problem.of(problem, next_step=step, severity=None)
    return None
