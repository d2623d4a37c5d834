"""Build the pipeline's stages (table, slot, connector, topics, groups) and render them as a text tree."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from rich.cells import cell_len, set_cell_size

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.escaping import escaped
from outbox_connectors.shared.text.formatting import count, duration, size, span
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.assessment import Assessment
from outbox_pipeline.watch.estimates.facts import Facts, GroupFacts
from outbox_pipeline.watch.estimates.pins import nearest
from outbox_pipeline.watch.rules import declared, delivery, figures, severity_by_time
from outbox_pipeline.watch.rules.groups import (
    group_dead_letters,
    group_lagging,
    group_stopped,
    records_expired,
)
from outbox_pipeline.watch.rules.relay import relayed
from outbox_pipeline.watch.sources.sample import ConnectSample, RelaySample
from outbox_pipeline.watch.verdict import End, UnreachableSource

TOPICS_SHOWN = 12
TOPIC_DEPTH = 3
READER_DEPTH = 4
HARD_SPACE = "\xa0"  # non-breaking space


@dataclass(frozen=True, slots=True)
class Stage:
    """One component in the status display of a pipeline, such as the table, the slot or a topic."""

    depth: int
    kind: str
    name: str
    state: str
    numbers: str
    severity: Severity | None = Severity.OK  # of this stage alone; None if it could not be sampled


def tree(facts: Facts) -> list[Stage]:
    """List the stages in tree order, with consumer groups nested under the topics they read."""
    groups = _groups(facts)
    stages = _sources(facts)
    placed: set[str] = set()
    for topic in _topics(facts):
        stages.append(topic)
        readers = [_reader(facts, group, topic.name) for group in facts.groups if _reads(group, topic.name)]
        placed |= {reader.name for reader in readers}
        stages += readers
    stages += [replace(group, depth=TOPIC_DEPTH) for group in groups if group.name not in placed]
    return stages


def judged(answer: Assessment) -> list[Stage]:
    """List the stages in tree order, with the severity to display for each.

    A finding raises the severity of every stage of its kind, such as all topics. Consumer groups are the
    exception: each keeps its own severity.
    """
    findings = answer.verdict.all_findings

    def with_worst_severity(stage: Stage) -> Stage:
        severities = [
            finding.severity for finding in findings if declared()[finding.code].stage == stage.kind
        ]
        if not severities or stage.kind == "group":  # each group already has its own severity
            return stage
        return replace(stage, severity=(stage.severity or Severity.OK).at_least(*severities))

    return [with_worst_severity(stage) for stage in tree(answer.facts)]


def omitted(facts: Facts) -> str:
    """Return the text "and N more topics", or "" if no topics are hidden."""
    topics = facts.kafka.totals() if facts.kafka else facts.names.topics
    more = len(topics) - TOPICS_SHOWN
    return f"and {count(more, 'more topic')}" if more > 0 else ""


def lines(facts: Facts, width: int | None = None) -> list[str]:
    """Render the pipeline's stages (table, slot, connector and so on) as a text tree."""
    drawn: list[str] = []
    for block in blocks(tree(facts), width):
        drawn += block

    if more := omitted(facts):
        drawn.append(more)
    return drawn


def blocks(stages: list[Stage], width: int | None) -> list[list[str]]:
    """Render the stages and return a list of text lines for each stage.

    Each stage gets one line, in aligned columns. If any of these lines is wider than `width`, the state and
    numbers of every stage are printed below its label instead.
    """
    labels = [
        f"{_branch(stages, place)}{stage.kind} {escaped(stage.name)}" for place, stage in enumerate(stages)
    ]
    label_width = max(map(cell_len, labels))
    state_width = max(cell_len(stage.state) for stage in stages)
    drawn = [
        f"{padded(label, label_width)}  {padded(stage.state, state_width)}  {stage.numbers}".rstrip()
        for label, stage in zip(labels, stages, strict=True)
    ]

    if width is None or max(map(cell_len, drawn)) <= width:
        return [[line] for line in drawn]
    return [list(_narrow(stages, place, label, width)) for place, label in enumerate(labels)]


