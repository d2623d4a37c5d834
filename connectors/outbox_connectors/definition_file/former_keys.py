"""Keys that older definition files may have, each with what to do about it."""

from collections.abc import Mapping
from typing import Final

FORMER_KEYS: Final[Mapping[str, str]] = {
    "connect.keep": "rename it to preserve",
    "outbox.keep": "rename it to retention",
    "watch.ticker": "rename it to heartbeat_interval",
}
