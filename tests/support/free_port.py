"""Find ports for servers that a test starts later."""

from __future__ import annotations

import secrets

from local_stack.ports import is_free

# Below the ports of stacks, and below those that the kernel hands out. A port from the kernel's range can be
# taken by any outgoing connection before the server listens on it.
FIRST, LAST = 10_000, 15_000


def free_port(count: int = 1) -> int:
    """Return the first of `count` consecutive ports that are free."""
    while True:
        first = FIRST + secrets.randbelow(LAST - FIRST - count)
        if all(is_free(first + more) for more in range(count)):
            return first
