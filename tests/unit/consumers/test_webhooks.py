"""The decisions of webhooks as pure functions. No test here resolves a name or opens a socket."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from fixtures.webhooks import OTHER_SECRET, POLICY, SECRET
from outbox_consumers import Event, Reject
from outbox_consumers.errors import UsageError
from outbox_consumers.webhooks import DeliveryPolicy, InvalidSignature, verify
from outbox_consumers.webhooks.addresses import check_url, is_allowed
from outbox_consumers.webhooks.delivery_policy import (
    AttemptResult,
    EndpointHealth,
    RequestLimits,
    outcome_of,
    retry_after_seconds,
)
from outbox_consumers.webhooks.dispatch import body_of
from outbox_consumers.webhooks.signatures import signed_headers, signing_key

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SIGNED = signed_headers([signing_key(SECRET)], "e1", 1000, b"{}")
NOT_PUBLIC = """
    0.0.0.0 0.1.2.3 10.0.0.1 100.100.100.200 127.0.0.1 127.9.9.9 168.63.129.16 169.254.169.254 172.31.0.1
    192.0.0.192 192.168.1.1 198.18.0.1 224.0.0.1 240.0.0.1 255.255.255.255 :: ::1 ::127.0.0.1 ::ffff:10.0.0.1
    ::ffff:0:a00:1 64:ff9b::a9fe:a9fe 64:ff9b:1::1 2001::1 2002:7f00:1:: fd00:ec2::254 fe80::1%eth0 fec0::1
    ff0e::1 127.1 2130706433 0177.0.0.1 localhost
