"""Check that creating an auxiliary table will not break a logical replication subscription.

A publication FOR ALL TABLES or FOR TABLES IN SCHEMA includes every new table. Its subscriber stops at the
first row of a table that it does not have. Debezium is not affected, because it ignores tables outside its
include list. Only connected readers can be detected. A reader is assumed to be a subscriber if the current
role may not see its replication command.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from outbox_connectors.definition import TableName
from outbox_connectors.errors import Refused
from outbox_pipeline.servers.postgres.catalog import DEBEZIUM, read_publication_rows

_HIDDEN: Final = "<insufficient privilege>"
REMEDY: Final = (
    "change that publication to list its tables by name. Or disable the subscription, run this command, and "
    "create the new tables on the subscriber before you enable it "
    "(docs/how-to/deploy/provision.md#neighbours)"
)


@dataclass(frozen=True, slots=True)
class WidePublications:
    """The publications that automatically include every new table in the outbox's schema."""

    publications: Sequence[str]
    readers: Sequence[str]  # the replication commands of connected readers other than Debezium
    new_tables: Sequence[str]  # the requested tables that do not exist yet

    def is_subscribed(self, publication: str) -> bool:
        """Return whether a reader other than Debezium is known to read a publication."""
        named = re.compile(rf"""publication_names.*['",\s]{re.escape(publication)}['",\s]""")
        return any(map(named.search, self.readers))

    @property
    def harm(self) -> str:
        """The reason why the new tables would break a subscription, or "" if they would not."""
        for name in self.publications if self.new_tables else ():
            if self.is_subscribed(name) or _HIDDEN in self.readers:
                return (
                    f"would become part of publication {name}, whose subscriber would fail on the first row "
                    "because the table does not exist there"
                )
        return ""


def read(conn: psycopg.Connection[Any], outbox: TableName, *suffixes: str) -> WidePublications:
    """Read the publications and readers that would receive the tables `<outbox>_<suffix>`, in one query."""
    tables = [f"{outbox.name}_{suffix}" for suffix in suffixes]
    values = {"schema": outbox.schema, "tables": tables, "debezium": DEBEZIUM}
    (wide,) = read_publication_rows(conn, WidePublications, "read_wide_publications", **values)
    return wide


def refuse_new_tables(conn: psycopg.Connection[Any], outbox: TableName, *suffixes: str) -> None:
    """Raise Refused if creating a missing table `<outbox>_<suffix>` would break a subscription."""
    wide = read(conn, outbox, *suffixes)
    if wide.harm:
        raise Refused(wide.harm, where=f"new table {outbox.schema}.{wide.new_tables[0]}", remedy=REMEDY)
