"""Recognize the addresses of this machine."""

import ipaddress


def is_local(host: str) -> bool:
    """Return whether a host is this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost" or host.startswith(("/", "@"))  # the latter are Unix sockets