"""


def test_webhooks_may_reach_only_public_ip_addresses_by_default() -> None:
    assert [address for address in NOT_PUBLIC.split() if is_allowed(address)] == []
    assert all(
        map(is_allowed, ["8.8.8.8", "172.32.0.1", "2606:4700::1", "::ffff:8.8.8.8", "64:ff9b::808:808"])
    )


def test_webhooks_may_reach_only_the_private_networks_that_are_allowed() -> None:
    allowed = [address for address in NOT_PUBLIC.split() if is_allowed(address, ["10.0.0.0/8"])]
    assert allowed == ["10.0.0.1", "::ffff:10.0.0.1"]


@pytest.mark.parametrize(
    "url",
    [
        "http://a/",
        "file:///a",
        "https://",
        "https://a:x/",
        "https://[",
        "https://a\\b/",
        "https://a/\n",
        "https://u:hidden@a/",
        "https://a/?api_key=hidden",
        "https://a/?a=1&key=hidden",
        "https://a/?X-Amz-Signature=hidden",
        "https://a/?accessT%6Fken=hidden",
    ],
)
def test_unsafe_or_malformed_webhook_urls_are_rejected_without_showing_secrets(url: str) -> None:
    with pytest.raises(UsageError) as raised:
        check_url(url, allow_http=False)
    assert "hidden" not in str(raised.value)


def test_webhook_verification_passes_if_one_of_several_secrets_matches() -> None:
    headers = {name.title(): value for name, value in SIGNED.items()}
    assert verify(headers, b"{}", [OTHER_SECRET, SECRET], clock=lambda: 1300) == "e1"


@pytest.mark.parametrize("name", SIGNED)
@pytest.mark.parametrize("value", ["", "1001", "v1,", "\udcff", "nan", "9" * 400], ids=range(6))
def test_webhook_verification_fails_if_a_signed_header_is_changed(name: str, value: str) -> None:
    with pytest.raises(InvalidSignature):
        verify(SIGNED | {name: value}, b"{}", SECRET, clock=lambda: 1000)


@pytest.mark.parametrize(
    ("body", "secrets", "now"),
    [
        (b"{ }", [SECRET], 1000),
        (b"{}", [OTHER_SECRET], 1000),
        (b"{}", [], 1000),
        (b"{}", [SECRET], 1301),
        (b"{}", [SECRET], 699),
    ],
)
def test_webhook_verification_fails_if_the_body_or_secret_or_timestamp_is_wrong(
    body: bytes, secrets: list[str], now: int
) -> None:
    with pytest.raises(InvalidSignature):
        verify(SIGNED, body, secrets, clock=lambda: now)


@pytest.mark.parametrize("secret", ["", "whsec_", "whsec_YWFh", SECRET[6:], SECRET + "é"])
def test_a_weak_or_malformed_webhook_secret_is_rejected_without_being_shown(secret: str) -> None:
    with pytest.raises(UsageError) as raised:
        verify(SIGNED, b"{}", secret)
    assert "YWFh" not in str(raised.value)


@pytest.mark.parametrize(
    ("outcome", "statuses"),
    [
        ("delivered", [200, 204, 299]),
        ("retry", [None, 301, 408, 429, 500, 503]),
        ("dead", [400, 401, 404, 422]),
        ("gone", [410]),
    ],
)
def test_http_status_determines_the_webhook_delivery_outcome(
    outcome: str, statuses: list[int | None]
) -> None:
    assert {outcome_of(AttemptResult(status), 1, DeliveryPolicy()) for status in statuses} == {outcome}


def test_webhooks_are_retried_for_about_a_day_by_default() -> None:
    policy = DeliveryPolicy()
    retried = [n for n in range(1, 100) if outcome_of(AttemptResult(500), n, policy) == "retry"]
    assert 23 < sum(policy.retry.delay(n, 0.5) for n in retried) / 3600 < 25
    assert policy.retry.delay(1, 0) < policy.retry.delay(1, 0.9)


def test_retry_after_header_of_a_webhook_response_is_limited_to_the_maximum_delay() -> None:
    expected = {
        "90": 90,
        "9" * 5000: 3600,
        "-1": 0,
        "nan": 0,
        "": 0,
        "Thu, 01 Jan 2026 00:02:00 GMT": 120,
        "Thu, 01 Jan 1970 00:00:00 GMT": 0,
    }
    assert {text: retry_after_seconds(text, NOW.timestamp(), 3600) for text in expected} == expected


def test_a_webhook_endpoint_is_suspended_only_after_many_failures_over_a_long_time() -> None:
    failure, tomorrow = AttemptResult(500), NOW + timedelta(days=1)
    once = EndpointHealth("a").after(failure, NOW, POLICY)
    often = replace(once, failures=9)
    assert once.after(failure, tomorrow, POLICY).state == often.after(failure, NOW, POLICY).state == "active"
    assert often.after(failure, NOW, POLICY).not_before == NOW + timedelta(seconds=1)
    assert often.after(failure, tomorrow, POLICY).state == "suspended"
    assert often.after(AttemptResult(200), NOW, POLICY).after(failure, tomorrow, POLICY).state == "active"


def test_webhook_concurrency_per_endpoint_grows_with_successes_and_shrinks_with_failures() -> None:
    limits, seen = RequestLimits(4), []
    for delivered in [True] * 4 + [False] * 3:
        limits.begin("a")
        limits.end("a", delivered)
        seen.append(limits.free()["a"])
    assert seen == [2, 3, 4, 4, 2, 1, 1]


def test_fifty_hanging_endpoints_do_not_use_up_all_webhook_concurrency() -> None:
    limits = RequestLimits(64)
    for name in [str(number) for number in range(50)] * 64:
        limits.begin(name)
        limits.end(name, delivered=True)
    for _ in range(20):
        for name in list(Counter(limits.free()).elements())[: limits.free_in_all()]:
            limits.begin(name)
    assert not any(limits.free().values())
    assert limits.free_in_all() > 0


def test_webhook_body_keeps_the_full_precision_of_numbers_in_the_payload() -> None:
    assert body_of(Event("Paid", b'{"sum": 0.10000000000000000001}', key="7", occurred_at=NOW)) == (
        b'{"type": "Paid", "timestamp": "2026-01-01T00:00:00.000000Z", "key": "7", "version": 1, '
        b'"data": {"sum": 0.10000000000000000001}}'
    )


@pytest.mark.parametrize("payload", [b"", b"\xff", b"NaN", b'1, "type": "Forged"'])
def test_an_event_with_a_non_json_payload_is_rejected_as_a_webhook_body(payload: bytes) -> None:
    with pytest.raises(Reject):
        body_of(Event("Paid", payload))


@pytest.mark.parametrize("query", ["partition_key=1", "routingKey=a&country-code=de", "monkey=1", "q=token"])
def test_a_webhook_url_with_harmless_query_parameters_is_accepted(query: str) -> None:
    check_url(f"https://a/?{query}", allow_http=False)
