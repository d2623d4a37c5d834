"""How long to wait before the next attempt: exponential backoff with an upper limit and jitter."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Iterator


def delay(
    attempt: int,
    first: float,
    longest: float,
    *,
    factor: float = 2.0,
    jitter: float = 0.0,
    random: float = 0.5,
) -> float:
    """Return the seconds to wait after failed attempt number `attempt`, counted from 1.

    The delay starts at `first`, is multiplied by `factor` after each further failure, and is capped at
    `longest`. Jitter is then applied (see `spread`). A very large `attempt` does not cause an overflow.
    """
    try:
        seconds = first * float(factor) ** (attempt - 1)
    except OverflowError:
        seconds = longest
    return spread(min(seconds, longest), jitter, random)


def pace_attempts(
    seconds: float,
    pauses: float | Iterable[float],
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Yield once per attempt, pausing between attempts, until `seconds` have passed.

    There is always at least one attempt. The deadline is checked after each attempt.
    """
    deadline = clock() + seconds
    for pause in pauses if isinstance(pauses, Iterable) else itertools.repeat(pauses):
        yield
        if clock() >= deadline:
            return
        sleep(pause)


def spread(seconds: float, jitter: float, random: float) -> float:
    """Return `seconds` with uniform jitter applied. A `jitter` of 0.25 varies the delay by up to ±25%.

    `random` is a random number in [0, 1); 0.5 returns the delay unchanged.
    """
    return seconds * (1 + jitter * (2 * random - 1))
