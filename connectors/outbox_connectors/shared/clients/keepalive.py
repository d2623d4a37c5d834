"""TCP keepalive and timeout settings that detect a dead PostgreSQL host or a broken network.

Without these settings, a sending client notices the failure only after about 15 minutes (tcp_retries2), and a
waiting client only after more than two hours (tcp_keepalive_time). psycopg has no timeout of its own. A slow
server is not affected, because its kernel still responds. The keepalives also prevent firewalls from dropping
idle sessions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

# libpq's connection parameters (PostgreSQL documentation, 32.1.2), in seconds; tcp_user_timeout in
# milliseconds.
KEEPALIVE: Final = {
    "keepalives_idle": "30",
    "keepalives_interval": "10",
    "keepalives_count": "3",
    "tcp_user_timeout": "60000",
}


def kept_alive(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return libpq connection parameters with defaults added for any missing TCP keepalive settings."""
    return {**KEEPALIVE, **settings}
