"""The reference of the metrics, from their catalogue."""

from __future__ import annotations

from outbox_connectors.shared.service.metrics import MetricKind, catalogue

_TITLES = {
    "watch": "The watch",
    "consumer": "A consumer",
    "job_worker": "A worker of a durable inbox",
    "webhook_worker": "A worker for webhooks",
    "relay": "The relay",
}


def sections() -> str:
    """Return a section with a table for each kind of process."""
    return "\n".join(f"## {title}\n\n{_table(process)}\n" for process, title in _TITLES.items())


def _table(process: str) -> str:
    rows = [_row(name, kind) for name, kind in catalogue().items() if process in (kind.process, kind.also)]
    return "\n".join(["| metric | type | further labels | meaning |", "|---|---|---|---|", *sorted(rows)])


def _row(name: str, kind: MetricKind) -> str:
    suffix = "_total" if kind.type == "counter" else ""
    return f"| `{name}{suffix}` | {kind.type} | {', '.join(kind.labels)} | {kind.help} |"
