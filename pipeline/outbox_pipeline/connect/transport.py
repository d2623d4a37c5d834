"""Send HTTP requests to a Kafka Connect worker, with authentication, time-outs and retries."""

from __future__ import annotations

import io
import itertools
import json
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http.client import HTTPResponse
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

import requests
from requests.adapters import HTTPAdapter
from requests.auth import AuthBase, HTTPBasicAuth

from outbox_connectors.connector.harmless_values import shown_message
from outbox_connectors.definition import Connect, ConnectAuth, ManagedBy
from outbox_connectors.errors import AccessDenied, DefinitionError, Failed, LoginFailed, Refused, Unreachable
from outbox_connectors.shared.local_host import is_local
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.service.deadline_reader import DeadlineReader
from outbox_connectors.shared.text.masking import without_passwords
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.answers import note_answer

FIRST_DELAY_SECONDS = 0.1
LONGEST_DELAY_SECONDS = 5.0

_FORWARD = "IO Error trying to forward REST request"
_REBALANCE = "a rebalance is expected"  # comes with 500 right after a worker's start (measured on 4.3.1)
_TIMED_OUT = "Request timed out"
_NO_SUCH_PATH = "HTTP 404 Not Found"  # Jersey's own text; Connect's 404 answers contain the connector's name
MAX_ANSWER_BYTES: Final = 8_000_000
# A parsed array or object takes about 100 bytes of memory, even if its JSON text is only two bytes long.
_MAX_CONTAINERS: Final = 500_000
CONNECT_OUTAGE: Final = "Kafka Connect"  # the key of an outage among the errors of several pipelines


