"""Load signing keys from secret references such as `${env:NAME}` or `${file:/path}`.

References are resolved only in the process that sends the request.
"""

from __future__ import annotations

import os
from typing import Final

from outbox_connectors.shared.clients.secret_reference import FORMS, REFERENCE, resolve
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers.errors import UsageError
from outbox_consumers.webhooks.signatures import SECRET_PREFIX, signing_key

REREAD_SECONDS: Final = 5.0


def check_reference(reference: str) -> None:
    """Raise UsageError unless the value is a secret reference such as `${env:NAME}`.

    The error message omits the value, in case it is the secret itself.
    """
    if not REFERENCE.fullmatch(reference) or not reference.isprintable() or f":{SECRET_PREFIX}" in reference:
        raise UsageError("the secret must be given by reference", remedy=f"write {FORMS}, in single quotes")


class SigningKeys:
    """A cache of webhook signing keys. A cached key is used for up to REREAD_SECONDS."""

    def __init__(self) -> None:
        self._keys: dict[str, bytes] = {}
        self._since = 0.0

    def get(self, reference: str, now: float) -> bytes:
        """Return the signing key that a secret reference points to.

        Raises an OutboxError if the secret is unreadable or malformed.
        """
        if abs(now - self._since) > REREAD_SECONDS:
            self._keys, self._since = {}, now
        if reference not in self._keys:
            secret = resolve(Secret(reference), os.environ)
            self._keys[reference] = signing_key(secret.value, where=reference)
        return self._keys[reference]
