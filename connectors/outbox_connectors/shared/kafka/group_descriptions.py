"""Describe consumer groups without letting librdkafka abort the process.

If an AdminClient's request for a group's coordinator times out, and the coordinator becomes reachable later,
librdkafka fails the assertion `eonce->refcnt > 0` (librdkafka#4605, seen with 2.16). The request therefore
gets a time-out that never expires in practice. A caller that stops waiting closes the client instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient

_LONGEST_TIMEOUT_SECONDS: Final = 3600  # that librdkafka accepts


@contextmanager
def describing_groups(admin: AdminClient, groups: Iterable[str]) -> Iterator[dict[str, Future[Any]]]:
    """Request the description of each group, and yield the futures by the groups' names.

    The caller must limit its own wait. If a future is not done when the block ends, `admin` is closed and
    cannot be used again, and that future is never completed.
    """
    answers = admin.describe_consumer_groups(list(groups), request_timeout=_LONGEST_TIMEOUT_SECONDS)
    try:
        yield answers
    finally:
        if not all(answer.done() for answer in answers.values()):
            with admin:  # an AdminClient has no close(), but is closed at the end of a `with` block
                pass
