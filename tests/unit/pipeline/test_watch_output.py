"""How an answer looks: text, terminal, page, HTTP; and what must never be in it."""

from __future__ import annotations

import io
import json
import re
import socket
import urllib.error
import urllib.request
from dataclasses import replace
from html.parser import HTMLParser
from uuid import UUID

import pytest
from rich.console import Console

from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.text import formatting
from outbox_pipeline.connect.heartbeats import Heartbeat
from outbox_pipeline.watch.actions.latency import LatencyProbe
from outbox_pipeline.watch.assessment import Assessment, Assessor, Remarks, remarks, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import document, stages, view
from outbox_pipeline.watch.output.serve import StatusPages, StatusServer
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.past.points import Point, point_of
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.sources.sample import DiskSample, GroupSample, KafkaSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import UnreachableSource
from support.status_page import page_of
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NAMES,
    history_of,
    later,
    with_connect,
    with_settings,
    with_slot,
)
from support.watched_states import stopped_for, watching


def answer_of(*samples: Sample) -> Assessment:
    *past, present = samples
    facts = facts_of(history_of([*past, present]), present, Thresholds())
    return Assessment(facts, verdict_of(facts))


STEPS = [later(replace(HEALTHY, disk=DiskSample(10**11)), s, wal=s * MIB) for s in range(0, 60, 5)]
SEEN = answer_of(*STEPS)
BLIND = answer_of(
    replace(
        HEALTHY,
        postgres=UnreachableSource("postgres", "x"),
        connect=UnreachableSource("connect", "y"),
        kafka=UnreachableSource("kafka", "z"),
    )
)
WRONG = answer_of(*(with_connect(with_slot(s, sender=None), state="STOPPED", tasks=()) for s in STEPS))
ANSWERS = [SEEN, BLIND, WRONG]


@pytest.mark.parametrize(
    ("seconds", "said"),
    [
        (0, "0 s"),
        (59.6, "1 min"),
        (200, "3 min 20 s"),
        (3600, "1 h"),
        (15000, "4 h 10 min"),
        (10**6, "11 days"),
    ],
)
def test_durations_are_formatted_in_readable_units(seconds: float, said: str) -> None:
    assert formatting.duration(seconds) == said


