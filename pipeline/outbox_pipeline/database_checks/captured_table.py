"""Detect problems with the ordinary (non-outbox) tables that a connector captures.

Each remedy is tested in tests/integration/adopt/test_table_connectors.py.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator, Mapping, Sequence, Sized
from dataclasses import replace
from typing import Final

from psycopg import sql

from outbox_connectors.connector.config_view import View, is_plain_name, passes_filters, understands_filters
from outbox_connectors.errors import nearest
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import Command
from outbox_pipeline.database_checks import replica_identities
from outbox_pipeline.database_checks.autocreate import with_descendants
from outbox_pipeline.database_checks.replica_identities import (
    FULL,
    IdentityDemand,
    IdentityProblem,
    accepted_identity,
    is_accepted,
    with_identity,
)
from outbox_pipeline.servers.postgres import catalog, step_sql
from outbox_pipeline.servers.postgres.captured_tables import (
    OF_POSTGIS,
    CapturedTables,
    SkippedTables,
    SourceTable,
)
from outbox_pipeline.servers.postgres.shell_commands import psql

_MOST_LISTED: Final = 50
_MOST_CHANGED: Final = 10  # tables per command, which has to lock them all at once
_SOURCE: Final = "measured on Debezium 3.7.1.Final"
_CORRECT_THE_NAME: Final = (
    "Add the table's current name (schema.table) to table.include.list, and take a snapshot to recover the "
    "skipped changes. If the table was dropped permanently, remove the entry. If a migration will create "
    "the table, make sure that the table is added to the publication"
)
# For each problem, its cause and what to do about it by hand.
_IDENTITY_PROBLEMS: Final = {
    IdentityProblem.MISSING: ("there is no replica identity on {tables}, so {effect}", "add a primary key"),
    IdentityProblem.COLUMN_LIST: (
        "a column list does not cover the replica identity of {tables}, so {effect}",
        "change the publication's column list",
    ),
    IdentityProblem.ROW_FILTER: (
        "a row filter uses a column outside the replica identity of {tables}, so {effect}",
        "change the publication's row filter",
    ),
    IdentityProblem.GENERATED_COLUMN: (
        "the replica identity of {tables} has an unpublished generated column, so {effect}",
        "publish the column if it is a stored generated column, or remove it from the replica identity",
    ),
}
_USABLE_IDENTITY: Final = (
    "The replica identity must be a primary key or a unique index. Its columns must all be published, and "
    "must include every column that a row filter uses. REPLICA IDENTITY FULL does not work with a column "
    "list, or with a generated column that is not published (see publish_generated_columns)"
)
_MAY_BE_HARMLESS: Final = (
    "Either the application only inserts rows there, which is harmless, or these statements are failing",
    "Rejected statements appear in the PostgreSQL log, but not in the statistics",
)
_THEN_SNAPSHOT: Final = (
    "Then take a snapshot of their existing rows. Before the snapshot, make sure that the connector's role "
    "has SELECT on the tables and USAGE on their schemas, or the snapshot will stop the connector"
)
_IF_HARMLESS: Final = "It is also safe for insert-only tables, and clears this warning"
_ABOUT_CHECKS: Final = ". The command changes nothing if it would break writes, or if it times out on a lock"


def findings(live: CapturedTables, broken_by_task: Collection[str] = ()) -> Iterator[Finding]:
    """Yield the findings about a connector's tables and its publication.

    `broken_by_task` is passed to `replica_identity`.
    """
    view = View(live.config)
    yield from replica_identity(live, broken_by_task)
    if not view.routers and "ReselectColumnsPostProcessor" not in "".join(live.config.values()):
        yield from _toast(live)
    yield from (
        result.finding if isinstance(result, SkippedTables) else result for result in _of_filters(live, view)
    )


def skipped(live: CapturedTables) -> tuple[SkippedTables, ...]:
    """Return the subset of `findings` that cause new changes to be skipped."""
    return tuple(
        result for result in _of_filters(live, View(live.config)) if isinstance(result, SkippedTables)
    )


def _of_filters(live: CapturedTables, view: View) -> list[Finding | SkippedTables]:
    """Check the filters and the publication. The check is skipped if only the worker can resolve them."""
    if not understands_filters(live.config) or any(key.startswith("publication.") for key in view.references):
        return []

    results = [
        *_include_list(live, view),
        *_publication(live, view),
        *_unlogged(live, view),
        *_partitions(live),
    ]

    explained = any(isinstance(result, SkippedTables) for result in results)
    sends = live.publication is None or live.publication_exists
    if live.tables and sends and not (live.captured or explained or view.is_for_messages):
        cause = "no published table matches the connector's filters, so no changes are delivered"
        advice = "compare the connector's include and exclude lists with the publication's tables"
        schemas = {table.name.partition(".")[0] for table in live.tables}
        for entry in filter(is_plain_name, view.names("schema.include.list")):
            if entry.lower() not in map(str.lower, schemas):
                advice = f"correct the entry {entry} in schema.include.list: {nearest(entry, schemas)}"
        step = NextStep(advice)
        finding = Finding(
            cause,
            step,
            code="nothing_captured",
            severity=Severity.WARNING,
            source=_SOURCE,
            kind=FindingKind.STOPS,
        )
        results.append(SkippedTables(finding, ()))

    return [*results, *_signal_table(live, view)]


def _signal_table(live: CapturedTables, view: View) -> Iterator[SkippedTables]:
    """Report an unpublished signal table, because Debezium reads signals from the WAL."""
    name = view.get("signal.data.collection")
    table = next((candidate for candidate in live.tables if candidate.name == name), None)
    if table is None or not live.publication_exists or live.is_sent(table):
        return

    cause = (
        f"signal table {name} is not in publication {live.publication}, so signals are ignored and an "
        "incremental snapshot never finishes"
    )
    step = _publishing(live, [table], "add the table to the publication, then send the signal again")
    yield SkippedTables(
        Finding(cause, step, code="not_published", severity=Severity.WARNING, kind=FindingKind.STOPS), ()
    )


def _losing(
    code: str, cause: str, step: NextStep, tables: Sequence[SourceTable], explanation: tuple[str, ...] = ()
) -> SkippedTables:
    """Return a critical finding about `tables`, and the names of the tables that may contain rows.

    The watch reports only a warning if all skipped tables, in this and any other result, appear to be empty.
    """
    evidence = {"tables": [table.name for table in tables]}
    finding = Finding(
        cause,
        step,
        explanation=explanation,
        code=code,
        severity=Severity.CRITICAL,
        source=_SOURCE,
        evidence=evidence,
        kind=FindingKind.LOSES_EVENTS,
    )
    return SkippedTables(finding, tuple(table.name for table in tables if table.may_have_rows))


def without_identity(live: CapturedTables) -> list[SourceTable]:
    """Return the tables that publish updates or deletes but have no usable replica identity."""
    if live.publication is None:
        return [table for table in live.captured if not table.has_identity]
    # Replica identities are irrelevant to a connector that receives only inserts, unless it sets them.
    if not live.sends_old_rows and not live.config.get("replica.identity.autoset.values"):
        return []

    # `live.publication` is only the configured name. If no such publication exists, no table is published.
    demands = replica_identities.demands(live)
    return [table for table in live.tables if table.published and not is_accepted(table, demands[table.oid])]


def replica_identity(live: CapturedTables, broken_by_task: Collection[str] = ()) -> Iterator[Finding]:
    """Report the tables that have no usable replica identity, grouped by problem, publication and severity.

    The finding is critical if rows of the table have been updated or deleted. It is also critical for the
    tables in `broken_by_task`, where writes work now but would fail after the task starts. Other tables might
    be insert-only, so they cause only a warning.
    """
    lacking = without_identity(live)
    demands = replica_identities.demands(live) if lacking else {}
    # A new partition has no statistics yet, but gets the same statements as the other partitions.
    changed_roots = {
        "update": {table.root for table in live.tables if table.was_updated},
        "delete": {table.root for table in live.tables if table.was_deleted_from},
    }

    # A cause lists only the first few tables, and a new one is the most likely to be failing.
    lacking.sort(key=lambda table: (table.root != table.name, -table.oid))
    by_cause: dict[tuple[IdentityProblem, str, tuple[str, ...], Severity], list[SourceTable]] = {}
    for table in lacking:
        rejecting = [demand for demand in demands[table.oid] if demand.problem(table)]
        problem = rejecting[0].problem(table) if rejecting else None
        operations = {operation for demand in rejecting for operation in demand.operations}

        effect, severity = _effect(rejecting), Severity.CRITICAL
        signs: tuple[str, ...] = ()
        if table.name in broken_by_task:
            effect += " once the task has started"
        elif any(table.root in changed_roots[operation] for operation in operations or changed_roots):
            signs = ("PostgreSQL's statistics show that these tables have had updates or deletes",)
        else:
            signs, severity = _MAY_BE_HARMLESS, Severity.WARNING
        by_cause.setdefault((problem or IdentityProblem.MISSING, effect, signs, severity), []).append(table)

    for (problem, effect, signs, severity), tables in by_cause.items():
        step = _repair_identities(live, problem, tables, demands)
        if severity is Severity.WARNING and step.commands:
            step = replace(step, advice=f"{step.advice}. {_IF_HARMLESS}")
        yield Finding(
            _IDENTITY_PROBLEMS[problem][0].format(tables=_names(tables), effect=effect),
            step,
            explanation=(*signs, _all_of(tables)),
            code="no_replica_identity",
            severity=severity,
            source="PostgreSQL docs, Publication",
            evidence={"tables": [table.name for table in tables]},
            kind=FindingKind.STOPS if live.publication else FindingKind.LOSES_EVENTS,
            is_precaution=severity is Severity.WARNING,
        )


def _all_of(tables: Sequence[SourceTable]) -> str:
    """Return a sentence that lists the affected tables, for use when `_names` has truncated the list."""
    if len(tables) <= 3:
        return ""
    entries = (table.name if table.name == table.root else f"partitions of {table.root}" for table in tables)
    return f"This applies to {some_of(list(dict.fromkeys(entries)), _MOST_LISTED)}"


def _repair_identities(
    live: CapturedTables,
    problem: IdentityProblem,
    tables: Sequence[SourceTable],
    demands: Mapping[int, Sequence[IdentityDemand]],
) -> NextStep:
    """Return the step that makes PostgreSQL accept UPDATE and DELETE on these tables."""
    if problem is IdentityProblem.GENERATED_COLUMN and _may_publish_stored(live, tables, demands):
        return _stored_columns_step(live, tables)

    _, remedy = _IDENTITY_PROBLEMS[problem]
    identities = [(table, accepted_identity(table, demands[table.oid])) for table in tables]
    changes = [(table, identity) for table, identity in identities if identity]
    if len(changes) == len(tables):
        return _identity_step(f"{remedy}, or run this command to set a usable replica identity", changes)
    if changes:
        names = _names([table for table, _ in changes])
        return _identity_step(f"run this command to set a usable replica identity on {names}", changes)
    return NextStep(f"{remedy}. {_USABLE_IDENTITY}")


def _may_publish_stored(
    live: CapturedTables, tables: Sequence[SourceTable], demands: Mapping[int, Sequence[IdentityDemand]]
) -> bool:
    if live.defined_as is None:  # the task has not created it yet
        return False
    return not any(
        replace(
            demand, publishes_stored=demand.publishes_stored or demand.publication == live.publication
        ).problem(table)
        for table in tables
        for demand in demands[table.oid]
    )


def _stored_columns_step(live: CapturedTables, tables: Sequence[SourceTable]) -> NextStep:
    """Return the step that publishes stored generated columns, and so keeps the tables' replica identity."""
    advice = (
        "publish the generated columns, so that the replica identity does not have to change. This affects "
        "all tables in the publication, so first check that other subscribers can handle generated columns"
    )
    statement = f"{_alter(live)} SET (publish_generated_columns = stored)"
    return NextStep(advice + _ABOUT_CHECKS, (_checked_command([], [statement], tables),))


