"""Send signed webhook requests from a single background thread.

This is the only module that requires the `webhooks` extra.

Each destination IP address is checked when its socket is created, whether it came from DNS or directly from
the URL. The socket then connects to that same address, so DNS rebinding cannot bypass the check.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import Final, Self, TypeAlias

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from outbox_connectors.errors import OutboxError, UsageError
from outbox_consumers.durable.jobs import LeasedJob
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.webhooks.addresses import Resolve, is_allowed
from outbox_consumers.webhooks.delivery_policy import (
    TOTAL_LIMIT,
    AttemptResult,
    DeliveryPolicy,
    retry_after_seconds,
)
from outbox_consumers.webhooks.endpoints import Endpoint
from outbox_consumers.webhooks.signatures import SigningKeys, signed_headers, without_secrets

OnEnd: TypeAlias = Callable[[str, LeasedJob, AttemptResult], None]

BODY_BYTES: Final = 1024  # the maximum to read from a response body
_BAD_SIGNATURE: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
BODY_SECONDS: Final = 1.0
IDLE_SECONDS: Final = 1.5  # how long an idle connection is kept; Gunicorn closes its side after 2 s
_HEADERS: Final = {
    "Content-Type": "application/json",
    "User-Agent": "outbox-pipeline",
    "Accept-Encoding": "identity",
}


class WebhookClient:
    """An HTTP client that sends webhooks concurrently and must be used as a context manager.

    It does not use proxies, store cookies or follow redirects.
    """

    def __init__(self, policy: DeliveryPolicy, resolve: Resolve, clock: Callable[[], float]) -> None:
        self._policy = policy
        self._clock = clock
        self._resolver = _Resolver(resolve)
        self._tls = _load_tls_context(policy.ca_file)
        self._keys = SigningKeys()
        self._tasks: set[asyncio.Task[None]] = set()  # the loop holds only weak references

    def __enter__(self) -> Self:
        opened: Future[None] = Future()
        self._thread = threading.Thread(
            target=asyncio.run, args=(self._serve(opened),), name="outbox webhooks", daemon=True
        )
        self._thread.start()
        opened.result(timeout=60)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def send(self, endpoint: Endpoint, event_id: str, body: bytes) -> AttemptResult:
        """Make one delivery attempt. Always returns a result within the time-out, even on failure."""
        return asyncio.run_coroutine_threadsafe(self._attempt(endpoint, event_id, body), self._loop).result()

    def start(self, deliveries: Sequence[tuple[Endpoint, LeasedJob]], on_end: OnEnd) -> None:
        """Start an attempt for each job. The client's thread calls `on_end` with each result."""

        async def deliver(endpoint: Endpoint, job: LeasedJob) -> None:
            on_end(
                endpoint.name, job, await self._attempt(endpoint, str(job.event.id), job.event.payload or b"")
            )

        def start_all() -> None:
            for delivery in deliveries:
                task = self._loop.create_task(deliver(*delivery))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(start_all)

    async def _serve(self, opened: Future[None]) -> None:
        self._loop, self._closing = asyncio.get_running_loop(), asyncio.Event()
        connector = aiohttp.TCPConnector(
            limit=0,
            ssl=self._tls,
            resolver=self._resolver,
            socket_factory=self._open_checked_socket,
            keepalive_timeout=IDLE_SECONDS,
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            headers=_HEADERS,
            timeout=aiohttp.ClientTimeout(total=self._policy.timeout, connect=self._policy.connect_timeout),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
        )
        async with self._session:
            opened.set_result(None)
            await self._closing.wait()
        await self._resolver.close()

    def _open_checked_socket(self, target: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, (address, *_) = target
        if not is_allowed(address, self._policy.allow_networks):
            raise OSError(errno.EACCES, f"{address} is neither a public address nor in allow_networks")
        return socket.socket(family, kind, protocol)

    async def _attempt(self, endpoint: Endpoint, event_id: str, body: bytes) -> AttemptResult:
        if len(body) > self._policy.max_bytes:
            problem = f"the body has {len(body):,} bytes, but max_bytes is {self._policy.max_bytes:,}"
            return AttemptResult(None, problem, too_large=True)
        begun = time.monotonic()
        try:
            result = await self._post(endpoint, event_id, body)
        except Exception as error:  # a bad URL or response must not stop deliveries to other endpoints
            result = AttemptResult(None, _detail(self._explain(error)))
        return replace(result, seconds=time.monotonic() - begun, url=endpoint.url)

    async def _post(self, endpoint: Endpoint, event_id: str, body: bytes) -> AttemptResult:
        now = self._clock()
        current, *previous = endpoint.secrets(now)
        keys = [self._keys.get(current, now)]
        unsigned = ""
        try:
            keys += [self._keys.get(reference, now) for reference in previous]
        except OutboxError as error:  # the previous secret is often deleted once the receiver has the new one
            unsigned = f"not signed with the previous secret: {error}"
        headers = signed_headers(keys, event_id, now, body)
        async with self._session.post(
            endpoint.url, data=body, headers=headers, allow_redirects=False
        ) as response:
            start = await _read_start(response.content)  # also after a success, to reuse the connection
        result = AttemptResult(response.status)
        if result.delivered:
            return result
        if unsigned and response.status in _BAD_SIGNATURE:  # the receiver may still need it, so try again
            return AttemptResult(None, _detail(f"{result}, {unsigned}"))
        header = response.headers.get("Retry-After", "")
        wait = retry_after_seconds(header, self._clock(), self._policy.max_retry_after)
        return replace(result, detail=_detail(start.decode(errors="replace")), retry_after=wait)

    def _explain(self, error: Exception) -> str:
        match error:
            case aiohttp.ConnectionTimeoutError():
                return f"no connection within {self._policy.connect_timeout:g} s"
            case TimeoutError():
                return f"no response within {self._policy.timeout:g} s"
            case aiohttp.ClientConnectorCertificateError():
                return f"the certificate of {error.host} is not trusted: {error.certificate_error}"
            case aiohttp.ClientConnectorError():
                reason = error.strerror or describe(error.os_error)
                return f"cannot connect to {error.host}:{error.port}: {reason}"
            case aiohttp.ClientResponseError():
                return f"the response is not HTTP: {error.message}"
            case OutboxError():
                return f"cannot sign: {error}"
        return describe(error)


def _detail(text: str) -> str:
    return without_secrets(text[:BODY_BYTES])


async def _read_start(body: aiohttp.StreamReader) -> bytes:
    start = b""
    if not body.at_eof():
        with suppress(TimeoutError, aiohttp.ClientError):
            async with asyncio.timeout(BODY_SECONDS):
                while chunk := await body.read(BODY_BYTES - len(start)):
                    start += chunk
    return start


def _load_tls_context(ca_file: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if ca_file is not None:
        try:
            context.load_verify_locations(ca_file)
        except OSError as error:
            raise UsageError(
                f"ca_file={ca_file!r}: {error.strerror}", remedy="pass the path of a PEM file"
            ) from None
    return context


class _Resolver(AbstractResolver):
    """Resolves host names on as many threads as needed, so a slow lookup does not delay other endpoints."""

    def __init__(self, resolve: Resolve) -> None:
        self._resolve = resolve
        self._threads = ThreadPoolExecutor(TOTAL_LIMIT, "outbox resolver")

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await asyncio.wrap_future(self._threads.submit(self._resolve, host))
        ]

    async def close(self) -> None:
        self._threads.shutdown(wait=False)
