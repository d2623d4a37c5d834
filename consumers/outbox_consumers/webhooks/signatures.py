"""Sign and verify webhooks with HMAC-SHA256, as specified at https://www.standardwebhooks.com."""

from __future__ import annotations

import hmac
import os
import re
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from outbox_connectors.shared.secret_reference import FORMS, REFERENCE, resolve
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers.errors import UsageError

SECRET_PREFIX: Final = "whsec_"
MIN_KEY_BYTES: Final = 24
_HEADERS: Final = ("webhook-id", "webhook-timestamp", "webhook-signature")
_SENSITIVE: Final = re.compile(r"(whsec_|v1,)[A-Za-z0-9+/=]+")


class InvalidSignature(ValueError):
    """A request's signature is missing, matches none of the secrets, or has an out-of-range timestamp."""


class RequestHeaders(Protocol):
    """HTTP request headers, as a dict or a web framework's headers object."""

    def items(self) -> Iterable[tuple[str, str]]: ...


def verify(
    headers: RequestHeaders,
    body: bytes,
    secrets: str | Sequence[str],
    *,
    tolerance: float = 300.0,
    clock: Callable[[], float] = time.time,
) -> str:
    """Verify a webhook's signature and return its event id.

    Retries keep the id, so pass it to `claim` to process each event once.

    :param headers: The request's headers.
    :param body: The raw, unparsed body.
    :param secrets: At least one must match.
    :param tolerance: The timestamp's maximum deviation, in seconds.
    :param clock: Returns epoch seconds.
    :raises InvalidSignature: If no signature matches or the timestamp exceeds `tolerance`.
    :raises UsageError: If a secret is malformed.
    """
    keys = [signing_key(secret) for secret in ([secrets] if isinstance(secrets, str) else secrets)]
    given = {name.lower(): value for name, value in headers.items()}
    for name in _HEADERS:
        if not given.get(name) or not given[name].isascii():
            raise InvalidSignature(f"header {name} is missing or malformed")
    event_id, timestamp, signatures = (given[name] for name in _HEADERS)
    if not re.fullmatch("[0-9]{1,12}", timestamp) or abs(clock() - int(timestamp)) > tolerance:
        raise InvalidSignature(f"webhook-timestamp is not within {tolerance:g} s of the current time")
    expected = [_signature(key, event_id, timestamp, body) for key in keys]
    if not any(hmac.compare_digest(ours, theirs) for ours in expected for theirs in signatures.split()):
        raise InvalidSignature("no signature matches")
    return event_id


def signed_headers(keys: Sequence[bytes], event_id: str, now: float, body: bytes) -> dict[str, str]:
    """Return the webhook-id, webhook-timestamp and webhook-signature headers, signed with every key."""
    timestamp = str(int(now))
    signatures = " ".join(_signature(key, event_id, timestamp, body) for key in keys)
    return dict(zip(_HEADERS, (event_id, timestamp, signatures), strict=True))


def signing_key(secret: str, where: str = "") -> bytes:
    """Decode a `whsec_...` secret into its key bytes.

    Raises UsageError if the secret is malformed. The error names `where` as the secret's origin, and never
    contains the secret itself.
    """
    before, _, encoded = secret.strip().partition(SECRET_PREFIX)
    with suppress(ValueError):
        key = b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
        if not before and len(key) >= MIN_KEY_BYTES:
            return key
    raise UsageError(
        f"the secret is not {SECRET_PREFIX} followed by at least {MIN_KEY_BYTES} bytes in base64",
        where=where,
        remedy=f"create one with: echo {SECRET_PREFIX}$(openssl rand -base64 32)",
    )


def without_secrets(text: str) -> str:
    """Mask any secrets and signatures in `text`, since a receiver's error page might echo them."""
    return _SENSITIVE.sub(r"\1***", text)


def _signature(key: bytes, event_id: str, timestamp: str, body: bytes) -> str:
    return "v1," + b64encode(hmac.digest(key, f"{event_id}.{timestamp}.".encode() + body, "sha256")).decode()


REREAD_SECONDS: Final = 5.0


def check_reference(reference: str) -> None:
    """Raise UsageError unless the value is a secret reference such as `${env:NAME}`.

    The error message omits the value, in case it is the secret itself.
    """
    if not REFERENCE.fullmatch(reference) or not reference.isprintable() or f":{SECRET_PREFIX}" in reference:
        raise UsageError("the secret must be given by reference", remedy=f"use {FORMS}, in single quotes")


class SigningKeys:
    """A cache of webhook signing keys.

    References are resolved only in the process that sends the request.
    """

    def __init__(self) -> None:
        self._keys: dict[str, bytes] = {}
        self._since = 0.0

    def get(self, reference: str, now: float) -> bytes:
        """Return the signing key that a secret reference points to.

        Raises an OutboxError if the secret is unreadable or malformed.
        """
        if abs(now - self._since) > REREAD_SECONDS:
            self._keys = {}
            self._since = now
        if reference not in self._keys:
            secret = resolve(Secret(reference), os.environ)
            self._keys[reference] = signing_key(secret.value, where=reference)
        return self._keys[reference]
