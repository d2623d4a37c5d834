"""Plan and prune the table in which `outbox.add` remembers dedup keys.

The outbox itself cannot do that: its daily partitions have no common unique index, and the relay deletes its
rows. Writers get INSERT only, so none can read or remove the keys of another.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Definition, Outbox
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import tables
from outbox_pipeline.provision.tables import LiveTable
from outbox_pipeline.servers import Connection, Say, admin_rights, auxiliary_tables, wide_publications
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, blocked, on_one_line, text_of

KIND: Final = "dedup"
KEPT_AT_LEAST: Final = timedelta(days=1)
_COLUMNS: Final = ["key_hash", "written_at"]
_NAME_BYTES: Final = 63
_PRUNED_AT_ONCE: Final = 5000


@dataclass(frozen=True, slots=True)
class LiveDedup:
    """The table of dedup keys (None if it does not exist), and who may use it."""

    table: LiveTable | None
    lacking: Sequence[str]  # the writers without INSERT; the outbox's owner counts as a writer
    may_prune: bool
    harm: str  # what creating the table would do to a subscriber

    @property
    def is_foreign(self) -> bool:
        """Whether somebody else's table has the name."""
        return self.table is not None and [column["name"] for column in self.table.columns] != _COLUMNS


def is_wanted(definition: Definition) -> bool:
    """Return whether the pipeline has the table. An adopted one gets it once it names its writers."""
    ownership = definition.ownership
    return bool(definition.outbox.writers) or (ownership.our_table and ownership.our_connector)


def read(conn: Connection, outbox: Outbox) -> LiveDedup:
    """Read the table and its privileges. Reads only catalogs."""
    name, events = auxiliary_tables.name(outbox.table, KIND), tables.read(conn, outbox.table)
    roles = [*outbox.writers, *([events.owner] if events else [])]
    values = {"schema": name.schema, "table": name.name, "roles": roles}
    row = conn.execute(statements.get("dedup_read"), values).fetchone()
    assert row is not None  # the statement does not depend on the table
    harm = wide_publications.read(conn, outbox.table, KIND).harm
    return LiveDedup(tables.read(conn, name), row[0], bool(row[1]), harm)


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table and the writers' grants."""
    outbox = definition.outbox
    live, rights = read(conn, outbox), admin_rights.read(conn, outbox.table.schema)
    table = auxiliary_tables.name(outbox.table, KIND)
    name = str(table)
    if len(table.name.encode()) > _NAME_BYTES:
        return blocked(KIND, name, f"is longer than {_NAME_BYTES} bytes", "give the outbox a shorter name")
    if live.is_foreign:
        return blocked(KIND, name, "is a table that apply did not create", "give that table another name")
    if live.harm:
        return replace(blocked(KIND, name, live.harm, wide_publications.REMEDY), guarded=True)
    create = () if live.table else auxiliary_tables.ddl(outbox.table, KIND)
    grant = sql.SQL(statements.get("grant_insert"))
    grants = (grant.format(table=tables.identifier(table), role=sql.Identifier(one)) for one in live.lacking)
    found = (*create, *grants)
    if not found:
        return ObjectPlan(KIND, name, State.PRESENT)
    changes = (
        () if create else tuple(FieldChange(f"INSERT for {x}", "missing", "granted") for x in live.lacking)
    )
    if live.table is None and rights.schema_exists and not rights.create_in_schema:
        why = f"{rights.role} may not create tables in schema {table.schema}"
        return blocked(KIND, name, why, on_one_line(found))
    if live.table is not None and not live.table.ours:
        why = f"belongs to {live.table.owner}, so {rights.role} cannot change it"
        return blocked(KIND, name, why, on_one_line(found), changes=changes)
    state = State.MISSING if create else State.DIFFERENT
    return ObjectPlan(KIND, name, state, changes, text_of(found), sql=found)


def prune(conn: Connection, outbox: Outbox, now: datetime, say: Say) -> None:
    """Delete the keys that are older than `outbox.keep` and KEPT_AT_LEAST, in batches that commit alone.

    Keys are no events, so this asks for no proof of delivery.
    """
    live, name = read(conn, outbox), auxiliary_tables.name(outbox.table, KIND)
    if live.table is None or live.is_foreign:
        return
    if not live.may_prune:
        say(f"old dedup keys are kept: role {conn.info.user} lacks SELECT or DELETE on {name}")
        return
    delete = sql.SQL(statements.get("dedup_prune")).format(table=tables.identifier(name))
    values = {"before": now - max(outbox.keep, KEPT_AT_LEAST), "rows": _PRUNED_AT_ONCE}
    while conn.execute(delete, values).rowcount == _PRUNED_AT_ONCE:
        pass
