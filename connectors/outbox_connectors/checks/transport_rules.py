"""Find passwords and tokens that are sent unencrypted or to a server whose identity is not verified."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from urllib.parse import urlsplit

from outbox_connectors.checks.finding_kinds import with_kind
from outbox_connectors.definition import Connect
from outbox_connectors.findings import Finding, NextStep, Severity


def sslmode_findings(host: str, mode: str, *, prefix: str) -> Iterator[Finding]:
    """Yield a warning if a remote database is accessed with an sslmode weaker than verify-full.

    A host name without a dot is assumed to be a container on the same machine, and gets no warning.

    `prefix` is prepended to the setting names in the warning.
    """
    if mode.lower() != "verify-full" and ("." in host or ":" in host) and not _is_local(host):
        cause = (
            f"with {prefix}sslmode={mode}, the password is sent to {host} without verifying that server's "
            "identity"
        )
        remedy = f"change it to verify-full, and set {prefix}sslrootcert"
        source, key = "libpq documentation", f"{prefix}sslmode"
        yield with_kind(Finding("no-tls", Severity.WARNING, cause, NextStep(remedy), source, assumes=(key,)))


def plain_http_findings(connect: Connect) -> Iterator[Finding]:
    """Warn if a password or token is sent to a remote Kafka Connect host over unencrypted HTTP."""
    url = urlsplit(connect.url)
    if (
        (connect.auth.bearer or connect.auth.user)
        and url.scheme == "http"
        and not _is_local(url.hostname or "")
    ):
        secret = "token" if connect.auth.bearer else "password"
        cause = f"the {secret} of connect.auth is sent to {url.hostname} without encryption"
        remedy = "give the worker an HTTPS listener, and write its https:// address in connect.url"
        yield with_kind(
            Finding("plain-http-login", Severity.WARNING, cause, NextStep(remedy), "RFC 7617, RFC 6750")
        )


def _is_local(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost" or host.startswith(("/", "@"))  # the latter are Unix sockets
