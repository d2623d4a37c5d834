"""Who is told when: at once where it is critical, not at every flicker, again while it stays wrong."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text.shell import Command, outboxctl
from outbox_pipeline.watch.output import notify
from outbox_pipeline.watch.output.notify import Notice, NotificationState, decide
from outbox_pipeline.watch.verdict import End, SecondsLeft, UnreachableSource, Verdict
from support.waiting import until
from support.watch_samples import HEALTHY, verdict, with_connect, with_postgres, with_slot

FINE = verdict(HEALTHY)
PAUSED = verdict(with_connect(HEALTHY, state="PAUSED"))
STOPPED = verdict(with_connect(HEALTHY, state="STOPPED"))
LOST = verdict(with_slot(HEALTHY, wal_status="lost", invalidation_reason="wal_removed"))
MISSING = verdict(with_postgres(HEALTHY, slots=()))


def told(*steps: tuple[float, Verdict], repeat: float = 3600.0) -> list[tuple[float, str, bool]]:
    """Every message of a course of verdicts: when, what, whether it is a repetition."""
    telling, said = NotificationState(), []
    for at, now in steps:
        telling, notice = decide(telling, at, now, repeat_seconds=repeat)
        if notice is not None:
            said.append((at, notice.now.key, notice.repeated))
    return said


def every(seconds: float, end: float, now: Verdict, start: float = 0.0) -> list[tuple[float, Verdict]]:
    steps = int((end - start) / seconds)
    return [(start + seconds * n, now) for n in range(steps)]


def test_no_notification_is_sent_while_the_pipeline_is_healthy() -> None:
    assert told(*every(5, 600, FINE)) == []


def test_a_warning_notification_is_sent_after_it_persists_for_ten_seconds() -> None:
    assert told((0, FINE), *every(2, 100, PAUSED, 2)) == [(12, "connector_stopped", False)]


def test_a_critical_notification_is_sent_immediately() -> None:
    assert told((0, FINE), (2, LOST)) == [(2, "slot_lost", False)]


def test_a_brief_warning_sends_no_notification() -> None:
    assert told((0, FINE), (2, PAUSED), (4, FINE), (6, PAUSED), (8, FINE)) == []


def test_notifications_repeat_during_a_problem_and_announce_recovery() -> None:
    steps = [*every(10, 250, LOST), *every(10, 400, FINE, 250)]
    assert told(*steps, repeat=100) == [
        (0, "slot_lost", False),
        (100, "slot_lost", True),
        (200, "slot_lost", True),
        (260, "healthy", False),
    ]


def test_notifications_for_a_flapping_verdict_are_rate_limited() -> None:
    flapping = [(5.0 * n, PAUSED if n // 3 % 2 else FINE) for n in range(720)]
    assert len(told((0, FINE), *flapping)) <= 61


def test_notifications_for_alternating_critical_verdicts_are_rate_limited() -> None:
    assert len(told(*((2.0 * n, LOST if n % 2 else MISSING) for n in range(300)))) <= 11


def test_escalation_to_critical_sends_a_notification_immediately() -> None:
    said = told((0, FINE), *every(2, 20, PAUSED, 2), (20, LOST))
    assert said[-1] == (20, "slot_lost", False)


def near(answer: Verdict, seconds: float) -> Verdict:
    return replace(answer, seconds_left=SecondsLeft(End.INVALIDATION, seconds, seconds, 600.0))


def test_critical_notifications_are_sent_sooner_when_little_time_is_left() -> None:
    first, second = near(LOST, 60.0), near(MISSING, 60.0)
    assert told((0, FINE), (2, first), (9, second))[-1] == (9, "slot_missing", False)
    assert len(told((0, FINE), *((2.0 * n, first if n % 2 else second) for n in range(60)))) <= 21


def test_switching_between_healthy_and_idle_sends_no_notification() -> None:
    idle = replace(FINE, code="idle")
    assert told(*((20.0 * n, idle if n % 2 else FINE) for n in range(20))) == []


def test_notification_text_includes_the_cause_and_the_fix() -> None:
    text = notify.text(Notice(STOPPED, "healthy", False), "shop")
    assert text.startswith("[warning] pipeline shop: connector_stopped: ")
    assert "outboxctl connectors resume" in text


def test_the_notification_command_receives_the_status_as_json_on_stdin(tmp_path: Path) -> None:
    file = tmp_path / "got.json"
    notify.run_command(
        f"cat > {file}", notify.document(Notice(LOST, "healthy", False), {"verdict": "slot_lost"})
    )
    assert json.loads(file.read_text()) == {"event": "change", "before": "healthy", "verdict": "slot_lost"}


def test_a_failed_notification_command_is_reported_with_its_exit_code_and_stderr() -> None:
    with pytest.raises(Failed, match="exited with 3: no"):
        notify.run_command("echo no >&2; exit 3", {})


def test_a_notification_command_that_hangs_is_killed_with_its_child_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notify, "COMMAND_SECONDS", 1.0)
    os.mkfifo(tmp_path / "held")
    held = os.open(tmp_path / "held", os.O_RDONLY | os.O_NONBLOCK)
    with os.fdopen(held, "rb", buffering=0) as pipe:
        with pytest.raises(Failed, match="did not finish within 1 s"):
            notify.run_command(f"sleep 600 > {tmp_path / 'held'}; true", {})
        until(lambda: pipe.read() == b"", "the child has let go of the pipe")


@pytest.mark.parametrize("url", ["ftp://x", "hook", "http:///x"])
def test_an_invalid_notify_url_is_rejected_without_being_shown(url: str) -> None:
    with pytest.raises(UsageError) as caught:
        notify.check_webhook(url)
    assert url not in str(caught.value)


@pytest.fixture
def webhook() -> Iterator[tuple[str, list[bytes]]]:
    got: list[bytes] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            got.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(int(self.path[1:]) if self.path[1:].isdigit() else 200)
            self.send_header("Location", "/login")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None: ...

    server = HTTPServer(("127.0.0.1", 0), Hook)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}", got
    server.shutdown()
    thread.join()
    server.server_close()


def test_notification_webhook_receives_the_text_as_json(webhook: tuple[str, list[bytes]]) -> None:
    url, got = webhook
    notify.post(f"{url}/services/secret", "hello")
    assert json.loads(got[0]) == {"text": "hello"}


def test_notification_webhook_errors_do_not_show_the_url_token(webhook: tuple[str, list[bytes]]) -> None:
    url, _ = webhook
    with pytest.raises(Failed, match="404") as caught:
        notify.post(f"{url}/404", "hello")
    assert "/404" not in str(caught.value)
    with pytest.raises(Failed, match="cannot be reached"):
        notify.post("http://127.0.0.1:1/token", "hello")
    assert UnreachableSource("kafka", "x").reason == "x"


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_redirect_from_the_notification_webhook_is_treated_as_a_failure(
    webhook: tuple[str, list[bytes]], status: int
) -> None:
    url, got = webhook
    with pytest.raises(Failed, match=f"HTTP status {status}"):
        notify.post(f"{url}/{status}", "hello")
    assert len(got) == 1


def test_chat_mentions_and_links_in_notifications_are_escaped(webhook: tuple[str, list[bytes]]) -> None:
    url, got = webhook
    notify.post(url, "<!channel> <http://a|b> &lt; @everyone _@here_ [b](http://a) me@a.org a && b")
    assert json.loads(got[0])["text"] == (
        "&lt;!channel&gt; &lt;http://a|b&gt; &amp;lt; @ everyone _@ here_ [b] (http://a) me@a.org a && b"
    )


@pytest.mark.parametrize("name", ["a * b", "`a`", "<!channel>", "@here"])
def test_chat_notification_omits_a_suggested_command_that_escaping_would_corrupt(
    webhook: tuple[str, list[bytes]], name: str
) -> None:
    url, got = webhook
    step = NextStep("", (Command(("outboxctl connectors stop", f"'{name}'")), outboxctl("status")))
    notify.post(url, notify.text(Notice(replace(STOPPED, next_step=step), None, False), "shop"))
    sent = json.loads(got[0])["text"]
    assert sent.endswith(f"run: `{step.command_line}`") if name == "a * b" else "connectors stop" not in sent
