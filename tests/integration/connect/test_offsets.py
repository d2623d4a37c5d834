"""`outboxctl connectors offsets` and the restart guard: what they say is what then happens, by ids."""

from __future__ import annotations

from uuid import UUID

import psycopg
import pytest
import requests

from fixtures.connector import ConnectorPipeline, NewPipeline
from outbox_pipeline.connect import restart_guard
from outbox_pipeline.servers.postgres import lsn
from support.crash_pipelines import delivered


def stopped_with_rows(pipeline: ConnectorPipeline) -> tuple[int, list[UUID], list[int]]:
    """Deliver three events, stop, and write five more. Returns the position after the three, the five
    and the position after each of them."""
    pipeline.register()
    last = [pipeline.outbox.add() for _ in range(3)][-1]
    assert delivered(pipeline.outbox, last) == pipeline.outbox.written
    pipeline.connect.stop(pipeline.connector)  # which stores the offset of what was delivered
    offset = pipeline.connect.offsets(pipeline.connector)
    assert offset is not None
    rows, ends = [], []
    for _ in range(5):
        rows.append(pipeline.outbox.add())
        end = pipeline.conn.execute("SELECT pg_current_wal_insert_lsn()::text").fetchone()
        assert end is not None
        ends.append(lsn.parse(end[0]))
    assert offset.lsn is not None
    return offset.lsn, rows, ends


def go_on(pipeline: ConnectorPipeline) -> list[UUID]:
    """Resume, write one event more, and read all that has arrived."""
    ran = pipeline.outboxctl("resume", "--wait", "0")
    assert ran.code == 0, ran.text
    return delivered(pipeline.outbox, pipeline.outbox.add())


def patch(pipeline: ConnectorPipeline, **offset: object) -> None:
    """Store any offset in a STOPPED connector, as no command of ours would."""
    partition = {"server": pipeline.definition.connect.topic_prefix}
    url = f"{pipeline.definition.connect.url}/connectors/{pipeline.connector}/offsets"
    body = {"offsets": [{"partition": partition, "offset": offset}]}
    requests.patch(url, json=body, timeout=30).raise_for_status()


@pytest.mark.slow
def test_setting_a_connector_offset_that_skips_rows_is_rejected_with_the_row_count(
    pipeline: ConnectorPipeline,
) -> None:
    before, rows, ends = stopped_with_rows(pipeline)
    harmless = pipeline.outboxctl("offsets", "set", lsn.text(before - 1), "--dry-run", "--json")
    assert (harmless.code, harmless.document()["skipped"]) == (0, 0), harmless.text
    wanted = lsn.text(ends[1])
    refused = pipeline.outboxctl("offsets", "set", wanted, "--yes")
    assert refused.code == 7, refused.text
    assert "2 rows would never be delivered" in refused.err
    dry = pipeline.outboxctl("offsets", "set", wanted, "--accept-loss", "--dry-run", "--json")
    assert (dry.document()["skipped"], dry.document()["repeated"]) == (2, 0)
    done = pipeline.outboxctl("offsets", "set", wanted, "--accept-loss", "--yes")
    assert done.code == 0, done.text
    assert f"stored offset is {wanted}" in done.out
    found = go_on(pipeline)
    assert set(rows) - set(found) == set(rows[:2])


@pytest.mark.slow
def test_setting_the_connector_offset_to_the_wal_position_of_a_row_also_skips_that_row(
    pipeline: ConnectorPipeline,
) -> None:
    """Debezium takes the row at the stored position as delivered, and so does the count."""
    stopped_with_rows(pipeline)
    with pipeline.conn.transaction():
        rows = [pipeline.outbox.add(pipeline.conn) for _ in range(3)]
    peeked = pipeline.conn.execute(
        "SELECT lsn::text FROM pg_logical_slot_peek_binary_changes(%s, NULL, NULL, 'proto_version', '1',"
        " 'publication_names', %s) WHERE chr(get_byte(data, 0)) = 'I'",
        (pipeline.definition.postgres.slot, pipeline.definition.postgres.publication),
    ).fetchall()
    second = peeked[-2][0]
    refused = pipeline.outboxctl("offsets", "set", second, "--yes")
    assert "7 rows would never be delivered" in refused.err, refused.text  # 5 before it, 2 of it
    assert pipeline.outboxctl("offsets", "set", second, "--accept-loss", "--yes").code == 0
    found = go_on(pipeline)
    assert set(pipeline.outbox.written) - set(found) == set(pipeline.outbox.written[3:8]) | set(rows[:2])


@pytest.mark.slow
def test_offset_reset_needs_confirmation_and_loses_nothing_while_the_slot_exists(
    pipeline: ConnectorPipeline,
) -> None:
    """A script is told --yes, and without it nothing is changed whatever it writes to stdin."""
    stored, _, _ = stopped_with_rows(pipeline)
    for arguments in (("set", lsn.text(stored)), ("reset",)):
        refused = pipeline.outboxctl("offsets", *arguments, piped="y\n")
        assert refused.code == 2, refused.text
        assert "add --yes" in refused.err
    refused = pipeline.outboxctl("delete", piped="y\n")
    assert (refused.code, "add --yes" in refused.err) == (2, True), refused.text
    kept = pipeline.connect.offsets(pipeline.connector)
    assert kept is not None
    assert kept.lsn == stored

    done = pipeline.outboxctl("offsets", "reset", "--yes")
    assert done.code == 0, done.text
    shown = pipeline.outboxctl("offsets", "show", "--json")
    assert (shown.code, shown.document()["offset"]) == (0, None)
    assert set(go_on(pipeline)) == set(pipeline.outbox.written)


