"""Decide whether a change in the pipeline's health needs a notification, and send the notification."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from outbox_connectors.errors import Failed, UsageError
from outbox_connectors.findings import NextStep, Severity
from outbox_connectors.shared.text.escaping import escaped, excerpt
from outbox_pipeline.watch.output import layout
from outbox_pipeline.watch.verdict import Verdict

SETTLE_SECONDS = 10.0  # a verdict must last this long before it is reported
REPEAT_SECONDS = 4 * 3600.0  # a fault that persists is reported again after this time
STORM_SECONDS = 60.0  # minimum time between notifications, unless the severity rises to critical
NOTICE_SHARE = 0.1  # a new critical verdict is delayed by at most this fraction of its time left
COMMAND_SECONDS = 30.0
WEBHOOK_SECONDS = 10.0
MESSAGE_CHARACTERS = 4000  # Slack may split or truncate a longer message

# Slack's links and mentions are in angle brackets, and it decodes entities. Other chat servers also
# understand @name and [text](address).
_MARKUP = re.compile(r"[<>]|&(?=#?\w+;)|(?<![a-zA-Z0-9])@(?=\w)|\](?=[(:])")
_PLAIN = {"<": "&lt;", ">": "&gt;", "&": "&amp;", "@": "@ ", "]": "] "}


@dataclass(frozen=True, slots=True)
class NotificationState:
    """The verdict that was last sent in a notification, and the verdict that was seen most recently."""

    notified: str | None = None
    severity: Severity = Severity.OK
    notified_at: float = float("-inf")
    seen: str | None = None
    seen_at: float = 0.0


@dataclass(frozen=True, slots=True)
class Notice:
    """A notification to send, with the current verdict and the previously reported verdict."""

    now: Verdict
    before: str | None
    repeated: bool


def decide(
    state: NotificationState, at: float, verdict: Verdict, *, repeat_seconds: float = REPEAT_SECONDS
) -> tuple[NotificationState, Notice | None]:
    """Decide whether a verdict calls for a notification. Return the new state, and the notification or None.

    Call this function with every verdict. It has no side effects. The first matching rule applies:

    1. A change between harmless verdicts, such as from healthy to idle, is not reported.
    2. A fault that was already reported, and has not become more severe, is repeated every `repeat_seconds`.
    3. A critical verdict is reported at once if the severity has risen, or if events may soon be lost.
    4. Any other change is reported once it has lasted SETTLE_SECONDS and the previous notification is at
       least STORM_SECONDS old.
    """
    key = _reported_key(verdict)
    if state.seen != key:
        state = replace(state, seen=key, seen_at=at)
    worse = verdict.severity.rank > state.severity.rank
    if key == state.notified and not worse:
        wrong = verdict.severity is not Severity.OK
        if wrong and at - state.notified_at >= repeat_seconds:
            return _notified(state, at, verdict, key), Notice(verdict, state.notified, True)
        return state, None
    if state.notified is None and verdict.severity is Severity.OK:
        return _notified(state, float("-inf"), verdict, key), None  # a healthy start is not notified
    settled = at - state.seen_at >= SETTLE_SECONDS
    calm = at - state.notified_at >= STORM_SECONDS
    critical = verdict.severity is Severity.CRITICAL
    if (critical and (worse or _cannot_wait(verdict, at - state.notified_at))) or (settled and calm):
        return _notified(state, at, verdict, key), Notice(verdict, state.notified, False)
    return state, None


def _cannot_wait(verdict: Verdict, quiet_seconds: float) -> bool:
    """Return whether a notification must be sent now because events may soon be lost.

    `quiet_seconds` is the time since the previous notification. The result is True once that time
    reaches a tenth of the estimated time until events are lost. For example, if the loss is 100 s
    away, a notification is due after 10 s of silence.
    """
    left = verdict.seconds_left.earliest if verdict.seconds_left else None
    return left is not None and quiet_seconds >= left * NOTICE_SHARE


def _notified(state: NotificationState, at: float, verdict: Verdict, key: str) -> NotificationState:
    return replace(state, notified=key, severity=verdict.severity, notified_at=at)


def _reported_key(verdict: Verdict) -> str:
    return "healthy" if verdict.severity is Severity.OK else verdict.key


def document(notice: Notice, status: Mapping[str, Any]) -> dict[str, Any]:
    """Build the JSON document for the standard input of the --on-change command."""
    return {
        "event": "repeat" if notice.repeated else "change",
        "before": notice.before if notice.before else None,
        **status,
    }


def text(notice: Notice, pipeline: str) -> str:
    """Format a notification as text: the verdict, followed by its measurements and its next step.

    The command is formatted as code, and is left out if it might not arrive unchanged.
    """
    verdict, step = notice.now, notice.now.next_step
    again = "still " if notice.repeated else ""
    first = f"[{verdict.severity.value}] pipeline {pipeline}: {again}{verdict.key}: "
    first += excerpt(verdict.headline)

    def with_advice(advice: str) -> str:
        body = layout.body_lines(replace(verdict, next_step=NextStep(advice)), None)
        # Chat messages have no fixed-width columns. A stray backtick would pair with one of the command's.
        return "\n".join((first, *map(str.lstrip, body))).replace("`", "'")

    if not step.commands:
        return with_advice(str(step.advice))
    command = escaped(step.command_line)
    whole = f"{with_advice(str(step.advice))}\nrun: `{command}`"
    if "`" in command or _MARKUP.search(command) or len(_without_markup(whole)) > MESSAGE_CHARACTERS:
        return with_advice(str(step.without_commands(layout.SEE_STATUS).advice))
    return whole


def _without_markup(message: str) -> str:
    return _MARKUP.sub(lambda found: _PLAIN[found[0]], message)


def run_command(command: str, content: Mapping[str, Any]) -> None:
    """Run a shell command, passing `content` as JSON on its standard input.

    Raises Failed if the command exits with a non-zero status, or times out. After COMMAND_SECONDS, the
    command and its child processes are killed.
    """
    with subprocess.Popen(
        command,
        shell=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,  # killing only the shell would leave one process behind per notification
    ) as process:
        try:
            _, stderr = process.communicate(json.dumps(content, default=str).encode(), COMMAND_SECONDS)
        except subprocess.TimeoutExpired as error:
            with suppress(ProcessLookupError):  # it has just exited
                os.killpg(process.pid, signal.SIGKILL)
            problem = f"the command did not finish within {COMMAND_SECONDS:g} s"
            raise Failed(problem, where="--on-change") from error
    if process.returncode != 0:
        said = " ".join(stderr.decode(errors="replace").split())[-200:]
        raise Failed(f"the command exited with {process.returncode}: {said}", where="--on-change")


def check_webhook(url: str) -> str:
    """Validate a webhook URL and return it unchanged.

    Raises UsageError if the URL is invalid. The message omits the URL, which may contain a token.
    """
    try:
        split = urlsplit(url)
        usable = split.scheme in ("http", "https") and bool(split.hostname) and split.port != 0
    except ValueError:
        usable = False
    # urllib would reject these URLs too, but its error message would leak the token or password.
    if not usable or not re.fullmatch("[!-~]+", url) or "@" in split.netloc:
        remedy = "use an ASCII URL without spaces and without user:password@"
        raise UsageError("this is not an http:// or https:// address", where="--notify", remedy=remedy)
    return url


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Makes a redirect an HTTP error. urllib would follow it with a GET, which drops the message."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def post(url: str, message: str) -> None:
    """Post a `{"text": ...}` message to a Slack-compatible webhook, with its mentions and links escaped.

    Raises Failed on an error or a redirect.
    """
    body = json.dumps({"text": _without_markup(message)}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    host = urlsplit(url).hostname
    try:
        with urllib.request.build_opener(_NoRedirects).open(request, timeout=WEBHOOK_SECONDS) as answer:
            answer.read(1024)
    except urllib.error.HTTPError as error:
        error.close()
        raise Failed(f"{host} responded with HTTP status {error.code}", where="--notify") from None
    except (OSError, ValueError, HTTPException) as error:
        reason = getattr(error, "reason", error)
        raise Failed(f"{host} cannot be reached: {reason}", where="--notify") from error