def _loss_of_old_rows(changes: Sequence[tuple[SourceTable, str | None]]) -> str:
    """Return a sentence to append to the advice if the command turns off REPLICA IDENTITY FULL."""
    tables = [table for table, identity in changes if table.full_identity and identity != FULL]
    if not tables:
        return ""

    advice = (
        f". The command turns off REPLICA IDENTITY FULL on {_names(tables)}. Consumers will then receive "
        "only the key of the old row, and large values that an UPDATE does not change will be replaced by "
        "a placeholder"
    )
    if any(table.stored_columns for table in tables):
        advice += (
            ". To keep REPLICA IDENTITY FULL, the publication must have publish_generated_columns = stored "
            "and no column list"
        )
    return advice


def _effect(rejecting: Sequence[IdentityDemand]) -> str:
    if not rejecting:  # the plug-in uses no publication
        return "the connector cannot tell which row was updated or deleted"

    operations = {operation.upper() for demand in rejecting for operation in demand.operations}
    names = some_of([demand.publication for demand in rejecting])
    who = f"publication {names} causes" if len(rejecting) == 1 else f"publications {names} cause"
    return f"{who} {' and '.join(sorted(operations, reverse=True))} to fail"


def _identity_step(advice: str, changes: Sequence[tuple[SourceTable, str]]) -> NextStep:
    """Return the step that sets each table's replica identity and verifies that writes still work."""
    covered = changes[:_MOST_CHANGED]
    command = _checked_command(covered, [], [table for table, _ in covered])
    return NextStep(advice + _coverage(changes) + _loss_of_old_rows(changes) + _ABOUT_CHECKS, (command,))


