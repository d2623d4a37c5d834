"""Choose the address and credentials for Kafka Connect. All commands use this module.

Credentials and TLS files are used only for the scheme, host and port that they were configured for.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final
from urllib.parse import unquote, urlsplit

from outbox_connectors.definition import Connect, ConnectAuth
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.value_types import check_base_url

URL_VARIABLE: Final = "OUTBOX_CONNECT_URL"
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


def choose(url: str | None, defined: Connect | None, environ: Mapping[str, str]) -> Connect:
    """Return the Kafka Connect settings. The address is `url`, the definition's URL or $OUTBOX_CONNECT_URL.

    `defined` is the definition's `connect` section, if any. If its `auth` has a user or a token, it takes
    precedence over the credentials in $OUTBOX_CONNECT_URL. Credentials are used only if their scheme, host
    and port match the address.

    The returned URL contains no credentials, and is empty if no address is known. Raises UsageError for an
    invalid address.
    """
    connect = defined or Connect(url="", auth=ConnectAuth())
    from_variable = environ.get(URL_VARIABLE, "")
    address = url or connect.url or from_variable
    if not address:
        return connect
    if remedy := check_base_url(address):
        raise UsageError("the address of Kafka Connect is not usable", remedy=remedy)

    auth = connect.auth if _origin(connect.url) == _origin(address) else ConnectAuth()
    for given in (from_variable, address):
        if _origin(given) == _origin(address) and auth.secret_kind is None:
            user, password = urlsplit(given).username or "", urlsplit(given).password or ""
            auth = replace(auth, user=unquote(user), password=Secret(unquote(password)))

    parts = urlsplit(address.rstrip("/"))
    return replace(connect, url=parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl(), auth=auth)


def _origin(url: str) -> tuple[str, str | None, int] | None:
    """Return the scheme, host and port of a URL, or None if it is invalid."""
    if check_base_url(url):
        return None
    parts = urlsplit(url)
    return parts.scheme, parts.hostname, parts.port or _DEFAULT_PORTS[parts.scheme]
