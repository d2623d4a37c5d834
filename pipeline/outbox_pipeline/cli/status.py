"""`outboxctl status` and `slots`: the pipeline's health, and the WAL that each slot keeps."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Container, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import click

from outbox_connectors.connector.harmless_values import shown_config
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode, OutboxError, Unreachable, UsageError
from outbox_connectors.findings import NextStep, Severity
from outbox_connectors.shared.text.formatting import duration, size, span
from outbox_pipeline.cli import Invocation, output, pass_invocation, several_pipelines
from outbox_pipeline.cli.disk_sizes import with_disk_sizes
from outbox_pipeline.cli.findings import finding_lines
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect.transport import CONNECT_OUTAGE, ConnectIsDown
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.assessment import RIGHT_NOW, Assessment, assess_all, without_connect
from outbox_pipeline.watch.estimates import pins
from outbox_pipeline.watch.estimates.forecast import forecasts, rates_of
from outbox_pipeline.watch.output import document, layout, overview, stages
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.past.history import Bucket, History, remember
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.rules import figures
from outbox_pipeline.watch.run.gap_memory import GapMemory
from outbox_pipeline.watch.run.one_shot import SILENCE_SECONDS, look
from outbox_pipeline.watch.run.turns import Turns
from outbox_pipeline.watch.sources.reconciliation import ReconciliationSource
from outbox_pipeline.watch.sources.sample import PostgresSample, Sample
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import thresholds_of
from outbox_pipeline.watch.verdict import BRIEF_SECONDS, SecondsLeft, UnreachableSource, Verdict

INTERVAL_SECONDS = 2.0
WAIT_SECONDS = 10.0
NAGIOS = {Severity.OK: (0, "OK"), Severity.WARNING: (1, "WARNING"), Severity.CRITICAL: (2, "CRITICAL")}


@dataclass(frozen=True, slots=True)
class _Options:
    interval_seconds: float  # between the two samples
    wait_seconds: float  # for events that are neither found nor missing yet
    no_history: bool


@click.command()
@click.option(
    "--interval",
    type=FiniteRange(0.2, 60),
    default=INTERVAL_SECONDS,
    show_default=True,
    help="Seconds between the two samples used to compute rates.",
)
@click.option(
    "--wait",
    type=FiniteRange(0, 3600),
    default=WAIT_SECONDS,
    show_default=True,
    help="Maximum number of seconds to wait for recent events to be found in Kafka.",
)
@click.option("--evidence", is_flag=True, help="Show the server state that the verdict is based on.")
@click.option(
    "--nagios",
    is_flag=True,
    help="Print one line with performance data for Nagios, and exit with code 0, 1, 2 or 3.",
)
@click.option("--no-history", is_flag=True, help="Do not read or write the file that stores earlier samples.")
@pass_invocation
def status(
    invocation: Invocation, interval: float, wait: float, evidence: bool, nagios: bool, no_history: bool
) -> CommandResult:
    """Show the state of the pipeline.

    Prints the overall verdict first, followed by the state of each stage that an event passes through. Given
    a folder or several -f options, prints one line per pipeline, most severe first.

    Checks that every event written since the previous run is in Kafka, and saves its progress in the outbox's
    database. If the slot is idle, the command sends heartbeats to advance it. Nothing is written if the role
    is read-only.

    Exits 0 when nothing is wrong, 4 for a warning, 5 when critical, 6 when no server responds.
    """
    if nagios and invocation.json:
        raise UsageError("--nagios and --json cannot be used together")
    invocation.refuse_for_several({"--nagios": nagios, "--evidence": evidence})

    options = _Options(interval, wait, no_history)
    if invocation.several:
        return _assess_several(invocation, options)

    try:
        definition = invocation.load_definition()
    except ConnectIsDown as error:
        return _assess_slots(invocation, error, options, nagios=nagios)

    assessment = _look(definition, options)
    if nagios:
        return _nagios(assessment)

    report = document.status(assessment.facts, assessment.verdict)
    if evidence:
        report = report | {"sample": _raw_sample(assessment)}
    return _result(assessment, report, _lines(assessment, evidence))


def assess(definition: Definition) -> Assessment:
    """Run the checks of `outboxctl status` with the default options, and return the assessment."""
    return _look(definition, _Options(INTERVAL_SECONDS, WAIT_SECONDS, no_history=False))


def _look(definition: Definition, options: _Options, turns: Turns | None = None) -> Assessment:
    """Assess all shards concurrently, and return the combined result.

    Where permitted, this also writes the history file, the checkpoint, gaps and heartbeats. `turns` is given
    if several pipelines are assessed.
    """
    file = None if options.no_history else history.file_of(os.environ, definition.pipeline, definition.source)
    store = not definition.observed  # in the database; an observed pipeline's gaps go to local files

    def look_at(shard: Definition, sleep: Callable[[float], None]) -> Assessment:
        with Sampler.of(shard, reconciliation) as sampler:
            return look(
                sampler,
                thresholds_of(shard.watch),
                interval_seconds=options.interval_seconds,
                history_file=history.of_shard(file, shard.shard),
                sleep=sleep,
                wait_seconds=options.wait_seconds,
                note_gaps=GapMemory(shard, store=store).record_gaps,
            )

    # Only the calling thread counts towards the concurrency limit, so only the first shard uses turns.sleep.
    first, *others = definition.shards
    looks = [partial(look_at, first, turns.sleep if turns else time.sleep)]
    with closing(ReconciliationSource(definition, store=store)) as reconciliation:
        return assess_all([*looks, *(partial(look_at, other, time.sleep) for other in others)])


def _assess_several(invocation: Invocation, options: _Options) -> CommandResult:
    """Assess each pipeline, and return a table sorted by severity.

    If there are no definition files, the table is followed by the next step for each problem.
    """
    results, errors = several_pipelines.run_each(
        invocation, lambda definition, turns: _look(definition, options, turns)
    )
    assessments = overview.worst_first(assessment for _, assessment in results)
    if outage := errors.get(CONNECT_OUTAGE):
        assessments = [_during_outage(assessment, outage) for assessment in assessments]
    unknown = len(errors.keys() - {CONNECT_OUTAGE})

    table = output.table([overview.row(assessment) for assessment in assessments], overview.HEADER)
    steps = _steps(assessments) if invocation.observes else ()
    lines = [*table, *steps, overview.summary(assessments, unknown)] if assessments else []

    code = several_pipelines.exit_code((_result(assessment).exit_code for assessment in assessments), errors)
    return CommandResult(
        overview.statuses(assessments, errors), lines, code, several_pipelines.error_lines(errors)
    )


def _during_outage(of_slot: Assessment, error: OutboxError) -> Assessment:
    """Attribute an unread logical slot to the Kafka Connect outage, so that it does not look abandoned."""
    slot = of_slot.facts.slot
    if of_slot.verdict.key != "connector_down" or slot is None or slot.kind != "logical":
        return of_slot
    return without_connect(of_slot, _connect_outage(error), is_its_slot=True)


def _connect_outage(error: OutboxError) -> UnreachableSource:
    return UnreachableSource("connect", f"{error.where}: {error.problem}", error.remedy)


def _assess_slots(
    invocation: Invocation, error: ConnectIsDown, options: _Options, *, nagios: bool
) -> CommandResult:
    """Report that Connect is down, and list the slots. Raise `error` if no logical slot can be found."""
    definitions = invocation.observer().find_slots_most_at_risk(invocation.slot)
    if not definitions:
        raise error

    # HOST:PORT in --disk-size refers to the connectors' configuration, which cannot be read right now.
    sizes = [option.rpartition("=")[2] for option in invocation.disk_sizes]
    if len(definitions) == len(sizes) == 1:
        definitions = list(with_disk_sizes(definitions, sizes))

    assessments = overview.worst_first(_look(definition, options) for definition in definitions)
    worst = without_connect(assessments[0], _connect_outage(error.cause), is_its_slot=bool(invocation.slot))
    if nagios:
        return _nagios(worst)

    ours = [invocation.slot] if invocation.slot else []
    documents: list[dict[str, Any]] = []
    lines = [*finding_lines(worst.verdict), *layout.remark_lines(worst.verdict, output.width())]
    for assessment in assessments:
        facts = assessment.facts
        if facts.postgres is not None:
            rows, table = _slot_table(facts.sample, assessment.buckets, facts.points, ours)
            documents += rows
            lines += ["", *table]

    report = document.status(worst.facts, worst.verdict) | {"slots": documents}
    return _result(worst, report, lines)


def _steps(assessments: list[Assessment]) -> Lines:
    """Yield the name, details and next step of each pipeline that has a problem.

    Pipelines with identical lines are grouped together.
    """
    pipelines_by_lines: dict[tuple[str, ...], list[str]] = {}
    for assessment in assessments:
        finding = assessment.verdict
        if finding.is_precaution:  # common to many pipelines, so its details would hide real problems
            finding = replace(finding, details=())
        if finding.severity is not Severity.OK:
            lines = tuple(layout.body_lines(finding, output.width()))
            pipelines_by_lines.setdefault(lines, []).append(assessment.facts.names.pipeline)

    for lines, pipelines in pipelines_by_lines.items():
        yield f"{', '.join(pipelines)}:"
        yield from lines


def _result(assessment: Assessment, report: object = None, lines: Lines = ()) -> CommandResult:
    outcome = ExitCode.UNREACHABLE if assessment.nothing_seen else ExitCode.OK
    return CommandResult(report, lines, outcome, findings=assessment.verdict.all_findings)


def _raw_sample(assessment: Assessment) -> dict[str, Any]:
    postgres, connect = assessment.facts.postgres, assessment.facts.connect
    if connect and connect.config:
        connect = replace(connect, config=shown_config(connect.config))
    return {
        # Omit the per-table statistics, because there may be thousands of tables.
        "postgres": asdict(replace(postgres, listing=None, counts={})) if postgres else None,
        "connect": asdict(connect) if connect else None,
    }


def _lines(assessment: Assessment, evidence: bool) -> Lines:
    yield from _verdict_lines(assessment.verdict)
    yield from layout.remark_lines(assessment.verdict, output.width())

    yield ""
    yield from stages.lines(assessment.facts, output.width())
    if assessment.shards:
        yield ""
        rows = [
            (str(number), shard.facts.names.slot, shard.verdict.key)
            for number, shard in enumerate(assessment.shards, 1)
        ]
        yield from output.table(rows, ("SHARD", "SLOT", "VERDICT"))
    if evidence:
        yield ""
        yield from _evidence(_raw_sample(assessment), "")


def _verdict_lines(verdict: Verdict) -> Lines:
    if verdict.present_state is not None:
        yield from finding_lines(replace(verdict.present_state, details=(), next_step=NextStep()))
        details = tuple(detail for detail in verdict.details if detail.label != RIGHT_NOW)
        verdict = replace(verdict, details=details)
    yield from finding_lines(verdict)


def _evidence(value: object, path: str) -> Lines:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _evidence(inner, f"{path}.{name}" if path else str(name))
    elif isinstance(value, (list, tuple)) and value:
        for number, inner in enumerate(value):
            yield from _evidence(inner, f"{path}.{number}")
    else:
        yield f"{path} = {'-' if value in (None, ()) else value}"


def _nagios(assessment: Assessment) -> CommandResult:
    """Return the line and the exit code of a Nagios plugin. Unknown numbers are left out."""
    verdict, facts = assessment.verdict, assessment.facts
    code, word = (3, "UNKNOWN") if assessment.nothing_seen else NAGIOS[verdict.severity]

    seconds_left = facts.left.earliest if facts.left else None
    limits = facts.thresholds
    # Each has a label, a value, and the rest of Nagios's format: unit;warning;critical;minimum.
    numbers = [
        ("retained", facts.retained, "B;;;0"),
        ("unconfirmed", facts.unconfirmed, "B;;;0"),
        ("seconds_left", seconds_left, f"s;{limits.warn_left:.0f}:;{limits.critical_left:.0f}:;0"),
        *((f"lag_{group.group.name}", group.lag, ";;;0") for group in facts.groups),
    ]
    performance = " ".join(
        f"'{name}'={value:.0f}{tail}" for name, value, tail in numbers if value is not None
    )

    cause = verdict.one_line.replace("|", "/")  # for Nagios, a bar begins the performance data
    line = f"OUTBOX {word} - {verdict.key}: {cause}" + (f" | {performance}" if performance else "")
    return CommandResult(None, [line], code)


HEADER = ("slot", "kind", "database", "held by", "status", "keeps", "xmin age", "left")


@click.command()
@click.option(
    "--interval",
    type=FiniteRange(0.2, 60),
    default=1.0,
    show_default=True,
    help="Seconds between the two samples used to compute rates.",
)
@pass_invocation
def slots(invocation: Invocation, interval: float) -> CommandResult:
    """List the server's replication slots.

    Shows how much WAL each slot retains and what uses the slot. The `left` column estimates the time until
    the slot is lost, assuming that it no longer advances. Changes nothing.
    """
    definition = invocation.load_definition()
    with Sampler.of(definition, only_postgres=True) as sampler:
        first = sampler.take(silence_seconds=SILENCE_SECONDS)
        _require_postgres(first)  # fail before the wait
        time.sleep(interval)
        sample = sampler.take(silence_seconds=SILENCE_SECONDS)
    postgres = _require_postgres(sample)

    past = remember(remember(History(), first), sample)
    ours = {shard.postgres.slot for shard in definition.shards}
    documents, table = _slot_table(sample, past.buckets, past.points, ours)

    limit = postgres.server.settings.max_replication_slots
    used = catalog.count_used_slots(postgres.slots)
    others = len(documents) - used
    of_repack = f". REPACK uses {others} more, under a separate limit" if others else ""
    lines = [*table, f"{used} of {limit} slots in use{of_repack}"]
    lines.append(f"WAL growth: {figures.growth(rates_of(past.buckets, past.points)).text}")
    if sample.disk.problem or sample.disk.free_bytes is None:
        lines.append(f"note: {sample.disk.problem or figures.DISK_SIZE_HINT}")
    return CommandResult({"slots": documents, "max_replication_slots": limit}, lines)


def _slot_table(
    sample: Sample, buckets: Sequence[Bucket], points: Sequence[Point], ours: Container[str]
) -> tuple[list[dict[str, Any]], Lines]:
    postgres = _require_postgres(sample)
    documents, cells = [], []
    for slot in sorted(postgres.slots, key=lambda slot: (slot.name not in ours, slot.name)):
        nearest = pins.nearest(forecasts(buckets, points, sample, slot))
        row = document.slot_row(postgres, slot, slot.name in ours, document.left(nearest))
        documents.append(row)
        cells.append(_cells(row, slot, nearest))
    return documents, output.table(cells, HEADER)


def _require_postgres(sample: Sample) -> PostgresSample:
    if isinstance(sample.postgres, UnreachableSource):
        raise Unreachable(sample.postgres.reason, remedy=sample.postgres.remedy)
    assert sample.postgres is not None
    return sample.postgres


def _cells(row: dict[str, Any], slot: Slot, nearest: SecondsLeft | None) -> list[str]:
    """Return a slot's cells for the columns of HEADER.

    `row` is its JSON document, and `nearest` is the forecast with the least time left, if there is one.
    """
    held = f"{slot.active_pid} {row['held_by'] or ''}".strip() if slot.active_pid else "nobody"
    if not slot.active_pid and slot.inactive_seconds is not None and not slot.lost:
        held += f" for {duration(slot.inactive_seconds)}"

    ages = [age for age in (row["xmin_age"], row["catalog_xmin_age"]) if age is not None]
    reason = f" ({slot.invalidation_reason})" if slot.invalidation_reason else ""
    return [
        slot.name + (" (ours)" if row["ours"] else ""),
        slot.plugin or slot.kind,
        slot.database or "-",
        held,
        (slot.wal_status or "never used") + reason,
        size(row["retained_bytes"]) if row["retained_bytes"] is not None else "-",
        f"{max(ages):,}" if ages else "-",
        _left_cell(nearest),
    ]


def _left_cell(left: SecondsLeft | None) -> str:
    if left is None:
        return "-"
    if left.is_premature:
        return f"unknown without --interval {BRIEF_SECONDS:.0f}"
    return span(left.earliest, left.expected)
