"""Rules about webhook endpoints. All findings are warnings, since undelivered events stay in the database."""

from __future__ import annotations

from collections.abc import Sequence

from outbox_connectors.findings import NextStep, Severity
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import count, duration
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import Diagnosis, Setup, VerdictKind
from outbox_pipeline.watch.sources.sample import EndpointSample, WebhooksSample

_STOPPED = {
    "suspended": "is suspended after repeated failures",
    "gone": "is gone (HTTP 410), so no events are queued for it",
}
_ERROR_BYTES = 200


@VerdictKind(
    "webhook_failing",
    "webhooks",
    "A webhook endpoint is failing",
    Severity.WARNING,
    precedence=980,
    setups=Setup.OUTBOX | Setup.RELAY,
    alerts=("OutboxWebhookBehind",),
)
def webhook_failing(facts: Facts) -> Diagnosis | None:
    sample = facts.sample.webhooks
    if not isinstance(sample, WebhooksSample):
        return None
    if found := [one for one in sample.endpoints if one.state in _STOPPED]:
        problem = f"{_STOPPED[found[0].state]}; {_waiting(found[0])}"
        step = NextStep("once its receiver works again, resume it", (_command(sample, "resume", found[0]),))
    elif found := [one for one in sample.endpoints if one.dead]:
        problem = f"has {count(found[0].dead, 'dead letter')}"
        step = NextStep(
            "once the cause is fixed, deliver them again", (_command(sample, "redeliver", found[0]),)
        )
    else:
        return None
    return _finding(found, problem, step)


@VerdictKind(
    "webhook_lagging",
    "webhooks",
    "A webhook endpoint is falling behind",
    Severity.WARNING,
    precedence=1000,
    setups=Setup.OUTBOX | Setup.RELAY,
    alerts=("OutboxWebhookBehind",),
)
def webhook_lagging(facts: Facts) -> Diagnosis | None:
    sample = facts.sample.webhooks
    if not isinstance(sample, WebhooksSample):
        return None
    late = (one for one in sample.endpoints if one.oldest_waiting_seconds > facts.thresholds.webhook_wait)
    found = [one for one in late if one.state not in _STOPPED]
    if not found:
        return None
    found.sort(key=lambda one: (one.state == "paused", -one.oldest_waiting_seconds))
    worst = found[0]
    if worst.state == "paused":
        problem = "is paused"
        step = NextStep("unless it should stay paused, resume it", (_command(sample, "resume", worst),))
    else:
        problem = "lags"
        step = NextStep(
            "check that the workers run, and see their attempts", (_command(sample, "deliveries", worst),)
        )
    return _finding(found, f"{problem}: {_waiting(worst)}", step)


def _finding(found: Sequence[EndpointSample], problem: str, step: NextStep) -> Diagnosis:
    first, *others = found
    cause = f"webhook endpoint {first.name} {problem}"
    if first.last_error:
        cause += f"; last error: {excerpt(first.last_error, _ERROR_BYTES)}"
    if others:
        cause += f" (and {count(len(others), 'more endpoint')})"
    return Diagnosis(cause, step, evidence={"endpoints": [one.name for one in found]})


def _waiting(endpoint: EndpointSample) -> str:
    age = f", the oldest for {duration(endpoint.oldest_waiting_seconds)}" if endpoint.waiting else ""
    return f"{count(endpoint.waiting, 'delivery', 'deliveries')} waiting{age}"


def _command(sample: WebhooksSample, verb: str, endpoint: EndpointSample) -> str:
    return shell.command(
        "outboxctl webhooks {} {} --table {} --dsn {}",
        verb.split(),
        endpoint.name,
        sample.inbox,
        sample.conninfo,
    )
