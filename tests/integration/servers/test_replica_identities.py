"""Whether UPDATE and DELETE fail is predicted from the catalogs. PostgreSQL itself is the reference.

Each generated case is a table and its publications. The prediction is compared with real statements. Then
each printed step is run, and must neither fail nor break a statement that worked before it.
"""

from __future__ import annotations

import random
import shlex
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby, pairwise, product

import psycopg
import pytest

from fixtures.stack import Database, Stack
from fixtures.tiers import on_each
from local_stack.programs import MAJORS
from outbox_connectors.findings import Finding
from outbox_pipeline.database_checks import database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.servers.postgres import captured_tables
from outbox_pipeline.servers.postgres.step_sql import write_check
from support.run_length import SEED, sized
from support.waiting import PATIENCE_SECONDS

CASES = sized(240, 10_000)  # on each server
CONFIG = {
    "plugin.name": "pgoutput",
    "publication.name": "own",
    "publication.autocreate.mode": "disabled",
    "table.include.list": "shop.orders",
}
WRITES = {"UPDATE": "UPDATE shop.orders SET total = 2", "DELETE": "DELETE FROM shop.orders"}

KEYS = ("", "(id)", "(id) DEFERRABLE", "(id) INCLUDE (total)", "(id, twice)")
IDENTITIES = ("DEFAULT", "FULL", "NOTHING", "USING INDEX by_code")
GENERATED = ("", "STORED", "VIRTUAL")
COLUMN_LISTS = ("", "(id)", "(id, code, twice)", "(code, total)")
ROW_FILTERS = ("", "WHERE (id > 0)", "WHERE (code > 0 AND id > 0)")
TARGETS = ("TABLE shop.orders", "TABLE shop.part", "TABLES IN SCHEMA shop", "ALL TABLES")
OPERATIONS = ("insert", "insert, update", "insert, delete", "insert, update, delete")
# The connector's publication, in the cases where the generated publication is that of another reader.
OWN_PUBLICATIONS = ("CREATE PUBLICATION own FOR TABLE shop.orders", "CREATE PUBLICATION own", "")


@dataclass(frozen=True, order=True)
class Table:
    key: str
    identity: str
    generated: str
    is_partitioned: bool

    def is_possible(self, major: int) -> bool:
        if self.generated == "VIRTUAL":
            return major >= 18 and "twice" not in self.key
        return True

    def statements(self) -> Iterator[str]:
        twice = f"twice int GENERATED ALWAYS AS (2 * id) {self.generated}"
        if not self.generated:
            twice = "twice int DEFAULT 2"
        columns = ["id int NOT NULL", "code int NOT NULL", "total int", twice]

        yield "DROP SCHEMA IF EXISTS shop CASCADE; CREATE SCHEMA shop"
        if self.is_partitioned:
            # The partition's columns are in another order, so their numbers differ from those of the root.
            yield f"CREATE TABLE shop.orders ({', '.join(columns)}) PARTITION BY RANGE (id)"
            yield f"CREATE TABLE shop.part ({', '.join(reversed(columns))})"
            yield "ALTER TABLE shop.orders ATTACH PARTITION shop.part DEFAULT"
        else:
            yield f"CREATE TABLE shop.orders ({', '.join(columns)})"

        leaf = "shop.part" if self.is_partitioned else "shop.orders"
        if self.key:
            yield f"ALTER TABLE shop.orders ADD PRIMARY KEY {self.key}"
        yield f"CREATE UNIQUE INDEX by_code ON {leaf} (code)"
        yield f"ALTER TABLE {leaf} REPLICA IDENTITY {self.identity}"
        yield "INSERT INTO shop.orders (id, code, total) VALUES (1, 1, 1)"


@dataclass(frozen=True)
class Publication:
    target: str
    columns: str
    row_filter: str
    operations: str
    via_root: bool
    publishes_generated: bool
    own: str | None  # None: this is the connector's publication

    def is_possible(self, table: Table, major: int) -> bool:
        """Return whether PostgreSQL accepts the publication, and whether its options matter for the table."""
        is_restricted = bool(self.columns or self.row_filter)
        lists_generated = "twice" in self.columns and bool(table.generated)
        is_root = table.is_partitioned and self.target == "TABLE shop.orders"
        impossible = (
            major < 15 and (is_restricted or "SCHEMA" in self.target),
            major < 18 and (self.publishes_generated or lists_generated),
            is_restricted and not self.target.startswith("TABLE "),
            is_restricted and is_root and not self.via_root,
            lists_generated and table.generated == "VIRTUAL",
            self.publishes_generated and not table.generated,
            not table.is_partitioned and (self.via_root or self.target == "TABLE shop.part"),
        )
        return not any(impossible)

    def statements(self) -> str:
        options = f"publish = '{self.operations}', publish_via_partition_root = {self.via_root}"
        if self.publishes_generated:
            options += ", publish_generated_columns = stored"
        definition = f"FOR {self.target} {self.columns} {self.row_filter} WITH ({options})"
        if self.own is None:
            return f"CREATE PUBLICATION own {definition}"
        return f"CREATE PUBLICATION other {definition}; {self.own}"