def _branch(stages: list[Stage], place: int) -> str:
    """Return the tree-drawing characters that precede the label of `stages[place]`."""
    depth = stages[place].depth
    if depth == 0:
        return ""

    fork = "├ " if _goes_on(stages, place, depth) else "└ "
    return _stem(stages, place, depth - 1) + fork


def _stem(stages: list[Stage], place: int, depth: int) -> str:
    """Return the vertical tree lines for levels 1 to `depth` in the row of `stages[place]`."""
    stem = ""
    for level in range(1, depth + 1):
        stem += "│ " if _goes_on(stages, place, level) else "  "
    return stem


def _goes_on(stages: list[Stage], place: int, level: int) -> bool:
    """Return whether the vertical line at depth `level` continues below `stages[place]`."""
    for later in stages[place + 1 :]:
        if later.depth <= level:
            return later.depth == level
    return False


def _narrow(stages: list[Stage], place: int, label: str, width: int) -> Iterator[str]:
    """Yield the lines of `stages[place]` for a narrow terminal: its label, then its state and numbers."""
    stage = stages[place]
    yield shortened(label, width)

    has_children = place + 1 < len(stages) and stages[place + 1].depth > stage.depth
    stem = _stem(stages, place, stage.depth)
    stem += "│ " if has_children else "  "

    # Non-breaking spaces keep each phrase on one line, if it fits on one.
    details = ", ".join(part for part in (stage.state, stage.numbers) if part)
    room = width - len(stem) - 1
    phrases = []
    for phrase in details.split(", "):
        fits = len(phrase) <= room
        phrases.append(phrase.replace(" ", HARD_SPACE) if fits else phrase)

    for line in wrapped(", ".join(phrases), width - len(stem)):
        yield stem + line.replace(HARD_SPACE, " ")


def _sources(facts: Facts) -> list[Stage]:
    """Return the stages that precede the topics: the table or database, and its publisher."""
    if facts.names.capture is Capture.OUTBOX:
        return [_table(facts), *_publishers(facts)]
    rate = figures.insert_rate(facts, "changes")
    database = Stage(0, "database", facts.names.database, rate, "")
    return [database, _slot(facts), *([_connector(facts)] if facts.names.connector else [])]


def _table(facts: Facts) -> Stage:
    outbox = facts.postgres.outbox if facts.postgres else None
    if outbox is None:
        return _absent(0, "table", facts.names.table, facts.sample.postgres)

    rate = figures.insert_rate(facts, "rows")
    # Both estimates are 0 until the first vacuum.
    parts = [f"about {count(max(outbox.estimated_rows, outbox.live), 'row')}"]
    if outbox.bytes:
        parts.append(f"{size(outbox.bytes)} when last analyzed")

    status = facts.sample.reconciliation
    oldest_seconds = None if relayed(facts) else delivery.oldest_in_flight(facts)
    if status and status.missing:
        parts.append(f"{status.missing:,} missing")
    elif oldest_seconds:
        parts.append(f"oldest undelivered {duration(oldest_seconds)}")
    elif status and status.rows_kept and oldest_seconds == 0:
        may_have_lost_events = status.unknown or status.written_off or facts.sample.gaps
        if not may_have_lost_events:
            parts.append("all delivered")
    return Stage(0, "table", facts.names.table, rate, ", ".join(parts))


def _publishers(facts: Facts) -> list[Stage]:
    """Return the publisher's stages: either the relay and its destination, or the slot and the connector.

    A relay that is not the publisher is shown above the slot if it has workers or dead letters.
    """
    relay = facts.postgres.relay if facts.postgres else None
    if relayed(facts):
        return [_relay(facts, relay), *_destination(facts)]
    has_leftovers = relay is not None and bool(relay.workers or relay.dead_letters)
    return [*([_relay(facts, relay)] if has_leftovers else []), _slot(facts), _connector(facts)]