@pytest.mark.parametrize(
    ("count", "said"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 kB"), (-2 * MIB, "-2.0 MB"), (5 * 2**40, "5.0 TB")],
)
def test_byte_sizes_are_formatted_in_readable_units(count: float, said: str) -> None:
    assert formatting.size(count) == said


@pytest.mark.parametrize("answer", ANSWERS)
def test_pipeline_stages_are_listed_in_the_order_that_events_flow(answer: Assessment) -> None:
    kinds = [line.lstrip("│├└ ").split()[0] for line in stages.lines(answer.facts)]
    assert kinds == sorted(kinds, key=["table", "slot", "connector", "topic", "group"].index)


def _groups_and_topics() -> Assessment:
    """Two groups read the first topic, one of them the second as well; a third has read nothing yet."""
    first, second = ("a.order", 0), ("b.customer", 0)
    groups = (
        GroupSample("billing", "STABLE", 1, {first: 90, second: 40}),
        GroupSample("mailing", "STABLE", 2, {}, frozenset({"a.order"})),
        GroupSample("search", "EMPTY", 0, {}),
    )
    kafka = KafkaSample(ends={first: 100, second: 40}, starts={first: 0, second: 0}, groups=groups)
    return answer_of(replace(HEALTHY, kafka=kafka))


def test_a_consumer_group_is_listed_under_each_of_its_topics_with_its_lag() -> None:
    drawn = [" ".join(line.split()) for line in stages.lines(_groups_and_topics().facts)][3:]
    assert [line.split(" ", 4)[:4] if line[0] == "│" else line.split(" ", 3)[:3] for line in drawn] == [
        ["├", "topic", "a.order"],
        ["│", "├", "group", "billing"],
        ["│", "└", "group", "mailing"],
        ["├", "topic", "b.customer"],
        ["│", "└", "group", "billing"],
        ["└", "group", "search"],
    ]
    for place, behind in enumerate(("10 records", "100 records", "", "0 records", "140 records")):
        assert behind in drawn[place + 1]


@pytest.mark.parametrize("answer", [*ANSWERS, _groups_and_topics()])
@pytest.mark.parametrize("width", [40, 80])
def test_pipeline_tree_wraps_to_the_terminal_width_without_losing_text(
    answer: Assessment, width: int
) -> None:
    wide, narrow = stages.lines(answer.facts), stages.lines(answer.facts, width)
    assert all(len(line) <= width for line in narrow)
    said = " ".join(line.strip("│├└ ") for line in narrow)
    for stage in stages.tree(answer.facts):
        for words_said in (stage.name, stage.state, stage.numbers):
            assert words_said in said
    assert stages.lines(answer.facts, 400) == wide


def test_status_shortens_a_connector_name_wider_than_the_terminal_in_the_middle() -> None:
    named = replace(HEALTHY, names=replace(NAMES, connector="orders_of_the_western_region_outbox_2"))
    drawn = stages.lines(answer_of(named).facts, 40)
    assert any("connector orders…" in line and line.endswith("_outbox_2") for line in drawn)
    assert all(len(line) <= 40 for line in drawn)


def test_status_json_has_the_expected_fields() -> None:
    found = document.status(WRONG.facts, WRONG.verdict)
    promised = ["verdict", "severity", "cause", "next_step", "unreachable", "findings", "slot", "outbox"]
    assert {*promised, "connector", "topics", "groups"} <= set(found)
    slot = found["slot"]
    assert {
        "name",
        "active",
        "wal_status",
        "retained_bytes",
        "unconfirmed_bytes",
        "safe_wal_size_bytes",
    } <= set(slot)
    assert {"earliest", "expected", "end"} <= set(slot["seconds_left"])
    json.dumps(found)


@pytest.mark.parametrize("answer", ANSWERS)
@pytest.mark.parametrize("width", [40, 80, 160])
def test_watch_screen_fits_the_terminal_width(answer: Assessment, width: int) -> None:
    console = Console(file=io.StringIO(), width=width, force_terminal=False)
    console.print(view.screen(answer, (), width))
    assert isinstance(console.file, io.StringIO)
    lines = console.file.getvalue().splitlines()
    assert lines[0].startswith(answer.verdict.severity.value)
    assert all(len(line) <= width for line in lines)


def test_progress_bar_fills_proportionally_and_is_capped_at_full() -> None:
    assert view.bar(0.5, 4) == "██░░"
    assert view.bar(7, 4) == "████"


class _Checker(HTMLParser):
    """Collects what a page would fetch or run."""

    def __init__(self) -> None:
        super().__init__()
        self.fetched: list[str] = []
        self.tags: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.fetched += [value or "" for name, value in attrs if name in ("src", "href")]


@pytest.mark.parametrize("answer", ANSWERS)
def test_status_page_loads_no_external_resources(answer: Assessment) -> None:
    checker = _Checker()
    text = page_of(answer)
    checker.feed(text)
    assert all(not link.startswith(("http", "/")) for link in checker.fetched)
    assert "svg" in checker.tags
    assert text.index(answer.verdict.key) < text.index("<svg")


def test_status_page_escapes_html_in_names() -> None:
    evil = "<script>alert(1)</script>\" ' &"
    names = replace(NAMES, pipeline=evil, table=f"public.{evil}", connector=evil)
    text = page_of(answer_of(replace(HEALTHY, names=names)))
    assert "<script>alert" not in text
    assert text.count("<script>") == 1


def test_every_status_diagnosis_has_a_headline_and_every_problem_names_a_component() -> None:
    assert all(kind.headline for kind in declared().values())
    assert {key for key, kind in declared().items() if not kind.stage} == {
        "healthy",
        "idle",
        "unverified",
        "verifying",
    }
    stages = {"", "table", "slot", "relay", "exchange", "connector", "topic", "group"}
    assert {kind.stage for kind in declared().values()} <= stages


def fetch(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_watch_http_server_is_live_at_once_but_ready_only_after_the_first_check() -> None:
    samples = iter(STEPS)
    state = watching(lambda: next(samples))
    with StatusServer(StatusPages(state, lambda: state.counts, 10.0).reply, "127.0.0.1", 0) as server:
        assert fetch(f"{server.url}readyz")[0] == 503
        assert fetch(f"{server.url}status.json")[0] == 503
        assert fetch(f"{server.url}healthz")[0] == 200  # starting is not stuck
        assert fetch(f"{server.url}metrics")[0] == 200
        assert "waiting" in fetch(server.url)[1]
        state.step()
        assert fetch(f"{server.url}readyz") == (200, "ready\n")
        assert json.loads(fetch(f"{server.url}status.json")[1])["verdict"] == "healthy"
        assert 'outbox_verdict{key="healthy",pipeline="shop"}' in fetch(f"{server.url}metrics")[1]
        assert fetch(f"{server.url}nothing")[0] == 404


def test_healthz_returns_503_when_the_watch_is_stuck() -> None:
    now = [0.0]
    state = watching(lambda: HEALTHY, clock=lambda: now[0])
    state.step()
    site = StatusPages(state, lambda: state.counts, 10.0)
    assert site.reply("/healthz").status == 200
    now[0] = 11.0
    assert site.reply("/healthz").status == 503


@pytest.mark.parametrize(("seconds", "status"), [(25, 200), (300, 503)], ids=["slow", "suspended"])
def test_a_sample_is_as_old_as_its_beginning(seconds: int, status: int) -> None:
    now = [0.0]

    def sample():
        now[0] += seconds
        return HEALTHY

    state = watching(sample, clock=lambda: now[0])
    state.step()
    reply = StatusPages(state, lambda: state.counts, 10.0).reply("/status.json")
    assert (reply.status, json.loads(reply.body)["age_seconds"]) == (status, seconds)


def test_a_port_already_in_use_gives_a_cannot_listen_error() -> None:
    state = watching(lambda: HEALTHY)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(Failed, match="cannot listen"):
            StatusServer(
                StatusPages(state, lambda: state.counts, 10.0).reply, "127.0.0.1", taken.getsockname()[1]
            )


@pytest.mark.parametrize("text", ["9187", "host:", "host:x", "host:70000"])
def test_an_invalid_listen_address_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="HOST:PORT"):
        listen_address(text)


def test_watch_parses_listen_addresses_and_keeps_only_the_last_50_status_changes() -> None:
    assert listen_address("127.0.0.1:9187") == ("127.0.0.1", 9187)
    assert listen_address("[::1]:80") == ("::1", 80)
    assert listen_address(":80") == ("127.0.0.1", 80)

    steps = [with_connect(HEALTHY, state="PAUSED") if n % 2 else HEALTHY for n in range(200)]
    samples = iter([replace(step, at=step.at + n) for n, step in enumerate(steps)])
    state = watching(lambda: next(samples))
    for _ in range(200):
        state.step()
    assert len(state.changes) == 50


def test_watch_converts_each_measurement_to_a_history_entry_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reduced: list[float] = []

    def counted(sample: Sample) -> Point:
        reduced.append(sample.at)
        return point_of(sample)

    monkeypatch.setattr(history, "point_of", counted)
    assessor = Assessor(Thresholds())
    for sample in (HEALTHY, later(HEALTHY, 2), later(HEALTHY, 4)):
        assessor.step(sample)
    assert reduced == [point.at for point in assessor.history.points]


def test_heartbeat_latency_is_measured_from_send_to_arrival() -> None:
    now = [100.0]
    pulse = LatencyProbe("shop.public.outbox_heartbeat", clock=lambda: now[0])
    assert pulse.seconds(30) is None
    pulse.note_sent(Heartbeat(UUID(int=1), 16))
    now[0] = 100.25
    pulse.note_arrival(f"Struct{{id={UUID(int=9)}}}".encode())
    assert pulse.seconds(30) == pytest.approx(0.25)  # away for as long
    pulse.note_arrival(f"Struct{{id={UUID(int=1)}}}".encode())
    now[0] = 105.0
    assert pulse.seconds(30) == pytest.approx(0.25)
    pulse.note_sent(Heartbeat(UUID(int=2), 32))
    now[0] = 140.0
    assert pulse.seconds(30) == pytest.approx(35)  # it does not arrive: the number grows


def test_watch_logs_its_status_as_a_single_timestamped_line() -> None:
    for answer in ANSWERS:
        assert "\n" not in view.status_line(answer)
        assert re.match(r"\d{4}-\d\d-\d\dT", view.status_line(answer))


def without_kafka(kafka: UnreachableSource = KAFKA_GONE) -> list[Sample]:
    return [replace(sample, kafka=kafka, connect=CONNECT_GONE) for sample in stopped_for(600)]


def test_findings_with_the_same_root_cause_are_collapsed_into_one_line() -> None:
    verdict = answer_of(*without_kafka()).verdict
    assert verdict.key == "kafka_unreachable"
    assert remarks(verdict) == Remarks("Kafka Connect cannot be reached. Nothing is reading the slot", (), ())
    assert [found.code for found in verdict.findings] == ["connect_unreachable", "connector_down"]
    labels = [detail.label for finding in verdict.all_findings for detail in finding.details]
    assert labels == ["time left", "WAL kept", "limit", "growth"]


def test_status_does_not_merge_warnings_that_have_different_causes() -> None:
    unbounded = answer_of(*(with_settings(one, slot_cap_bytes=None) for one in without_kafka())).verdict
    assert [found.code for found in remarks(unbounded).findings] == ["wal_unbounded"]
    refused = answer_of(*without_kafka(replace(KAFKA_GONE, refused=True))).verdict
    assert not remarks(refused).same_cause