def _toast(live: CapturedTables) -> Iterator[Finding]:
    large = [
        table
        for table in live.captured
        if table.has_toasted_values and table.has_identity and not table.full_identity
    ]
    if not large or "update" not in live.operations:
        return

    step = NextStep("configure Debezium's ReselectColumnsPostProcessor to read these values from the table")
    demands = replica_identities.demands(live)
    if all(is_accepted(with_identity(table, FULL), demands[table.oid]) for table in large):
        advice = "run this command to set REPLICA IDENTITY FULL. Each UPDATE will then write more WAL"
        step = _identity_step(advice, [(table, FULL) for table in large])

    yield Finding(
        f"large values are stored out of line in {_names(large)}",
        step,
        explanation=(
            "If an UPDATE does not change such a value, consumers receive __debezium_unavailable_value "
            "instead of the value",
        ),
        code="toast_placeholders",
        severity=Severity.WARNING,
        source=_SOURCE,
        kind=FindingKind.LOSES_EVENTS,
    )


def _include_list(live: CapturedTables, view: View) -> Iterator[Finding | SkippedTables]:
    """Report the entries of table.include.list that match no table."""
    names = {table.name.lower() for table in (*live.tables, *live.unlogged)}
    for entry in view.names("table.include.list"):
        if is_plain_name(entry) and entry.replace("\\.", ".").lower() in names:
            continue  # this spares a long list the search below
        only_entry = {"table.include.list": entry}
        if any(passes_filters(only_entry, table.name) for table in (*live.tables, *live.unlogged)):
            continue

        step = NextStep(
            "correct the entry. Each entry is a regular expression that must match the full table name, "
            "including the schema"
        )
        meant = [table for table in live.tables if table.name.partition(".")[2].lower() == entry.lower()]
        if meant := [table for table in meant if not live.is_wanted(table)]:
            cause = (
                f"table.include.list entry {entry} has no schema, so changes to {_names(meant)} are skipped"
            )
            yield _losing("no_such_table", cause, step, meant)
        else:
            cause = f"table.include.list entry {entry} matches no table"
            finding = Finding(
                cause,
                step,
                code="no_such_table",
                severity=Severity.WARNING,
                source=_SOURCE,
                kind=FindingKind.STOPS,
            )
            # A pattern may be meant for future tables, and a connector of messages may match none on purpose.
            if "*" in entry or "+" in entry or (view.is_for_messages and not live.captured):
                yield replace(finding, is_precaution=True)
            else:
                finding = finding.explained("If the table was renamed or moved, its changes are skipped")
                step = NextStep(_suggestion(entry, live.tables) + _CORRECT_THE_NAME)
                yield SkippedTables(replace(finding, next_step=step), ())


