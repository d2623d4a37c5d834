"""How long `status` waits for servers that hang."""

from __future__ import annotations

import pytest

from outbox_pipeline.watch.run.one_shot import FIRST_SECONDS, LOOK_SECONDS, seconds_left


@pytest.mark.parametrize("waited", [0.0, 0.1, 0.5, 1.0, 2.0, 2.4, FIRST_SECONDS, LOOK_SECONDS, 10.0])
def test_both_samples_together_stay_within_the_limit(waited: float) -> None:
    left = seconds_left(waited)
    assert 0 <= left <= FIRST_SECONDS
    assert left == 0 or waited + left <= LOOK_SECONDS


def test_a_server_that_hangs_is_not_waited_for_twice() -> None:
    assert seconds_left(FIRST_SECONDS) == 0
    assert seconds_left(0.05) == FIRST_SECONDS
