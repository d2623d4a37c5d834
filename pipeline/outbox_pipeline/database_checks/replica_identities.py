"""Predict whether PostgreSQL rejects UPDATE and DELETE on a published table. Performs no I/O.

Each publication that publishes one of these operations for a table imposes requirements (demands) on its
replica identity. The rules follow CheckCmdReplicaIdentity in PostgreSQL's execReplication.c, and are tested
against real statements in tests/integration/servers/test_replica_identities.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, PublicationRules, SourceTable

DEFAULT: Final = "DEFAULT"
FULL: Final = "FULL"


class IdentityProblem(StrEnum):
    """Why PostgreSQL does not accept a table's replica identity for a publication."""

    MISSING = "missing"
    COLUMN_LIST = "column_list"  # it omits a column of the identity, or the identity is FULL
    ROW_FILTER = "row_filter"  # it uses a column that is not part of the identity
    GENERATED_COLUMN = "generated_column"  # the identity has one that is not published


@dataclass(frozen=True, slots=True)
class IdentityDemand:
    """The requirements that one publication imposes on one table's replica identity."""

    publication: str
    operations: Sequence[str]  # "update", "delete" or both
    publishes_stored: bool = False  # publish_generated_columns = stored
    column_list: Collection[str] | None = None
    filter_columns: Collection[str] = ()

    def problem(self, table: SourceTable) -> IdentityProblem | None:
        """Return the reason why this publication makes UPDATE or DELETE fail on the table, or None."""
        if not table.has_identity:
            return IdentityProblem.MISSING

        identity = set(table.identity_columns)
        if not table.full_identity and not identity.issuperset(self.filter_columns):
            return IdentityProblem.ROW_FILTER
        if self.column_list is not None:
            is_covered = not table.full_identity and identity.issubset(self.column_list)
            return None if is_covered else IdentityProblem.COLUMN_LIST

        unpublished = set(table.virtual_columns).union(() if self.publishes_stored else table.stored_columns)
        if unpublished and (table.full_identity or unpublished & identity):
            return IdentityProblem.GENERATED_COLUMN
        return None


def demands(live: CapturedTables) -> dict[int, list[IdentityDemand]]:
    """Map each table's oid to the demands of its publications, starting with the connector's publication."""
    # The connector's publication is taken from `live`, which may show it as it will be after a change.
    stored = next((rules for rules in live.rules if rules.name == live.publication), None)
    own = replace(
        stored or PublicationRules(live.publication or ""),
        operations=[operation for operation in ("update", "delete") if operation in live.operations],
        via_root=live.via_root,
        tables=[table.oid for table in live.tables if table.published],
    )
    publications = [
        (rules, set(rules.tables))
        for rules in (own, *(rules for rules in live.rules if rules is not stored))
        if rules.operations
    ]

    by_oid = {table.oid: table for table in live.tables}
    by_table: dict[int, list[IdentityDemand]] = {}
    for table in live.tables:
        lineage = list(_lineage(table, by_oid)) if table.holds_rows else []
        by_table[table.oid] = []
        for rules, members in publications:
            published = [oid for oid in lineage if oid in members]
            if published:
                by_table[table.oid].append(_demand(rules, published[-1] if rules.via_root else table.oid))
    return by_table


def _lineage(table: SourceTable, by_oid: dict[int, SourceTable]) -> Iterator[int]:
    """Yield the oid of a table, followed by the oids of its partition ancestors."""
    yield table.oid
    while table.name != table.root and table.parent in by_oid:
        table = by_oid[table.parent]
        yield table.oid


def _demand(rules: PublicationRules, published_as: int) -> IdentityDemand:
    return IdentityDemand(
        rules.name,
        rules.operations,
        rules.publishes_stored,
        rules.column_lists.get(str(published_as)),
        rules.filter_columns.get(str(published_as), ()),
    )


def is_accepted(table: SourceTable, of_table: Sequence[IdentityDemand]) -> bool:
    """Return whether the table's replica identity meets all demands, so that UPDATE and DELETE work."""
    return not any(demand.problem(table) for demand in of_table)


def with_identity(table: SourceTable, identity: str) -> SourceTable:
    """Predict the state of the table after `ALTER TABLE ... REPLICA IDENTITY identity`.

    Index columns are not known here, so for USING INDEX the current identity columns are assumed.
    """
    if identity not in (DEFAULT, FULL, "NOTHING"):
        return replace(table, has_identity=True, full_identity=False)

    columns = table.primary_key if identity == DEFAULT else ()
    is_full = identity == FULL
    return replace(
        table, has_identity=is_full or bool(columns), full_identity=is_full, identity_columns=columns
    )


def accepted_identity(table: SourceTable, of_table: Sequence[IdentityDemand]) -> str | None:
    """Return DEFAULT or FULL if that replica identity would meet all demands, and otherwise None."""
    # DEFAULT writes less WAL, but could remove old values that readers get with the current identity.
    for identity in (FULL, DEFAULT) if table.has_identity else (DEFAULT, FULL):
        changed = with_identity(table, identity)
        if changed.has_identity and is_accepted(changed, of_table):
            return identity
    return None