def _relay(facts: Facts, relay: RelaySample | None) -> Stage:
    if relay is None:
        return _absent(1, "relay", facts.names.pipeline, facts.sample.postgres)

    state = count(relay.workers, "worker") if relayed(facts) or relay.workers else "not publishing"
    parts = [f"{len(relay.held)} of {count(relay.stripes, 'stripe')} owned"] if relay.stripes else []
    if relay.oldest_seconds is not None and relayed(facts):
        parts.append(f"oldest unpublished {duration(relay.oldest_seconds)}")
    elif relayed(facts):
        parts.append("no backlog" if relay.backlog_known else "backlog unknown")
    if relay.dead_letters:
        parts.append(count(relay.dead_letters, "dead letter"))
    return Stage(1, "relay", facts.names.pipeline, state, ", ".join(parts))


def _destination(facts: Facts) -> Iterator[Stage]:
    if not (parts := facts.destination.parts):
        yield from (_absent(2, kind, name, None) for kind, name in facts.names.destination.parts)
        return
    yield Stage(2, *parts[0])
    yield from (Stage(TOPIC_DEPTH, *part) for part in parts[1 : TOPICS_SHOWN + 1])


def _absent(depth: int, kind: str, name: str, sample: object) -> Stage:
    """Return the stage of an object that was not found.

    The state is "missing" if the server was sampled, and "not seen" if it was unreachable or was not queried.
    """
    if isinstance(sample, UnreachableSource) or sample is None:
        return Stage(depth, kind, name, "not seen", "", None)
    return Stage(depth, kind, name, "missing", "", Severity.CRITICAL)


def _slot(facts: Facts) -> Stage:
    slot = facts.slot
    if slot is None:
        return _absent(1, "slot", facts.names.slot, facts.sample.postgres)

    if slot.lost:
        state = "lost"
    elif slot.active:
        state = "active"
    else:
        state = "unused"
    if slot.wal_status not in (None, "reserved", "lost"):
        state += f", {slot.wal_status}"

    parts = []
    if facts.retained is not None and facts.unconfirmed is not None:
        parts = [f"{size(facts.unconfirmed)} unconfirmed", f"{size(facts.retained)} kept"]
    left = facts.left or nearest(facts.reserve)
    if left is not None and left.expected is not None and not left.is_premature:
        condition = "" if facts.left else "if reading stops: "
        end = "lost" if left.end is End.INVALIDATION else "disk full"
        parts.append(f"{condition}{end} in {span(left.earliest, left.expected)} ({figures.basis(left)})")
    return Stage(1, "slot", slot.name, state, ", ".join(parts), _slot_severity(facts, slot))


def _slot_severity(facts: Facts, slot: Slot) -> Severity:
    if slot.lost or slot.wal_status == "unreserved":
        return Severity.CRITICAL

    needs_no_reader = facts.is_copy or facts.sample.snapshot_session
    by_use = Severity.OK if slot.active or needs_no_reader else Severity.WARNING
    if facts.will_be_gone:
        return by_use
    return severity_by_time(facts.left, by_use, facts.thresholds)


def _connector(facts: Facts) -> Stage:
    connect, name = facts.connect, facts.names.connector
    if facts.names.external:
        return Stage(2, "connector", name, "external", "status inferred from the slot and topics", None)
    if connect is None or connect.state is None:
        return _absent(2, "connector", name, facts.sample.connect)

    task_states = ", ".join(task.state for task in connect.tasks)
    tasks = f"task {task_states}" if connect.tasks else "no task"

    if not connect.offset_known:
        offset = "offset unknown"
    elif connect.offset_lsn is None:
        offset = "no offset stored yet"
    else:
        offset = f"stored {lsn.text(connect.offset_lsn)}"
    kind = f" ({connect.offset_type})" if connect.offset_type else ""
    return Stage(
        2, "connector", name, f"{connect.state}, {tasks}", f"{offset}{kind}", _connector_severity(connect)
    )


