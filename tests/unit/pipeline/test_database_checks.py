"""The checks of a connector against its database, and how their findings reach the watch.

That the predictions agree with real tasks is tested in tests/integration/connect/test_database_checks.py.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest
from psycopg import errors

from outbox_connectors.connector.heartbeat_query import writes_of
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.database_checks import captured_table, connector_checks, database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres.captured_tables import HEARTBEAT_QUERY, FeatureWrite, SourceTable
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.watch.output import overview
from outbox_pipeline.watch.sources.periodic_checks import INTERVAL_SECONDS, PeriodicChecks
from outbox_pipeline.watch.sources.sample import Sample
from support.source_databases import (
    CONFIG,
    KEYLESS,
    LIVE,
    MODE,
    NEW,
    ORDERS,
    OWNER,
    PRIVILEGED,
    UNUSED_SLOT,
    check,
    database,
)
from support.watch_samples import (
    HEALTHY,
    NAMES,
    POSTGRES,
    SLOT,
    down,
    later,
    outranked,
    verdict,
    with_group,
    with_postgres,
)
from support.watched_states import answer_after


def critical_codes(findings: tuple[Finding, ...]) -> list[str]:
    return [finding.code for finding in findings if finding.severity is Severity.CRITICAL]


CANNOT_REPLICATE = replace(PRIVILEGED, may_replicate=False)
CANNOT_READ = replace(PRIVILEGED, unreadable_tables=["public.orders"])
UNPUBLISHED = replace(ORDERS, published=False)
DELETED_FROM = replace(KEYLESS, was_deleted_from=True)


@pytest.mark.parametrize(
    ("code", "source"),
    [
        ("server_setting", database(settings={"wal_level": "replica"})),
        ("server_setting", database(settings={"max_replication_slots": "0"})),
        ("server_setting", database(settings={"max_wal_senders": "0"})),
        ("slot_foreign", database(slot=replace(UNUSED_SLOT, database="other"))),
        ("slot_lost", database(slot=replace(UNUSED_SLOT, wal_status="lost"))),
        ("slot_taken", database(slot=SLOT)),
        ("no_replication", database(privileges=CANNOT_REPLICATE)),
        ("unreadable_table", database(privileges=CANNOT_READ)),
        ("row_security", database(privileges=replace(PRIVILEGED, row_security={"public.orders": False}))),
        ("publication_missing", database(properties={MODE: "disabled"}, publication_exists=False)),
        ("publication_case", database(properties={"publication.name": "Orders"})),
        (
            "publication_refused",
            database(publication_exists=False, rights=replace(OWNER, may_publish_all=False)),
        ),
        ("no_replica_identity", database(ORDERS, DELETED_FROM)),
        ("no_replica_identity", database(ORDERS, KEYLESS, publication_exists=False)),
        (
            "no_replica_identity",
            database(replace(ORDERS, full_identity=True, stored_columns=["total"], was_updated=True)),
        ),
        ("not_published", database(UNPUBLISHED)),
    ],
)
def test_each_database_misconfiguration_is_reported_once_as_critical_for_a_new_connector(
    code: str, source: SourceDatabase
) -> None:
    findings = check(source, NEW).of_database
    assert critical_codes(findings) == [code]
    assert all(finding.next_step for finding in findings if finding.code == code)


@pytest.mark.parametrize(
    "source",
    [
        database(),
        database(publication_exists=False),
        database(ORDERS, replace(KEYLESS, published=False)),
        database(ORDERS, KEYLESS, properties={MODE: "filtered"}, publication_exists=False),
        database(ORDERS, KEYLESS, properties={"skipped.operations": "u,d"}, publication_exists=False),
        database(UNPUBLISHED, properties={MODE: "filtered"}),
        database(properties={"snapshot.mode": "no_data"}, privileges=CANNOT_READ),
        database(ORDERS, KEYLESS, properties={"snapshot.mode": "initial_only"}, privileges=CANNOT_REPLICATE),
    ],
)
def test_connector_checks_report_nothing_critical_for_a_correctly_set_up_database(
    source: SourceDatabase,
) -> None:
    checked = check(source, NEW)
    assert (critical_codes(checked.of_database), checked.present_problems) == ([], ())


def test_a_table_the_connector_cannot_read_is_a_problem_only_while_a_snapshot_is_due() -> None:
    source = database(slot=UNUSED_SLOT, privileges=CANNOT_READ)
    assert critical_codes(check(source, ConnectorState(has_offset=False)).present_problems)
    assert not check(source, LIVE).present_problems


def test_a_problem_that_only_affects_the_next_connector_start_is_not_reported_as_current() -> None:
    checked = check(database(ORDERS, KEYLESS, publication_exists=False), LIVE)
    assert (critical_codes(checked.of_database), checked.present_problems) == (["no_replica_identity"], ())


def test_a_slot_created_before_its_publication_is_reported() -> None:
    findings = check(database(slot=UNUSED_SLOT, publication_exists=False), NEW).of_database
    assert "publication_late" in [finding.code for finding in findings]


def test_the_warning_about_publishing_all_tables_disappears_once_the_publication_exists() -> None:
    def warns(source: SourceDatabase | None) -> bool:
        return "all_tables" in [one.code for one in connector_checks.run(CONFIG, source, NEW).of_config]

    assert [warns(None), warns(database(publication_exists=False)), warns(database())] == [True, True, False]


# --- in the watch --------------------------------------------------------------------------------

OF_TABLES = replace(NAMES, target=CommandTarget(("--connector", "shop"), capture=Capture.TABLES))
TABLES = with_postgres(replace(HEALTHY, names=OF_TABLES, reconciliation=None), outbox=None)


def watched(source: SourceDatabase, sample: Sample = TABLES) -> Sample:
    problems = check(source, LIVE).present_problems
    return with_postgres(sample, problems=problems, skipped=captured_table.skipped(source.tables))


@pytest.mark.parametrize("sample", [TABLES, HEALTHY], ids=["tables", "outbox"])
def test_writes_failing_for_lack_of_a_replica_identity_are_critical_in_status(sample: Sample) -> None:
    source = database(ORDERS, DELETED_FROM, slot=SLOT, privileges=CANNOT_REPLICATE)
    answer = answer_after([watched(source, sample)])

    assert (answer.verdict.key, answer.verdict.severity) == ("database_problem", Severity.CRITICAL)
    assert "public.tags" in overview.row(answer)[-1]
    assert "lacks the REPLICATION" in answer.verdict.cause


def test_a_keyless_table_without_updates_or_deletes_is_a_low_priority_warning() -> None:
    source = database(ORDERS, KEYLESS, slot=SLOT)
    answer = verdict(watched(source))
    assert (answer.key, answer.severity, answer.is_precaution) == ("database_problem", Severity.WARNING, True)
    assert "only inserts rows there, which is harmless, or these statements are failing" in answer.cause

    answer = verdict(watched(source, with_group(HEALTHY, end=5100, state="EMPTY", members=0)))
    assert (answer.key, outranked(answer)) == ("group_stopped", {"database_problem"})

    answer = verdict(watched(replace(source, privileges=CANNOT_REPLICATE)))
    assert (answer.severity, "REPLICATION" in answer.headline) == (Severity.CRITICAL, True)


def partition(number: int, **changes: Any) -> SourceTable:
    name = f"public.log_{number}"
    return replace(KEYLESS, oid=100 + number, name=name, quoted=name, root="public.log", **changes)


def test_keyless_table_warning_lists_the_newest_table_first() -> None:
    older = [replace(KEYLESS, oid=oid, name=f"public.a{oid}", root=f"public.a{oid}") for oid in range(3, 9)]
    source = database(*older, replace(KEYLESS, oid=50), *map(partition, range(30)), ORDERS, slot=SLOT)
    finding = verdict(watched(source))
    assert "public.tags" in finding.summary
    assert finding.cause.endswith("public.a3, partitions of public.log")


@pytest.mark.parametrize(("was_updated", "severity"), [(True, Severity.CRITICAL), (False, Severity.WARNING)])
def test_a_partition_without_replica_identity_is_critical_if_older_ones_had_updates(
    was_updated: bool, severity: Severity
) -> None:
    older = partition(1, has_identity=True, full_identity=True, was_updated=was_updated)
    (problem,) = check(database(ORDERS, older, partition(2), slot=SLOT), LIVE).present_problems
    assert (problem.severity, problem.evidence["tables"]) == (severity, ["public.log_2"])


@pytest.mark.parametrize(("published", "severity"), [("delete", "critical"), ("update", "warning")])
def test_missing_replica_identity_is_critical_only_if_the_failing_operation_is_published(
    published: str, severity: str
) -> None:
    tables = replace(database(ORDERS, DELETED_FROM).tables, operations=("insert", published))
    assert [finding.severity for finding in captured_table.replica_identity(tables)] == [severity]


def test_an_unpublished_table_is_not_also_reported_as_a_generic_database_problem() -> None:
    answer = verdict(watched(database(UNPUBLISHED, slot=SLOT)))
    assert answer.key == "table_not_published"
    assert "database_problem" not in outranked(answer)


def test_a_persistent_database_problem_does_not_hide_a_stopped_connector() -> None:
    problems = check(database(ORDERS, DELETED_FROM, slot=SLOT), LIVE).present_problems
    stopped = with_postgres(down(), problems=problems)
    assert verdict(stopped, later(stopped, 600)).key == "connector_down"


def test_a_missing_heartbeat_table_is_reported_as_the_cause_of_a_stopped_connector() -> None:
    (write,) = writes_of("INSERT INTO beat VALUES (1)")
    privileges = replace(PRIVILEGED, writes=(FeatureWrite(HEARTBEAT_QUERY, write, None),))
    finding = check(database(slot=UNUSED_SLOT, privileges=privileges), LIVE).missing_heartbeat_table

    answer = verdict(with_postgres(down(TABLES), missing_heartbeat_table=finding))
    assert (answer.key, "needs table beat" in answer.headline) == ("connector_down", True)


def test_a_healthy_status_mentions_the_database_checks_that_could_not_run() -> None:
    answer = verdict(with_postgres(HEALTHY, why_not_checked="statement timeout"))
    assert any("statement timeout" in caveat for caveat in answer.caveats)


def test_watch_reruns_the_database_checks_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    catalogs: SourceDatabase | None = database(slot=SLOT)

    def read(*_: object, **__: object) -> SourceDatabase:
        if catalogs is None:
            raise errors.QueryCanceled("statement timeout")
        return catalogs

    def results() -> tuple[list[str], str]:
        checks.run_if_due(cast(Connection, None), POSTGRES)
        sample = checks.add_results(POSTGRES)
        return critical_codes(sample.problems), sample.why_not_checked

    monkeypatch.setattr(database_checks, "read", read)
    checks = PeriodicChecks(SLOT.name, lambda: now)
    checks.follow(CONFIG, has_offset=True)
    assert results() == ([], "")

    catalogs = database(ORDERS, DELETED_FROM, slot=SLOT)
    assert results() == ([], ""), "they are not due yet"
    now += INTERVAL_SECONDS
    assert results() == (["no_replica_identity"], "")

    catalogs = None
    assert results() == (["no_replica_identity"], "statement timeout")

    catalogs = database(slot=SLOT)
    assert results() == ([], ""), "a repair is noticed at once"
