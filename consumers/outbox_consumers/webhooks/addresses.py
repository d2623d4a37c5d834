"""Check which URLs and IP addresses are allowed as webhook destinations."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, TypeAlias
from urllib.parse import unquote, urlsplit

from outbox_consumers.errors import UsageError

Resolve: TypeAlias = Callable[[str], Sequence[str]]  # from a host name to its IP addresses

MAX_URL_CHARACTERS: Final = 2000
_GLOBAL_UNICAST: Final = ip_network("2000::/3")
_NAT64: Final = ip_network("64:ff9b::/96")
# `is_global` accepts these, at least in some versions of Python.
_NOT_PUBLIC: Final = (
    ip_network("168.63.129.16/32"),  # Azure's platform services
    ip_network("192.0.0.0/24"),  # IETF protocol assignments, with a metadata address of Oracle Cloud
    ip_network("2001::/23"),  # IETF protocol assignments, with Teredo
    ip_network("2002::/16"),  # 6to4, which can embed any IPv4 address
)
# The names of parameters that hold a credential. Most names that end in "key" or "code" do not.
_CREDENTIAL: Final = re.compile(
    r".*(token|secret|password|auth|signature)|(.*[._-])?sig|key|code|"
    r".*(api|app|access|auth|client|functions|license|private|secret|signing|subscription)[._-]?key",
    re.IGNORECASE,
)


def is_allowed(address: str, networks: Sequence[str] = ()) -> bool:
    """Return whether `address` is a valid IP address that is either public or in one of `networks`."""
    try:
        parsed = _unwrapped(ip_address(address))
    except ValueError:
        return False
    return _is_public(parsed) or any(parsed in ip_network(network) for network in networks)


def _unwrapped(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    if isinstance(address, IPv6Address) and (address.ipv4_mapped or address in _NAT64):
        return IPv4Address(address.packed[-4:])
    return address


def _is_public(address: IPv4Address | IPv6Address) -> bool:
    unicast = address in _GLOBAL_UNICAST if address.version == 6 else not address.is_multicast
    return unicast and address.is_global and not any(address in network for network in _NOT_PUBLIC)


def resolve_host(host: str) -> list[str]:
    """Resolve a host name to its IP addresses with the system resolver. Raises OSError on failure."""
    return [str(address[0]) for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]


def check_url(url: str, *, allow_http: bool) -> None:
    """Raise UsageError if the URL is not acceptable for an endpoint. The message omits the URL."""
    if not _is_http_url(url):
        raise UsageError("the URL is malformed", remedy="use the form https://host/path")
    parts = urlsplit(url)
    names = (unquote(name) for name in re.findall(r"([^&;=]+)=", parts.query))
    if "@" in parts.netloc or any(map(_CREDENTIAL.fullmatch, names)):
        raise UsageError(
            "the URL contains a credential, which would be stored in a table",
            remedy="leave it out, and let the receiver verify the signature",
        )
    if parts.scheme == "http" and not allow_http:
        raise UsageError("the URL is not encrypted", remedy="use https, or add --allow-http")


def _is_http_url(url: str) -> bool:
    if len(url) > MAX_URL_CHARACTERS or not url.isprintable() or " " in url or "\\" in url:
        return False
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
