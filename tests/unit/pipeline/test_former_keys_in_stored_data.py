"""Fields that were renamed in the code are still read from what earlier versions have stored."""

import json
from pathlib import Path

from outbox_pipeline.reconciliation import stored_form
from outbox_pipeline.watch.past import history


def test_a_checkpoint_keeps_its_stored_names() -> None:
    checkpoint = stored_form.parse(json.dumps({"format": 2, "proven_at": 7.0, "tally": {"unkept_at": 5.0}}))
    assert (checkpoint.compared_until, checkpoint.deletions.unkept_at) == (7.0, 5.0)
    stored = stored_form.document(checkpoint)
    assert (stored["proven_at"], stored["tally"]["unkept_at"]) == (7.0, 5.0)


def test_a_history_with_the_former_names_is_read(tmp_path: Path) -> None:
    former = {"at": 1.0, "tickers": 2, "unseen": ["kafka"], "never_proven": True}
    file = tmp_path / "history.json"
    file.write_text(json.dumps({"format": 1, "points": [former], "buckets": []}))
    (point,) = history.load(file).points
    assert (point.heartbeat_senders, point.unreachable, point.in_first_pass) == (2, ("kafka",), True)
