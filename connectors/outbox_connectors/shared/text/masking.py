"""Recognize and mask secrets."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

HIDDEN: Final = "***"
_SECRET = re.compile(
    r"password|passphrase|secret|token|credential|jaas\.config|api[._-]?key|ssl\.key(store\.key|\.pem)?$"
    r"|auth\.user\.info|oauthbearer\.config|private[._-]?key(\.pem)?$|authorization$",
    re.IGNORECASE,
)
# Kafka treats these as passwords (SslConfigs), although they are public. They are masked, but not reported.
_CERTIFICATES: Final = ("ssl.keystore.certificate.chain", "ssl.truststore.certificates")
# `${provider:...}`, which a Connect worker resolves. `${NAME:-default}` is an environment variable instead.
PROVIDER_REFERENCE: Final = re.compile(r"\$\{[A-Za-z0-9_.-]+:(?!-)[^}]{0,1000}+\}")
# These match `://user:password@` and parameters such as `?password=`. Group 2 is the password.
_PASSWORDS_IN_TEXT: Final = (
    re.compile(rf"(://(?:{PROVIDER_REFERENCE.pattern}|[^\s:/])*+:)([^\s/]+)(?=@)"),
    re.compile(r"""((?:password|secret|token)=)("[^"]*"|'[^']*'|[^&;,\s]+)""", re.IGNORECASE),
)


@dataclass(frozen=True, slots=True)
class Secret:
    """A password that is masked in its repr and str, so that no log line or traceback shows it.

    `value` is the text itself.
    """

    value: str = field(repr=False)

    def __str__(self) -> str:
        return "***"

    def __bool__(self) -> bool:
        return bool(self.value)


def is_secret(key: str) -> bool:
    """Return whether a property holds a secret, or a reference to one."""
    return _SECRET.search(key) is not None


def holds_reference(value: str) -> bool:
    """Return whether a value contains a `${provider:...}` reference, which only Connect's workers resolve."""
    return PROVIDER_REFERENCE.search(value) is not None


def refers_to_provider(text: str) -> bool:
    """Return whether `text` consists of exactly one `${provider:...}` reference.

    Such a value only tells Kafka Connect where to look, so it cannot reveal a secret.
    """
    return PROVIDER_REFERENCE.fullmatch(text) is not None


def is_literal_secret(key: str, value: str) -> bool:
    """Return whether a property contains a plaintext secret rather than a `${provider:...}` reference."""
    return is_literal(value) if is_secret(key) else without_passwords(value) != value


def without_secret(key: str, value: str) -> str:
    """Return a property's value with known secrets replaced by `***`.

    This does not make a connector property safe to print. Use `connector.harmless_values` for that.
    """
    if is_secret(key) or key.endswith(_CERTIFICATES):
        return HIDDEN if is_literal(value) else value
    return without_passwords(value)


def without_passwords(text: str) -> str:
    """Mask passwords in any URLs and connection strings in `text`, keeping `${provider:...}` references."""
    for pattern in _PASSWORDS_IN_TEXT:
        text = pattern.sub(lambda match: match[1] + HIDDEN if is_literal(match[2]) else match[0], text)
    return text


def is_literal(value: str) -> bool:
    """Return whether a value contains literal text besides `${provider:...}` references.

    Quotes around references, and a colon between them as in `user:password`, do not count.
    """
    rest, references = PROVIDER_REFERENCE.subn("", value)
    return bool(rest.strip(":\"'") if references else rest)