Case = tuple[Table, Publication]


def all_cases(major: int) -> list[Case]:
    both = (False, True)
    tables = [Table(*values) for values in product(KEYS, IDENTITIES, GENERATED, both)]
    options = product(TARGETS, COLUMN_LISTS, ROW_FILTERS, OPERATIONS, both, both, (None, *OWN_PUBLICATIONS))
    publications = [Publication(*values) for values in options]
    return [
        (table, publication)
        for table in tables
        if table.is_possible(major)
        for publication in publications
        if publication.is_possible(table, major)
    ]


def sample_of_cases(major: int, count: int) -> list[Case]:
    """Choose equally many cases for each target, although most of the cases have a column list."""
    chance, cases, chosen = random.Random(SEED), all_cases(major), []
    for target in TARGETS:
        of_target = [case for case in cases if case[1].target == target]
        chosen += chance.sample(of_target, min(len(of_target), count // len(TARGETS)))
    return chosen


def failing_writes(conn: psycopg.Connection) -> set[str]:
    failing = set()
    for operation, statement in WRITES.items():
        try:
            with conn.transaction(force_rollback=True):
                conn.execute(statement.encode())
        except (psycopg.errors.ObjectNotInPrerequisiteState, psycopg.errors.InvalidColumnReference):
            failing.add(operation)
    return failing


def is_rejected_by_the_check(conn: psycopg.Connection) -> bool:
    try:
        with conn.transaction():
            conn.execute(write_check(["shop.orders"]).encode())
    except psycopg.errors.ObjectNotInPrerequisiteState:
        return True
    return False


def findings_of(conn: psycopg.Connection, database: SourceDatabase) -> list[Finding]:
    """Run the checks on the tables as they are now, but as if each had large values."""
    live = captured_tables.read(conn, CONFIG)
    tables = tuple(replace(table, has_toasted_values=True) for table in live.tables)
    database = replace(database, tables=replace(live, tables=tables))
    return database_checks.findings(database, ConnectorState(is_new=True))


def statements_of(finding: Finding) -> list[str]:
    words = shlex.split(finding.next_step.command_line)
    return [word for option, word in pairwise(words) if option == "-c"]


def disagreements(conn: psycopg.Connection, database: SourceDatabase, case: Case) -> Iterator[str]:
    """Yield what the checks get wrong about a case, whose table and publications exist."""
    failing, findings = failing_writes(conn), findings_of(conn, database)

    causes = " ".join(finding.cause for finding in findings if finding.code == "no_replica_identity")
    predicted = {operation for operation in WRITES if operation in causes}
    # Nothing is predicted about a table that the connector's publication lacks.
    if case[1].own in (None, OWN_PUBLICATIONS[0]) and predicted != failing:
        yield f"prediction: {sorted(predicted)} instead of {sorted(failing)}"

    if is_rejected_by_the_check(conn) != bool(failing):
        yield f"the check in the steps disagrees: {sorted(failing)} fail"

    for finding in filter(statements_of, findings):
        try:
            with conn.transaction(force_rollback=True):
                for statement in statements_of(finding):
                    conn.execute(statement.encode())
                failing_after = failing_writes(conn)
        except psycopg.Error as error:
            yield f"the step for {finding.code} fails: {error.diag.message_detail or error}"
            continue

        if failing_after - failing:
            yield f"the step for {finding.code} breaks {sorted(failing_after - failing)}"
        elif failing_after and finding.code == "no_replica_identity":
            yield f"the step for {finding.code} does not help"


def compare(database: Database, cases: list[Case]) -> None:
    found = []
    with database.connect() as conn:
        source = database_checks.read(conn, CONFIG, None)
        for table, of_table in groupby(sorted(cases, key=lambda case: case[0]), key=lambda case: case[0]):
            conn.execute("; ".join(table.statements()).encode())
            for case in of_table:
                with conn.transaction(force_rollback=True):
                    conn.execute(case[1].statements().encode())
                    found += [f"{problem}: {case}" for problem in disagreements(conn, source, case)]
    assert not found, f"{len(found)} disagreements in {len(cases)} cases:\n" + "\n".join(found)


@pytest.mark.parametrize("major", on_each((min(MAJORS), max(MAJORS))))
def test_replica_identity_checks_and_fixes_match_real_postgres_behavior(
    postgres_server: Callable[[int], Stack], new_database: Callable[[Stack], Database], major: int
) -> None:
    compare(new_database(postgres_server(major)), sample_of_cases(major, CASES))


ORDERS = "CREATE SCHEMA shop; CREATE TABLE shop.orders (id int PRIMARY KEY, total int)"
PARTITIONED = f"{ORDERS} PARTITION BY RANGE (id); CREATE TABLE shop.part PARTITION OF shop.orders DEFAULT"
DROP_KEY = "ALTER TABLE shop.orders DROP CONSTRAINT orders_pkey"
# By the code of a finding: the database for which its step is printed, and a migration that follows.
LATE_STEPS = {
    "toast_placeholders": (
        f"{ORDERS}; CREATE PUBLICATION own FOR TABLE shop.orders",
        "CREATE PUBLICATION other FOR TABLE shop.orders (id)",
    ),
    "not_published": (f"{PARTITIONED}; CREATE PUBLICATION own", DROP_KEY),
    "publication_missing": (ORDERS, DROP_KEY),
}


@pytest.mark.parametrize("code", LATE_STEPS)
def test_a_suggested_fix_rolls_back_if_it_would_now_break_updates(database: Database, code: str) -> None:
    before, migration = LATE_STEPS[code]
    with database.connect() as conn:
        conn.execute(before.encode())
        findings = findings_of(conn, database_checks.read(conn, CONFIG, None))
        (step,) = (finding.next_step for finding in findings if finding.code == code)
        conn.execute(migration.encode())

        pasted = subprocess.run(
            ["bash", "-c", f"{step.command_line} -d {shlex.quote(database.conninfo)}"],
            capture_output=True,
            text=True,
            check=False,
            timeout=PATIENCE_SECONDS,
        )
        assert pasted.returncode != 0
        assert "cannot update table" in pasted.stderr
        assert not failing_writes(conn)


@pytest.mark.parametrize("table", ["orders", '"a$$; $x$"'])
def test_the_owner_of_an_append_only_table_can_run_the_replica_identity_fix(
    database: Database, table: str
) -> None:
    with database.connect() as conn, conn.transaction(force_rollback=True):
        conn.execute(f"CREATE TABLE {table} (plan text); CREATE PUBLICATION own FOR ALL TABLES".encode())
        conn.execute(f"CREATE ROLE {database.name}; ALTER TABLE {table} OWNER TO {database.name}".encode())
        conn.execute(f"REVOKE UPDATE, DELETE ON {table} FROM {database.name}".encode())
        findings = findings_of(conn, database_checks.read(conn, CONFIG, None))
        (finding,) = (finding for finding in findings if finding.code == "no_replica_identity")

        conn.execute(f"SET LOCAL ROLE {database.name}".encode())
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState), conn.transaction():
            conn.execute(write_check([f"public.{table}"]).encode())
        for statement in statements_of(finding):
            conn.execute(statement.encode())

        may_write = conn.execute("SELECT has_table_privilege(%s, 'UPDATE, DELETE')", [f"public.{table}"])
        assert may_write.fetchone() == (False,)
        conn.execute(write_check([f"public.{table}"]).encode())


def test_suggested_fixes_keep_replica_identity_full_or_warn_about_removing_it(database: Database) -> None:
    generated = "ADD twice int GENERATED ALWAYS AS (2 * id) STORED"
    with database.connect() as conn:
        conn.execute(f"{ORDERS}; ALTER TABLE shop.orders {generated}, REPLICA IDENTITY FULL".encode())

        def finding(code: str) -> Finding:
            findings = findings_of(conn, database_checks.read(conn, CONFIG, None))
            return next(one for one in findings if one.code == code)

        assert "turns off REPLICA IDENTITY FULL" in str(finding("publication_missing").next_step.advice)

        conn.execute("CREATE PUBLICATION own FOR TABLE shop.orders (id)")
        assert "turns off REPLICA IDENTITY FULL" in str(finding("no_replica_identity").next_step.advice)

        conn.execute("ALTER PUBLICATION own SET TABLE shop.orders")
        for statement in statements_of(finding("no_replica_identity")):
            assert "REPLICA IDENTITY" not in statement
            conn.execute(statement.encode())
        assert not failing_writes(conn)
