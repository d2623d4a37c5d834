"""Expand environment variables in a definition file: `${NAME}` and `${NAME:-default}`.

References to Kafka config providers, written `${provider:...}`, are left unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from outbox_connectors.shared.text.masking import PROVIDER_REFERENCE

# Escape, environment variable, reference to one of Connect's config providers, anything else.
_PARTS = re.compile(
    r"(?P<escape>\$\$\{)"
    r"|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}"
    rf"|(?P<provider>{PROVIDER_REFERENCE.pattern})"
    r"|(?P<broken>\$\{)"
)


class MissingVariable(KeyError):
    """A variable that has no default and is not set in the environment."""

    @property
    def name(self) -> str:
        """The name of the variable."""
        return str(self.args[0])


class BrokenReference(ValueError):
    """Raised if a value in a definition file contains a malformed `${...}` reference."""


def interpolate(text: str, environ: Mapping[str, str]) -> str:
    """Replace `${NAME}` and `${NAME:-default}` in `text` with values from `environ`.

    The inserted values are not expanded again. As in a shell, the default is used if the variable is unset or
    empty. `$${` stands for a literal `${`. Raises MissingVariable or BrokenReference.
    """

    def replacement(match: re.Match[str]) -> str:
        if match["escape"]:
            return "${"
        if match["provider"]:
            return match["provider"]
        if match["broken"]:
            raise BrokenReference(text)
        name, default = match["name"], match["default"]
        value = environ.get(name)
        if default is not None:
            return value or default
        if value is None:
            raise MissingVariable(name)
        return value

    return _PARTS.sub(replacement, text)


def refers_to_provider(text: str) -> bool:
    """Return whether `text` consists of exactly one `${provider:...}` reference.

    Such a value only tells Kafka Connect where to look, so it cannot reveal a secret.
    """
    return PROVIDER_REFERENCE.fullmatch(text) is not None
