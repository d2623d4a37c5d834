"""A pipeline on PostgreSQL 17 whose publication was dropped and created again."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from support.harness import Pipeline
from support.waiting import until

INSERT = (
    "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at, payload) "
    "VALUES (gen_random_uuid(), 'order', '1', 'Placed', 1, now(), '1')"
)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
@pytest.mark.parametrize(("rows", "exit_code"), [("kept", ExitCode.OK), ("deleted", ExitCode.WARNING)])
def test_recover_republishes_rows_that_the_slot_cannot_decode_on_postgres_17(
    stack: Stack,
    postgres_server: Callable[[int], Stack],
    new_site: NewSite,
    tmp_path: Path,
    rows: str,
    exit_code: int,
) -> None:
    """If rows may be deleted, nobody can tell what else the slot held, so a gap must remain."""
    server = postgres_server(17)
    site = new_site(server, stack.environ["OUTBOX_CDC_PASSWORD"])
    pipeline = Pipeline(site, tmp_path).changed(
        kafka={"client": {"bootstrap.servers": stack.kafka}},
        connect={"url": stack.connect_url},
        outbox={"rows": rows},
    )
    try:
        assert pipeline.run("apply").code == 0
        pipeline.sql("DROP PUBLICATION {publication}")
        pipeline.sql(INSERT)
        pipeline.sql("CREATE PUBLICATION {publication} FOR TABLE outbox WITH (publish = 'insert')")

        def is_named() -> bool:
            status = pipeline.run("--json", "status", "--wait", "0", "--no-history").document()
            return bool(status["verdict"] == "publication_missing" and "recover" in str(status["next_step"]))

        until(is_named, "the verdict")
        pipeline.sql("DELETE FROM outbox_gap")  # a recovery must not rely on an earlier status
        recovery = pipeline.run("--json", "recover")
        assert (recovery.code, recovery.document().get("published")) == (exit_code, 1), recovery.out
    finally:
        with pipeline.client() as client:
            client.delete(site.definition.connect.connector)