def _suggestion(entry: str, tables: Sequence[SourceTable]) -> str:
    """Return "did you mean ...?" with the table name closest to a list entry, or "" if none is close."""
    wanted = entry.replace("\\.", ".").lower()
    # The schema is compared last, because a common one would make all names look alike.
    bare_names = {table.name: table.name.partition(".")[2].lower() for table in tables}
    close = difflib.get_close_matches(wanted.rpartition(".")[2], set(bare_names.values()), n=1, cutoff=0.7)
    candidates = [name for name, bare_name in bare_names.items() if bare_name in close]
    best = difflib.get_close_matches(wanted, candidates, n=1, cutoff=0)
    return f"did you mean {best[0]}? " if best else ""


def _publication(live: CapturedTables, view: View) -> Iterator[Finding | SkippedTables]:
    """Report mismatches between the changes that the connector expects and those that are published."""
    if not live.sends_inserts and "c" not in view.names("skipped.operations"):
        cause = f"publication {live.publication} does not publish inserts, so new rows are not delivered"
        operations = ", ".join(dict.fromkeys(("insert", *live.operations)))
        advice = (
            f"set publish = '{operations}' with ALTER PUBLICATION. Then take a snapshot to deliver the rows "
            "that were missed"
        )
        yield _losing("not_published", cause, NextStep(advice), live.captured)

    if not live.publication_exists:
        return

    if live.captured and not view.routers:  # an outbox only needs inserts
        yield from _omitted_operations(live, view)

    lacking = [table for table in live.tables if table.holds_rows and not table.published]
    if absent := _to_publish(live, [table for table in lacking if not live.is_left_out(table)]):
        yield _losing(
            "not_published",
            f"publication {live.publication} does not include {_names(absent)}, so their changes are "
            "not delivered",
            _publishing(
                live,
                absent,
                f"add the missing tables to the publication. {_THEN_SNAPSHOT}",
            ),
            [leaf for leaf in _leaves(live, *absent) if not leaf.published],
        )

    yield from _left_out(live, view)

    if live.all_tables:  # the connector's lists are meant to choose among them
        return

    published = [
        table for table in live.tables if table.published and table.root == table.name and table.holds_rows
    ]
    signal_table = view.get("signal.data.collection")
    heartbeats = {table.root for table in live.heartbeat_tables}
    with_data = [table for table in published if table.name not in (signal_table, *heartbeats)]
    if unwanted := [table for table in with_data if not live.is_wanted(table)]:
        cause = (
            f"publication {live.publication} includes {_names(unwanted)}, which the connector's filters "
            "exclude"
        )
        step = NextStep(
            "add the table to table.include.list. Alternatively, drop the table from the publication if no "
            "other subscriber needs it and no heartbeat writes to it"
        )
        yield Finding(
            cause, step, code="not_included", severity=Severity.WARNING, source=_SOURCE, kind=FindingKind.SLOW
        )


