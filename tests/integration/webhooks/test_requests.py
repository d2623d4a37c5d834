"""Single requests to real HTTP servers: addresses, TLS, and responses that never end.

Every URL and every answer of a resolver is a loopback address, so even a broken check connects to nothing
else. The policy allows 127.0.0.2, which stands for a public address; 127.0.0.1 is the private one.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path

import pytest

from fixtures.webhooks import POLICY, REFERENCE, SECRET
from local_stack import certificates
from outbox_consumers.webhooks import DeliveryPolicy
from outbox_consumers.webhooks.addresses import Resolve
from outbox_consumers.webhooks.delivery_policy import AttemptResult
from outbox_consumers.webhooks.endpoints import Endpoint
from outbox_consumers.webhooks.http_client import WebhookClient
from support.webhook_receivers import Receiver, receiving, response

ALLOWED, PRIVATE = "127.0.0.2", "127.0.0.1"
STRICT = replace(POLICY, allow_networks=[ALLOWED])


@pytest.fixture
def private(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    monkeypatch.setenv("WEBHOOK_SECRETS", SECRET)
    with receiving(PRIVATE) as receiver:
        yield receiver
    assert receiver.connections == 0


@pytest.fixture
def public(private: Receiver) -> Iterator[Receiver]:
    with receiving(ALLOWED, private.server_port) as receiver:
        yield receiver


def send(
    url: str, policy: DeliveryPolicy = STRICT, resolve: Resolve = lambda host: [PRIVATE]
) -> AttemptResult:
    with WebhookClient(policy, resolve, time.time) as client:
        return client.send(Endpoint("acme", url, REFERENCE), "e1", b"{}")


@pytest.mark.parametrize("host", [PRIVATE, "localhost", "[::1]", "[::ffff:127.0.0.1]", "0x7f000001"])
def test_webhooks_to_loopback_addresses_are_refused_by_default(private: Receiver, host: str) -> None:
    result = send(
        f"http://{host}:{private.server_port}/",
        replace(POLICY, allow_networks=DeliveryPolicy().allow_networks),
    )
    assert "neither a public address nor in allow_networks" in result.detail


def test_dns_rebinding_cannot_redirect_a_webhook_to_a_loopback_address(public: Receiver) -> None:
    """Any second lookup yields the private address, whether it asks this resolver or the system."""
    answers = chain([[ALLOWED]], repeat([PRIVATE]))
    url = f"http://localhost:{public.server_port}/"
    assert send(url, resolve=lambda host: next(answers)).delivered
    assert f"{PRIVATE} is neither" in send(url, resolve=lambda host: next(answers)).detail
    assert [request.headers["Host"] for request in public.requests] == [f"localhost:{public.server_port}"]


def test_webhook_client_connects_only_to_the_allowed_address_of_a_host(public: Receiver) -> None:
    assert send(f"http://localhost:{public.server_port}/", resolve=lambda host: [PRIVATE, ALLOWED]).delivered


@pytest.mark.parametrize("status", [301, 307])
def test_webhook_client_does_not_follow_a_redirect_to_a_private_address(
    public: Receiver, private: Receiver, status: int
) -> None:
    public.answer = lambda request: response(status, f"Location: {private.url}/")
    assert send(public.url).status == status


def test_webhook_client_ignores_the_http_proxy_environment_variable(
    public: Receiver, private: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", private.url)
    monkeypatch.setenv("no_proxy", "")
    assert send(public.url).delivered


@pytest.mark.usefixtures("private")
def test_webhook_client_checks_the_tls_certificate_against_the_host_in_the_url(tmp_path: Path) -> None:
    certificates.create_authority(tmp_path)
    certificates.issue_server(tmp_path, "unused")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    trusting = replace(POLICY, ca_file=str(tmp_path / "ca.crt"))
    with receiving(tls=tls) as receiver:
        port = receiver.server_port
        assert send(f"https://127.0.0.1:{port}/", trusting).delivered
        assert "is not trusted" in send(f"https://127.0.0.1:{port}/", POLICY).detail
        assert "mismatch" in send(f"https://localhost:{port}/", trusting).detail


def test_a_webhook_fails_with_a_connect_timeout_if_the_dns_lookup_hangs(public: Receiver) -> None:
    def resolve(host: str) -> list[str]:
        public.released.wait()
        return [ALLOWED]

    result = send(f"http://localhost:{public.server_port}/", replace(STRICT, connect_timeout=0.1), resolve)
    assert result.detail == "no connection within 0.1 s"


def test_an_endless_http_response_to_a_webhook_times_out_or_is_truncated(public: Receiver) -> None:
    def trickle() -> Iterator[bytes]:
        while not public.released.wait(0.05):
            yield b"x"

    public.answer = lambda request: chain([b"HTTP/1.1 200 OK\r\nSlow: "], trickle())
    assert send(public.url, replace(STRICT, timeout=0.3)).detail == "no response within 0.3 s"
    public.answer = lambda request: chain(response(400, body=b"x" * 2000), trickle())
    assert send(public.url).detail == "x" * 1024
    public.answer = lambda request: chain(response(400), trickle())
    assert len(send(public.url).detail) < 1024


def test_a_non_http_response_to_a_webhook_is_reported_as_an_error(public: Receiver) -> None:
    public.answer = lambda request: [b"\0\xff\r\n\r\n"]
    assert send(public.url).detail.startswith("the response is not HTTP")


def test_no_webhook_is_sent_if_its_signing_secret_is_missing(
    public: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("WEBHOOK_SECRETS")
    assert send(public.url).detail.startswith(f"cannot sign: {REFERENCE}")
    assert public.connections == 0