class _TimedResponse(HTTPResponse):
    def __init__(self, sock: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(sock, *arguments, **options)
        self.fp.close()
        seconds = sock.gettimeout() or time_limits.CONNECT_ANSWER
        self.fp = io.BufferedReader(DeadlineReader(sock, seconds, 2 * MAX_ANSWER_BYTES))


class _TimedAdapter(HTTPAdapter):
    def cert_verify(self, conn: Any, *arguments: Any, **options: Any) -> None:
        """Install our response class on the pool `conn`. `requests` calls this before each request."""
        super().cert_verify(conn, *arguments, **options)  # type: ignore[no-untyped-call]
        usual = conn.ConnectionCls  # depends on the scheme and the proxy
        if usual.response_class is not _TimedResponse:
            conn.ConnectionCls = type(usual.__name__, (usual,), {"response_class": _TimedResponse})


class TimedSession(requests.Session):
    """A session that applies its read timeout to the whole response and does not follow redirects.

    The `requests` library limits only the time between two reads.
    """

    def __init__(self) -> None:
        super().__init__()
        for scheme in ("http://", "https://"):
            self.mount(scheme, _TimedAdapter())

    def get_redirect_target(self, resp: requests.Response) -> None:
        """Return None, so that requests never processes a redirect.

        With only allow_redirects=False, requests would still parse the target and read the body.
        """


def read_limited_content(response: requests.Response) -> bytes | None:
    """Read and close a streamed response. Return its body, or None if it is too large to parse safely."""
    content = bytearray()
    with response:
        for part in response.iter_content(65_536):
            content += part
            if len(content) > MAX_ANSWER_BYTES:
                return None
    return None if content.count(b"[") + content.count(b"{") > _MAX_CONTAINERS else bytes(content)


class ConnectIsDown(Unreachable):
    """Kafka Connect did not respond, so the connector's server and slot are unknown."""

    def __init__(self, cause: Unreachable) -> None:
        slots_hint = "To inspect a slot in the meantime, set PGHOST etc. and use --slot NAME"
        remedy = f"{cause.remedy}. {slots_hint}" if cause.remedy else slots_hint
        super().__init__(cause.problem, where=cause.where, remedy=remedy)
        self.cause = cause


class RequestFailed(Failed):
    """Kafka Connect answered with an error. `answer` has its status and its own message."""

    def __init__(self, answer: HttpAnswer, where: str) -> None:
        super().__init__(answer.message, where=where)
        self.answer = answer


class NotKafkaConnect(Unreachable):
    """The response did not come from Kafka Connect: connect.url points to the wrong service or path."""


class NoSuchPath(NotKafkaConnect):
    """The web server returned 404 for the path. Either connect.url is wrong, or the worker is too old."""


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """The status code and parsed JSON body of a response. `body` is None if the response has no body."""

    status: int
    body: Any

    @property
    def lines(self) -> list[str]:
        text = self.body.get("message") if isinstance(self.body, Mapping) else None
        masked = without_passwords(str(text or f"HTTP {self.status}"))
        return [line.strip() for line in masked.splitlines() if line.strip()]

    @property
    def message(self) -> str:
        """Connect's error text in one line."""
        return " ".join(self.lines)

    def without_values_of(self, config: Mapping[str, str]) -> HttpAnswer:
        """Return the response with the potentially secret values of `config` masked in its error message."""
        if not isinstance(self.body, Mapping) or not self.body.get("message"):
            return self
        return HttpAnswer(
            self.status, {**self.body, "message": shown_message(str(self.body["message"]), config)}
        )


class ReadOnlyConnect(Refused):
    """Raised when Kafka Connect rejects a change to a connector that a Kubernetes operator manages."""


class NotOffered(Refused):
    """The service that runs the connector has no endpoint for this request."""


class NoConnectApi(NotOffered):
    """Raised on any request if `connect.managed_by` is `external`, which means that there is no REST API."""

    def __init__(self) -> None:
        super().__init__(
            "this command needs Kafka Connect's REST API, and connect.managed_by is external",
            remedy="see docs/how-to/deploy/managed-connect.md for what works without it",
        )


class _Bearer(AuthBase):
    """Bearer token authentication."""

    def __init__(self, token: str) -> None:
        self._token = token

    def __call__(self, r: requests.PreparedRequest) -> requests.PreparedRequest:
        r.headers["Authorization"] = f"Bearer {self._token}"
        return r


class Transport:
    """An HTTP session with the REST API of one Kafka Connect cluster. Not thread-safe."""

    def __init__(
        self,
        connect: Connect,
        *,
        timeout: float,
        patience: float,
        sleep: Callable[[float], None],
        clock: Callable[[], float],
    ) -> None:
        split = _address(connect.url)
        self.url = _without_credentials(split)
        self.where = f"Kafka Connect at {self.url}"
        self._clock, self._sleep = clock, sleep
        self._timeout, self._patience = timeout, patience
        self._by_operator = connect.managed_by is ManagedBy.OPERATOR
        self._has_api = connect.has_api

        self._session = TimedSession()
        self._session.auth = _authentication(connect.auth)
        verify = _file("ca_file", connect.auth.ca_file) or True

        # Read the proxy and TLS settings from the environment once. Otherwise requests reads them for every
        # request, which takes a fifth of its CPU time.
        settings = self._session.merge_environment_settings(self.url, {}, None, verify, None)
        self._session.proxies, self._verify = dict(settings["proxies"]), settings["verify"] or True
        if is_local(split.hostname or ""):  # a proxy would look for the worker on its own machine
            self._session.proxies = {}
        self._session.trust_env = False  # also keeps requests from sending credentials that are in ~/.netrc

        certificate = _file("cert_file", connect.auth.cert_file)
        if certificate:
            key = _file("key_file", connect.auth.key_file)
            self._session.cert = (certificate, key) if key else certificate

    def close(self) -> None:
        self._session.close()

    def pace_attempts(self, seconds: float, longest_pause: float = LONGEST_DELAY_SECONDS) -> Iterator[None]:
        """Yield once per attempt for up to `seconds`. The pauses start at 0.1 s and double each time.

        There is always at least one attempt. The loop ends without an error when the time is up.
        """
        pauses = (backoff.delay(n, FIRST_DELAY_SECONDS, longest_pause) for n in itertools.count(1))
        return backoff.pace_attempts(seconds, pauses, clock=self._clock, sleep=self._sleep)

    def send(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        params: Mapping[str, str] | None = None,
        timeout: float | None = None,
        config: Mapping[str, str] | None = None,
    ) -> HttpAnswer:
        """Send a request and return the response if its status is 2xx, 400 or 404.

        Retries with backoff while the workers are rebalancing (409), starting (503) or unable to reach their
        leader (500). The constructor's `patience` is the time limit for these retries, in seconds.
        If `body` contains a connector's configuration, pass it as `config` to mask its secrets in errors.

        Raises Unreachable if there is no response or the retries run out, and NotKafkaConnect if another
        service responds. Raises LoginFailed, AccessDenied or ReadOnlyConnect if Connect denies access,
        NoConnectApi for an external connector, and Failed for most other errors.
        """
        if not self._has_api:
            raise NoConnectApi
        for _ in self.pace_attempts(self._patience):
            answer = self._send_once(method, path, body, params, timeout or self._timeout)
            if not _is_temporary(answer):
                return self._raise_for_status(answer.without_values_of(config) if config else answer)
        raise self._unreachable(_temporary_problem(answer), _remedy_of(answer))

    def _send_once(
        self, method: str, path: str, body: object, params: Mapping[str, str] | None, timeout: float
    ) -> HttpAnswer:
        """Send a request without retrying. Raises Unreachable if there is no response."""
        try:
            response = self._session.request(
                method,
                self.url + path,
                json=body,
                params=params,
                timeout=(min(time_limits.CONNECT_TCP, timeout), timeout),
                allow_redirects=False,
                stream=True,
                verify=self._verify,
                headers={"Accept": "application/json"},
            )
            content = read_limited_content(response)
        except requests.exceptions.SSLError as error:
            raise self._unreachable(
                f"TLS failed: {_reason(error)}",
                _tls_remedy(_reason(error)),
            ) from error
        except requests.exceptions.ReadTimeout as error:
            problem = f"no answer to {method} {path} within {timeout:g} s"
            raise self._unreachable(
                problem, "check the worker's log: a worker stops responding if it cannot reach Kafka"
            ) from error
        except requests.exceptions.RequestException as error:
            problem = f"does not answer: {_reason(error)}"
            raise self._unreachable(problem, "check the address and that the worker is running") from error

        note_answer()
        return self._read(method, path, response, content)

    def _read(self, method: str, path: str, response: requests.Response, content: bytes | None) -> HttpAnswer:
        """Parse a response. Raises an error for denied access, a redirect, or a non-Connect body."""
        if self._by_operator and method != "GET" and response.status_code in (401, 403, 405):
            raise ReadOnlyConnect(
                f"is read-only ({response.status_code}), and a Kubernetes operator manages the connector",
                where=self.where,
                remedy="make this change through its KafkaConnector resource",
            )
        if response.status_code in (401, 403):
            rejection = LoginFailed if response.status_code == 401 else AccessDenied
            problem = f"denies access ({response.status_code})"
            remedy = "check connect.auth, or the user and password in $OUTBOX_CONNECT_URL"
            if self._session.auth is None:
                remedy += ": neither has credentials for this scheme, host and port"
            raise rejection(problem, where=self.where, remedy=remedy)
        if 300 <= response.status_code < 400:
            raise self._unreachable("redirects to another address", "use the target of the redirect instead")

        if content is None:
            raise NotKafkaConnect(
                f"the response to {method} {path or '/'} exceeds outboxctl's size limit "
                f"({MAX_ANSWER_BYTES:,} bytes, {_MAX_CONTAINERS:,} objects and arrays)",
                where=self.where,
                remedy="check that this is Kafka Connect's address; if it is, select a single connector",
            )
        if not content:
            return HttpAnswer(response.status_code, None)

        try:
            body = json.loads(content)
        except (ValueError, RecursionError) as error:
            kind = response.headers.get("Content-Type", "no type").partition(";")[0]
            raise self._foreign(method, path, response, f"{kind}, not with JSON") from error
        if not isinstance(body, dict | list):
            raise self._foreign(
                method, path, response, "JSON that is not an object or a list, which Connect never sends"
            )
        return HttpAnswer(response.status_code, body)

    def _foreign(self, method: str, path: str, response: requests.Response, what: str) -> NotKafkaConnect:
        problem = f"answers {method} {path or '/'} with {response.status_code} and {what}"
        return NotKafkaConnect(
            problem,
            where=self.where,
            remedy="another service listens there: check the address and its path prefix",
        )

    def _raise_for_status(self, answer: HttpAnswer) -> HttpAnswer:
        if answer.status == 404 and answer.message == _NO_SUCH_PATH:
            problem = "there is no Kafka Connect under this path"
            raise NoSuchPath(problem, where=self.where, remedy="check the path in the address")
        if answer.status < 300 or answer.status in (400, 404):
            return answer
        if answer.status == 500 and answer.message.startswith(_TIMED_OUT):
            raise self._unreachable(answer.message, "check the worker's log")
        raise RequestFailed(answer, where=self.where)

    def _unreachable(self, problem: str, remedy: str) -> Unreachable:
        return Unreachable(problem, where=self.where, remedy=remedy)


def _address(url: str) -> SplitResult:
    """Parse an HTTP(S) URL, raising DefinitionError if it is invalid.

    The error message omits the URL, which may contain a password.
    """
    try:
        split = urlsplit(url)
        usable = split.scheme in ("http", "https") and bool(split.hostname) and split.port != 0
    except ValueError:  # an invalid port or IPv6 address
        usable = False
    if not usable:
        raise DefinitionError("connect.url is not an http:// or https:// address")
    return split


def _without_credentials(split: SplitResult) -> str:
    hostname = split.hostname or ""
    host = f"[{hostname}]" if ":" in hostname else hostname
    port = f":{split.port}" if split.port else ""
    return f"{split.scheme}://{host}{port}{split.path.rstrip('/')}"


def _is_temporary(answer: HttpAnswer) -> bool:
    if answer.status == 409:
        return "already exists" not in answer.message
    if answer.status == 500:
        return answer.message.startswith(_FORWARD) or _REBALANCE in answer.message
    return answer.status == 503 or _from_starting_server(answer)


def _from_starting_server(answer: HttpAnswer) -> bool:
    """Return whether the response is a 404 from a worker that is still starting.

    The worker's web server (Jetty) accepts requests before Connect is ready. Jetty's errors contain `url` and
    `status`, whereas Connect's contain `error_code` (measured on Kafka 4.3.1).
    """
    return answer.status == 404 and isinstance(answer.body, Mapping) and "error_code" not in answer.body


def _temporary_problem(answer: HttpAnswer) -> str:
    if answer.message.startswith(_FORWARD):
        return "the worker cannot reach the leader of its cluster"
    return f"still {'rebalancing' if answer.status in (409, 500) else 'not ready'}: {answer.message}"


def _remedy_of(answer: HttpAnswer) -> str:
    if answer.message.startswith(_FORWARD):
        return "check that the workers can reach each other at their rest.advertised.host.name and port"
    return "try again when the workers have finished rebalancing or starting"


def _tls_remedy(reason: str) -> str:
    if "expired" in reason:
        return "renew the certificate that has expired: the worker's, or one configured in connect.auth"
    if "mismatch" in reason:
        return "use a host name that is in the worker's certificate"
    return (
        "check connect.auth.ca_file, and connect.auth.cert_file if the server requires a client certificate"
    )


def _authentication(auth: ConnectAuth) -> AuthBase | None:
    if auth.bearer:
        return _Bearer(auth.bearer.value)
    if auth.user:
        return HTTPBasicAuth(auth.user.encode(), auth.password.value.encode())
    return None


def _file(name: str, path: str) -> str:
    if path and not os.path.exists(path):
        raise DefinitionError(f"connect.auth.{name}: no such file: {path}")
    return path


def _reason(error: BaseException) -> str:
    for inner in _layers(error):
        if isinstance(inner, OSError) and inner.strerror:
            return str(inner.strerror).partition(" (_ssl.c")[0]
    text = str(error)
    if "timed out" in text:
        return "connection timed out"
    if "Connection aborted" in text:
        return "connection closed without an answer"
    return "name or service not known" if "resolve" in text else type(error).__name__


def _layers(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and, recursively, the exceptions that it wraps. Duplicates are skipped."""
    pending, seen = [error], set[int]()
    while pending:
        inner = pending.pop()
        if id(inner) in seen:
            continue
        seen.add(id(inner))
        yield inner
        around = (inner.__cause__, inner.__context__, getattr(inner, "reason", None), *inner.args)
        pending.extend(layer for layer in reversed(around) if isinstance(layer, BaseException))