def _left_out(live: CapturedTables, view: View) -> Iterator[Finding | SkippedTables]:
    """Report the tables that match a pattern or a schema, but are missing from a hand-made publication."""
    key = "table.include.list" if view.lists_tables else "schema.include.list"
    overlooked = [table for table in live.overlooked if table.logged]
    tables = overlooked or [table for table in live.left_out if table.logged]
    if not tables:
        return

    cause = f"{key} matches {_names(tables)}, which publication {live.publication} does not include"
    if not overlooked:
        yield Finding(
            cause, NextStep("publish any table that consumers need"), code="left_out", severity=Severity.OK
        )
        return

    known = "A standby does not count" if live.on_standby else "PostgreSQL's statistics show"
    explanation = (
        f"{known} changes to these tables",
        "Either they were overlooked, or the list matches too much",
    )
    advice = (
        f"if consumers do not need the changes, narrow {key} so that it no longer matches these tables. "
        f"Otherwise, add the tables to the publication. {_THEN_SNAPSHOT}"
    )
    step = _publishing(live, _to_publish(live, tables), advice)
    evidence, kind = {"tables": [table.name for table in tables]}, FindingKind.LOSES_EVENTS
    yield SkippedTables(
        Finding(
            cause,
            step,
            explanation=explanation,
            code="not_published",
            severity=Severity.WARNING,
            source=_SOURCE,
            evidence=evidence,
            kind=kind,
        ),
        (),
    )


def _omitted_operations(live: CapturedTables, view: View) -> Iterator[SkippedTables]:
    """Warn if the publication omits updates or deletes, although the connector does not skip them."""
    skipped = [name for name in view.names("skipped.operations") or ("t",) if name != "none"]  # the default
    omitted = [
        word for word in ("update", "delete") if word not in live.operations and word[0] not in skipped
    ]
    if not omitted:
        return

    changes = " or ".join(f"{word}s" for word in omitted)
    cause = f"publication {live.publication} does not publish {changes}, so these changes are not delivered"
    step = NextStep(
        "if consumers need these changes, make sure that every published table has a replica identity. Then "
        f"set publish = '{', '.join((*live.operations, *omitted))}' with ALTER PUBLICATION, and take a "
        "snapshot. If the changes are omitted on purpose, set "
        f'skipped.operations="{",".join((*(word[0] for word in omitted), *skipped))}"'
    )
    kind = FindingKind.LOSES_EVENTS
    yield SkippedTables(
        Finding(cause, step, code="not_published", severity=Severity.WARNING, source=_SOURCE, kind=kind), ()
    )


