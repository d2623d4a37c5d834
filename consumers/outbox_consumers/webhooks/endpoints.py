"""Manage webhook endpoints, and read their backlog and delivery log."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import psycopg

from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.errors import UsageError
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.webhooks import webhook_tables
from outbox_consumers.webhooks.addresses import check_url
from outbox_consumers.webhooks.delivery_policy import EndpointHealth
from outbox_consumers.webhooks.signatures import check_reference

ALL_EVENTS: Final = "*"
COPIED: Final = "copied"
LONGEST_OVERLAP: Final = timedelta(days=365)
_REMOVING: Final = "its removal has begun"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A webhook endpoint, with its URL and signing secrets.

    The secret fields hold references such as `${env:NAME}`, not the secrets themselves.
    """

    name: str
    url: str
    secret: str
    previous_secret: str | None = None
    previous_until: datetime | None = None

    def secrets(self, now: float) -> tuple[str, ...]:
        """Return references to the signing secrets that are valid at `now` (epoch seconds).

        The current secret comes first. During a secret rotation, the previous secret follows.
        """
        if self.previous_secret and self.previous_until and now < self.previous_until.timestamp():
            return self.secret, self.previous_secret
        return (self.secret,)


class Endpoints:
    """Manages an inbox's webhook endpoints within the caller's transaction, which it never commits.

    Workers see a change within a second of its commit. Methods raise UsageError for an unknown endpoint or an
    invalid value, and InboxUnusable if the webhook tables do not exist.
    """

    def __init__(self, conn: psycopg.Connection[Any], table: str = DEFAULT_TABLE) -> None:
        self._conn = conn
        self._table = table
        self._execute = partial(webhook_tables.execute, conn, table)

    def add(
        self,
        name: str,
        url: str,
        *,
        events: Sequence[str],
        secret: str,
        allow_http: bool = False,
        replace: bool = False,
    ) -> None:
        """Add an endpoint that receives future events. Idempotent.

        :param name: Identifies the endpoint.
        :param url: Must contain no credentials.
        :param events: Event types, or `["*"]` for all.
        :param secret: A reference, `${env:NAME}` or `${file:/path}`, which the workers resolve.
        :param allow_http: Accept an unencrypted URL.
        :param replace: Update an existing endpoint's URL and event types, keeping its pending deliveries.
            This reactivates a `gone` endpoint, and a suspended one if its URL changes.
        """
        if not _NAME.fullmatch(name):
            raise UsageError(
                "the name of the endpoint is invalid",
                remedy="use up to 100 letters, digits, '.', '_' and '-'",
            )
        _check_events(events)
        check_url(url, allow_http=allow_http)
        check_reference(secret)
        values = {"name": name, "url": url, "events": sorted(set(events)), "secret": secret}
        with self._atomic():
            if replace and self._execute("webhook_forget_failures", **values).rowcount:
                self._execute("webhook_retry_now", name=name)
            added = self._execute("webhook_add_endpoint", **values, replace=replace).rowcount
        if not added and replace:
            raise UsageError(
                f"endpoint {name} has the secret {self.get(name).secret}, which --replace does not change",
                remedy=f"pass the current secret, then change it with {outboxctl('webhooks rotate')}",
            )
        if not added:
            raise UsageError(
                f"endpoint {name} exists with different settings",
                remedy=f"use --replace to change its URL and events, or {outboxctl('webhooks rotate')} to "
                "change its secret",
            )

    def _atomic(self) -> AbstractContextManager[object]:
        return self._conn.transaction() if self._conn.autocommit else nullcontext()

    def find(self, names: Collection[str]) -> dict[str, Endpoint]:
        """Return the endpoints with the given names, keyed by name, omitting any that do not exist."""
        rows = self._execute("webhook_read_endpoints", names=list(names))
        return {row["name"]: Endpoint(**row) for row in rows}

    def get(self, name: str) -> Endpoint:
        """Return the endpoint with this name, or raise UsageError if it does not exist."""
        endpoint = self.find([name]).get(name)
        if endpoint is None:
            raise UsageError(f"there is no endpoint {name}", remedy=f"see {outboxctl('webhooks list')}")
        return endpoint

    def status(self) -> list[dict[str, Any]]:
        """List all endpoints with their state and backlog.

        The state is "copied" if the endpoint was added in another database, of which this one is a copy. The
        query scans all undelivered webhooks, so its cost grows with the backlog.
        """
        copied = webhook_tables.find_copied(self._conn, self._table)
        rows = self._execute("webhook_read_status")
        return [row | {"state": COPIED} if row["name"] in copied else row for row in rows]

    def pause(self, name: str) -> None:
        """Stop sending new requests to an endpoint. Its events are queued until `resume` is called."""
        self.get(name)
        self._execute("webhook_pause", name=name)

    def resume(self, name: str) -> None:
        """Reactivate an endpoint, regardless of its state, and retry its failed deliveries immediately."""
        self.get(name)
        self._execute("webhook_set_health", **asdict(EndpointHealth(name)))
        self._execute("webhook_retry_now", name=name)

    def rotate(self, name: str, secret: str, overlap: timedelta = timedelta(days=1)) -> None:
        """Switch an endpoint to a new signing secret.

        :param overlap: How long the replaced secret also signs requests. Any older secret is dropped.

        See `add` for `name` and `secret`.
        """
        check_reference(secret)
        if overlap > LONGEST_OVERLAP:
            raise UsageError("the overlap is too long", remedy=f"use at most {LONGEST_OVERLAP.days} days")
        self.get(name)
        self._execute("webhook_rotate", name=name, secret=secret, overlap=overlap)

    def remove(self, name: str) -> None:
        """Delete an endpoint with its waiting deliveries and dead letters. Its log stays until pruned.

        On an autocommit connection, this never blocks `publish`, because the endpoint is first marked as gone
        and publishers skip it. Inside a transaction, publishers are blocked from the last step of the removal
        until the commit.
        """
        self.get(name)
        self._execute("webhook_set_health", **asdict(EndpointHealth(name, "gone", last_error=_REMOVING)))
        self._remove_jobs(name)  # the backlog, before the endpoint's row is locked
        with self._conn.transaction():
            self._execute("webhook_remove_endpoint", name=name)
            self._remove_jobs(name)

    def _remove_jobs(self, name: str) -> None:
        # Retry after a deadlock: a worker that records attempts locks these jobs in another order.
        while True:
            with suppress(psycopg.errors.DeadlockDetected), self._conn.transaction():
                self._execute("webhook_remove_jobs", name=name)
                return

    def attempts(
        self,
        name: str,
        *,
        event_id: UUID | None = None,
        failed: bool = False,
        before: int | None = None,
        limit: int = 100,
    ) -> list[dict[str, Any]]:
        """Return logged delivery attempts, newest first.

        :param name: The endpoint.
        :param event_id: Selects one event.
        :param failed: Leaves out successful attempts.
        :param before: The last `position` of the previous page.
        :param limit: The page size.
        """
        wanted = {"event_id": event_id, "failed": failed, "before": before, "limit": limit}
        rows = self._execute("webhook_read_attempts", name=name, **wanted).fetchall()
        if not rows:
            self.get(name)
        return rows

    def retry(self, name: str, ids: Sequence[UUID] = ()) -> int:
        """Retry events for an endpoint and return how many were retried.

        The events keep their ids. They may arrive out of order, after newer events with the same key.

        :param name: The endpoint.
        :param ids: Dead letters or delivered events. By default, all dead letters.
        """
        self.get(name)
        rows = self._execute("webhook_find_ended", name=name, ids=list(ids)).fetchall()
        if unknown := set(ids) - {row["event_id"] for row in rows}:
            raise UsageError(
                f"event {min(unknown)} is still waiting, is no longer kept, or was never queued for {name}",
                remedy=f"see {outboxctl('webhooks deliveries {}', name)}",
            )
        return self._execute("webhook_retry_ended", positions=[row["position"] for row in rows]).rowcount


def _check_events(events: Sequence[str]) -> None:
    if isinstance(events, str) or not events:
        raise UsageError("events must be a list of event types", remedy='use ["OrderPlaced"] or ["*"]')
    for kind in events:
        if not kind or not kind.isprintable() or (kind != ALL_EVENTS and ("*" in kind or "," in kind)):
            raise UsageError(
                f"{kind!r} is not an event type", remedy="list each type separately, or use * for all types"
            )