def test_offsets_command_shows_but_refuses_to_change_the_offset_of_a_running_connector(
    pipeline: ConnectorPipeline,
) -> None:
    pipeline.register()
    pipeline.outbox.add()
    offset = pipeline.wait_until_stored()
    shown = pipeline.outboxctl("offsets", "show")
    assert shown.code == 0, shown.text
    assert offset.resume_at is not None
    assert lsn.text(offset.resume_at) in shown.out
    assert "confirmed_flush" in shown.out
    assert "ok: resumes at" in shown.out
    for change in (["set", "0/1"], ["reset"]):
        refused = pipeline.outboxctl("offsets", *change, "--yes")
        assert refused.code == 7, refused.text
        assert "only while the connector is STOPPED; it is RUNNING" in refused.err


@pytest.mark.slow
def test_starting_a_connector_with_an_unsafe_offset_or_a_missing_slot_is_rejected(
    pipeline: ConnectorPipeline,
) -> None:
    """Beyond the log; older than the slot; no slot: each of these starts would skip rows or fail."""
    stopped_with_rows(pipeline)
    end = pipeline.conn.execute("SELECT pg_current_wal_lsn()::text").fetchone()
    assert end is not None
    beyond = lsn.parse(end[0]) + 2**30
    patch(pipeline, lsn=beyond, lsn_proc=beyond, lsn_commit=beyond)
    refuses(pipeline, "history_diverged", "beyond the end of the log")
    patch(pipeline, lsn=8, lsn_proc=8, lsn_commit=8)
    refuses(pipeline, "offset_behind_slot", "the stored offset is older")
    patch(pipeline, lsn="nonsense")
    refuses(pipeline, "offset_unreadable", "no numeric WAL position")
    pipeline.conn.execute("SELECT pg_drop_replication_slot(%s)", (pipeline.definition.postgres.slot,))
    refuses(pipeline, "slot_missing", "does not exist")
    reset = pipeline.outboxctl("offsets", "reset", "--yes")
    assert reset.code == 7, reset.text
    assert "does not exist" in reset.err


def refuses(pipeline: ConnectorPipeline, code: str, text: str) -> None:
    shown = pipeline.outboxctl("offsets", "show", "--json")
    assert shown.code == 5, shown.text
    assert [verdict["code"] for verdict in shown.document()["findings"]] == [code]
    resumed = pipeline.outboxctl("resume", "--dry-run")
    assert resumed.code == 7, resumed.text
    assert text in resumed.err


@pytest.mark.slow
def test_resume_is_rejected_when_the_stored_offset_is_at_a_transaction_begin(
    pipeline: ConnectorPipeline,
) -> None:
    before, _, _ = stopped_with_rows(pipeline)
    patch(pipeline, lsn=before, lsn_proc=before, lsn_commit=before, messageType="BEGIN")
    refused = pipeline.outboxctl("resume")
    assert refused.code == 7, refused.text
    assert "the stored offset is the BEGIN of an undelivered transaction" in refused.err
    assert f"offsets set {lsn.text(before - 1)}" in refused.err
    pipeline.connect.resume(pipeline.connector)
    pipeline.wait_until_running()
    behind = pipeline.wait_until_stored(before)  # it moves on by itself
    assert behind.message_type == "INSERT"
    assert pipeline.outboxctl("stop").code == 0


def test_check_before_a_connector_restart_finds_open_transactions_that_wrote_events(
    new_pipeline: NewPipeline,
) -> None:
    pipeline, other = new_pipeline(), new_pipeline()
    publication = pipeline.definition.postgres.publication
    with psycopg.connect(pipeline.database.conninfo, application_name="slow writer") as writer:
        with pipeline.conn.transaction():
            pipeline.conn.execute("SELECT count(*) FROM outbox")
            assert restart_guard.read_open_transactions(pipeline.conn, publication) == ()
        pipeline.outbox.add(writer)
        (found,) = restart_guard.read_open_transactions(pipeline.conn, publication)
        assert found.pid == writer.info.backend_pid
        assert found.application == "slow writer"
        assert found.user == "postgres"
        assert 0 <= (found.seconds or 0) < 60
        assert f"pid {found.pid} (user postgres, application slow writer, open for" in str(found)
        assert restart_guard.read_open_transactions(other.conn, other.definition.postgres.publication) == ()
        writer.rollback()
        assert restart_guard.read_open_transactions(pipeline.conn, publication) == ()


@pytest.mark.slow
def test_when_resuming_a_connector_is_refused_the_suggested_commands_get_it_running(
    pipeline: ConnectorPipeline,
) -> None:
    """The offset of a stopped connector does not move: waiting would last for ever."""
    stored, rows, _ = stopped_with_rows(pipeline)
    patch(pipeline, lsn=stored, lsn_proc=stored, lsn_commit=stored, messageType="BEGIN", txId=1)
    refused = pipeline.outboxctl("resume", "--wait", "0")
    assert refused.code == 7, refused.text
    assert "wait" not in refused.err
    step = refused.err.partition("outboxctl")[2].partition("#")[0]
    for command in f"outboxctl{step}".split("&&"):
        program, group, *arguments = command.split()
        assert (program, group) == ("outboxctl", "connectors")
        ran = pipeline.outboxctl(*arguments)
        assert ran.code == 0, ran.text
    assert set(rows) <= set(delivered(pipeline.outbox, pipeline.outbox.add()))