def _publishing(live: CapturedTables, absent: Sequence[SourceTable], advice: str) -> NextStep:
    """Return the step that adds tables to the connector's publication."""
    advice += _coverage(absent)
    absent = absent[:_MOST_CHANGED]
    if live.defined_as and live.defined_as.excluded:
        roots = {table.root for table in absent}  # a partition is excluded through its root
        absent = [table for table in live.tables if table.name in roots]
        publish = live.defined_as.ending_exclusion(live.publication or "", roots)
        advice += f". {catalog.REPLACES_EXCLUSIONS}"
    else:
        publish = f"{_alter(live)} ADD TABLE {', '.join(table.quoted for table in absent)}"

    return publishing_step(live, advice, publish, absent)


def publishing_step(
    live: CapturedTables, advice: str, statement: str, tables: Sequence[SourceTable]
) -> NextStep:
    """Return the step that runs `statement`, which adds these tables to the connector's publication.

    If publishing a table would make the application's writes fail, the same transaction first changes the
    table's replica identity. If neither REPLICA IDENTITY DEFAULT nor FULL would work for a table, the step
    has no command.
    """
    members = {table.oid for table in with_descendants(live, tables)}
    published = tuple(
        replace(table, published=True) if table.oid in members else table for table in live.tables
    )
    demands = replica_identities.demands(replace(live, tables=published))

    rejected = [
        table for table in live.tables if table.oid in members and not is_accepted(table, demands[table.oid])
    ]
    identities = [(table, accepted_identity(table, demands[table.oid])) for table in rejected]
    if unusable := [table for table, identity in identities if identity is None]:
        return NextStep(
            f"first give {_names(unusable)} a usable replica identity, because UPDATE and DELETE would "
            f"otherwise fail. {_USABLE_IDENTITY}"
        )

    command = _checked_command([(table, to) for table, to in identities if to], [statement], tables)
    return NextStep(advice + _loss_of_old_rows(identities) + _ABOUT_CHECKS, (command,))


def _to_publish(live: CapturedTables, lacking: Sequence[SourceTable]) -> list[SourceTable]:
    """List the tables to add to the publication so that it covers those of `lacking` that pass the filters.

    A partitioned table is listed instead of its partitions if it passes the filters too.
    """
    incomplete = {name for table in lacking for name in (table.name, table.root)}

    absent = [
        table for table in live.tables if table.name in incomplete and not table.name.endswith(OF_POSTGIS)
    ]
    absent = [table for table in absent if passes_filters(live.config, table.name)]
    names = {table.name for table in absent}
    absent = [table for table in absent if table.root == table.name or table.root not in names]
    return sorted(absent, key=lambda table: not table.may_have_rows)


def _unlogged(live: CapturedTables, view: View) -> Iterator[SkippedTables]:
    """Report unlogged tables that the connector includes.

    The finding is only a warning if none of them is listed by name, because they may be unlogged on purpose.
    """
    entries = view.names("table.include.list")
    wanted = [table for table in live.unlogged if table.holds_rows and live.is_wanted(table)]
    overlooked = live.overlooked if wanted else []
    wanted = [table for table in wanted if table in overlooked or not live.is_left_out(table)]
    is_filtered = view.autocreate_mode == "filtered" and live.publication is not None
    if not wanted or not (entries or view.get("schema.include.list") or is_filtered):
        return

    cause = f"the connector includes {_names(wanted)}, but changes to unlogged tables are not replicated"
    also = "With publication.autocreate.mode=filtered, the task will also fail when it next starts"
    explanation = (also,) if is_filtered else ()
    step = NextStep(
        "make sure that the table has a primary key, run ALTER TABLE ... SET LOGGED (which rewrites the "
        "table), and take a snapshot. Alternatively, exclude the table from the connector"
    )
    if named := [table for table in wanted if live.is_named(table)]:
        yield _losing("unlogged_table", cause, step, named, explanation)
    else:
        kind = FindingKind.LOSES_EVENTS
        yield SkippedTables(
            Finding(
                cause,
                step,
                explanation=explanation,
                code="unlogged_table",
                severity=Severity.WARNING,
                source=_SOURCE,
                kind=kind,
            ),
            (),
        )