def _connector_severity(connect: ConnectSample) -> Severity:
    states = {connect.state, *(task.state for task in connect.tasks)}
    if "FAILED" in states:
        return Severity.CRITICAL
    return Severity.OK if connect.tasks and states == {"RUNNING"} else Severity.WARNING


def _topics(facts: Facts) -> list[Stage]:
    kafka = facts.kafka
    if kafka is None:
        names = facts.names.topics[:TOPICS_SHOWN]
        return [_absent(3, "topic", name, facts.sample.kafka) for name in names]
    ends = kafka.totals()
    shown = sorted(ends)[:TOPICS_SHOWN]
    stages = [Stage(3, "topic", name, "", count(ends[name], "record") + " so far") for name in shown]
    return stages + [
        Stage(3, "topic", name, "missing", "", Severity.WARNING) for name in kafka.missing_topics
    ]


def _groups(facts: Facts) -> list[Stage]:
    if facts.kafka is None:
        return [_absent(4, "group", name, facts.sample.kafka) for name in facts.names.groups]
    return [_group(facts, group, group.lag) for group in facts.groups]


def _group(facts: Facts, group: GroupFacts, lag: int) -> Stage:
    state = f"{group.group.state.lower()}, {count(group.group.members, 'member')}"
    age = f", oldest {duration(group.lag_seconds)}" if lag and group.lag_seconds is not None else ""

    # Run the rules on this group alone, so that other groups do not affect its severity.
    names = replace(facts.names, groups=(group.group.name,))
    alone = replace(facts, groups=(group,), sample=replace(facts.sample, names=names))
    finding = (
        records_expired(alone) or group_stopped(alone) or group_lagging(alone) or group_dead_letters(alone)
    )
    severity = finding.severity if finding else Severity.OK
    dead_letters = facts.postgres and facts.postgres.dead_letters.of(group.group.name)
    failed = f", {count(dead_letters, 'dead letter')}" if dead_letters else ""
    return Stage(4, "group", group.group.name, state, f"{count(lag, 'record')} behind{age}{failed}", severity)


def _reads(group: GroupFacts, topic: str) -> bool:
    return topic in group.group.assigned or any(name == topic for name, _ in group.group.committed)


def _reader(facts: Facts, group: GroupFacts, topic: str) -> Stage:
    """Build the stage for a consumer group under `topic`, showing only its lag in that topic."""
    kafka = facts.kafka
    assert kafka is not None
    behind = sum(unread.records for (name, _), unread in kafka.unread(group.group).items() if name == topic)
    return _group(facts, replace(group, lag_seconds=None) if topic in group.unassigned else group, behind)


def padded(text: str, width: int) -> str:
    """Pad text with trailing spaces to `width` columns."""
    return text + " " * (width - cell_len(text))


def shortened(text: str, width: int) -> str:
    """Shorten text that exceeds `width` columns by replacing its middle with an ellipsis."""
    if cell_len(text) <= width:
        return text
    start = set_cell_size(text, max(2, width // 2)).rstrip()
    end = set_cell_size(text[::-1], max(2, (width - 1) // 2)).rstrip()[::-1]
    return f"{start}…{end}"


def wrapped(text: str, width: int | None, indent: str = "", unbroken: Sequence[str] = ()) -> list[str]:
    """Wrap text at spaces to `width` columns, indenting every line but the first.

    The phrases in `unbroken` are never split, and an option stays with the word before it. If `width` is
    None, the text is returned as a single line.
    """
    phrases = [re.escape(phrase) for phrase in sorted(unbroken, key=len, reverse=True)]
    first, *words = re.findall(f" ((?:{'|'.join([*phrases, '[^ ]', ' (?=--[a-z])'])})*)", f" {text}")
    lines = [first]
    for word in words:
        if width is None or not lines[-1].strip() or cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(indent + word)
    return lines
