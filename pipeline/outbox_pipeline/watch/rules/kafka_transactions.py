"""Report hanging Kafka transactions that block the consumers of a partition."""

from __future__ import annotations

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.reconciliation import hanging_transactions
from outbox_pipeline.reconciliation.hanging_transactions import OverdueTransaction
from outbox_pipeline.watch.estimates.facts import Facts, lasted
from outbox_pipeline.watch.rules import Effect, Setup, VerdictKind


@VerdictKind(
    hanging_transactions.CODE,
    "topic",
    "A hanging Kafka transaction blocks consumers",
    Severity.CRITICAL,
    precedence=450,  # before the faults of a connector, whose task may be waiting for the transaction
    setups=Setup.OUTBOX | Setup.RELAY,
    effect=Effect.UNVERIFIED,
)
def transaction_hanging(facts: Facts) -> Finding | None:
    """Report hanging Kafka transactions, which are still open after the broker should have aborted them."""
    overdue = facts.kafka.overdue_transactions if facts.kafka else ()
    if not any(_is_confirmed(facts, transaction) for transaction in overdue):
        return None
    return hanging_transactions.finding_of(overdue, facts.names.kafka_servers)


def may_hang(facts: Facts) -> bool:
    """Return whether a transaction is overdue, but has not been observed for long enough to be reported."""
    return bool(facts.present.overdue_transactions) and transaction_hanging(facts) is None


def _is_confirmed(facts: Facts, transaction: OverdueTransaction) -> bool:
    observed = lasted(facts.points, lambda point: transaction.place in point.overdue_transactions)
    return observed >= hanging_transactions.OBSERVED_SECONDS