def _partitions(live: CapturedTables) -> Iterator[Finding | SkippedTables]:
    """Report the partitioned tables whose changes are sent under the names of their partitions."""
    if live.via_root:
        return

    exclusions = {"table.exclude.list": live.config.get("table.exclude.list", "")}
    by_own_name = [table for table in live.captured if table.root != table.name]
    for root in (table for table in live.tables if table.root == table.name and not table.holds_rows):
        leaves = [table for table in _leaves(live, root) if live.is_sent(table)]
        if not leaves or not passes_filters(live.config, root.name):
            continue

        lost = [leaf for leaf in leaves if not live.is_wanted(leaf)]
        if lost and not any(passes_filters(exclusions, leaf.name) for leaf in lost):
            yield _excluded_partitions(root, lost)
            continue

        effect = "are filtered out" if lost else "go to separate topics"
        step = NextStep("add the partitions to table.include.list, and route them with ByLogicalTableRouter")
        if live.publication and not by_own_name:  # otherwise the change would move records to other topics
            statement = f"{_alter(live)} SET (publish_via_partition_root = true)"
            if not root.published:  # the option has no effect on partitions that are published one by one
                statement += f"; {_alter(live)} ADD TABLE {root.quoted}"
            advice = (
                "if no other subscriber uses the publication, run this command to publish the changes under "
                "the name of the root table"
            )
            step = publishing_step(replace(live, via_root=True), advice, statement, [root])

        cause = (
            f"publish_via_partition_root is off, so changes to {root.name} are sent under the partition "
            f"names and {effect}"
        )
        if lost:
            yield _losing("partition_root", cause, step, lost)
        else:
            yield Finding(cause, step, code="partition_root", severity=Severity.WARNING, source=_SOURCE)


def _excluded_partitions(root: SourceTable, excluded: Sequence[SourceTable]) -> Finding:
    cause = f"table.exclude.list matches {_names(excluded)} but not the partitioned table {root.name}"
    explanation = ("A snapshot includes the rows of these partitions, but later changes are not delivered",)
    step = NextStep(
        f"if the partitions are excluded on purpose, add {root.name} to table.exclude.list too. Otherwise, "
        "change the list so that it does not match the partitions, and take a snapshot"
    )
    return Finding(
        cause, step, explanation=explanation, code="partition_root", severity=Severity.WARNING, source=_SOURCE
    )


def _leaves(live: CapturedTables, *tables: SourceTable) -> list[SourceTable]:
    names = {table.name for table in tables}
    return [leaf for leaf in live.tables if leaf.holds_rows and (leaf.name in names or leaf.root in names)]


def _alter(live: CapturedTables) -> str:
    return f"ALTER PUBLICATION {sql.Identifier(live.publication or '').as_string(None)}"


def _checked_command(
    identities: Sequence[tuple[SourceTable, str]], statements: Sequence[str], tables: Sequence[SourceTable]
) -> Command:
    """Return a command that sets identities, runs statements, and rolls back if writes to `tables` fail."""
    changes = [f"ALTER TABLE {table.quoted} REPLICA IDENTITY {identity}" for table, identity in identities]
    check = step_sql.write_check(table.quoted for table in tables)
    if len(changes) == 1:
        return psql(step_sql.with_one_lock(*changes, *statements, check), writes=True)
    if changes:
        return psql(step_sql.with_several_locks(changes, *statements, check), writes=True)
    return psql(step_sql.without_waiting(*statements, check), writes=True)


def _coverage(tables: Sized) -> str:
    """Return a sentence to append to the advice if the command covers only some of the tables."""
    if len(tables) <= _MOST_CHANGED:
        return ""
    return f". The command covers {_MOST_CHANGED} of the {len(tables)} tables, so repeat the check afterwards"


def _names(tables: Sequence[SourceTable]) -> str:
    return some_of([table.name for table in tables])
