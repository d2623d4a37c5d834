"""The programs with `claim`, in the README and its guide, apply each event once whatever ends them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from fixtures.consumer import Bench
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers import claim_async
from outbox_consumers.errors import UsageError
from outbox_pipeline import cli
from support import pages
from support.waiting import PATIENCE_SECONDS, until

PAGE = "how-to/consume/consume-in-your-own-loop"
EVENTS = 60
CLIENTS = ["confluent-kafka", "aiokafka", "FastStream", "FastStream on confluent-kafka"]
# Sequences are not rolled back, so `attempt` counts all inserts. The 20th and 40th hang; the 50th fails.
INVOICES = """
CREATE TABLE invoice (order_id int, total int);
CREATE SEQUENCE attempt;
CREATE FUNCTION disturb() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    CASE nextval('attempt')
        WHEN 50 THEN RAISE 'a passing failure';
        WHEN 20, 40 THEN PERFORM pg_advisory_xact_lock(currval('attempt'));
        ELSE NULL;
    END CASE;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER disturb AFTER INSERT ON invoice INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION disturb()
"""
HANGING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"


def example_under(heading: str) -> str:
    return pages.blocks(pages.read(PAGE).split(f"## {heading}\n")[1])[0].text


def on_bench(program: str, bench: Bench) -> str:
    """Put the test's servers in. As a static member, a new process does not wait for the killed one."""
    replacements = {
        "host=127.0.0.1 port=17432 dbname=shop user=postgres passfile=.outbox/pgpass": bench.dsn,
        "127.0.0.1:17092": bench.server.kafka,
        "shop.event.order": bench.topic,
        '"group.id": "billing"': f'"group.id": "{bench.topic}", "group.instance.id": "only"',
        'group_id="billing"': f'group_id="{bench.topic}", group_instance_id="only"',
    }
    for shown, actual in replacements.items():
        program = program.replace(shown, actual)
    return program


@contextmanager
def killed_afterwards(program: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, program]) as process:
        try:
            yield process
        finally:
            process.kill()


def test_readme_shows_the_same_confluent_kafka_loop_as_the_guide() -> None:
    example = example_under("With confluent-kafka").replace(
        "billing", "invoices"
    )  # not the quick start's name
    assert example in (pages.ROOT / "README.md").read_text("utf-8")


@pytest.mark.parametrize("client", CLIENTS)
def test_custom_consumer_loops_from_the_guide_apply_each_event_once_despite_kills(
    bench: Bench, tmp_path: Path, client: str
) -> None:
    program = tmp_path / "billing.py"
    program.write_text(on_bench(example_under(f"With {client}"), bench), "utf-8")
    bench.run(INVOICES)

    # Only the first events have copies, since a copy would make up for a lost event.
    for number in range(EVENTS):
        event_id = bench.send({"total": number}, kind="OrderPlaced", key=str(number), partition=0)
        if number < 5:
            bench.send({"total": number}, kind="OrderPlaced", key=str(number), partition=0, id=event_id)
            bench.send(None, kind="OrderDeleted", key=str(number), partition=0)
    bench.flush()

    with bench.database.connect() as conn:
        conn.execute("SELECT pg_advisory_lock(20), pg_advisory_lock(40)")

        # Both kills come during a COMMIT. The first is then aborted, and the second succeeds.
        with killed_afterwards(program):
            until(lambda: bench.query(HANGING))
        conn.execute("SELECT pg_terminate_backend(%s)", bench.query(HANGING)[0])
        until(lambda: not bench.query(HANGING))
        with killed_afterwards(program):
            until(lambda: bench.query(HANGING))

    if "FastStream" not in client:  # which retries without ending
        with killed_afterwards(program) as process:
            assert process.wait(PATIENCE_SECONDS) == 1

    with killed_afterwards(program):
        until(lambda: bench.query("SELECT FROM invoice WHERE total = %s", EVENTS - 1))
    assert bench.query("SELECT * FROM invoice ORDER BY 1") == [(number, number) for number in range(EVENTS)]


@pytest.mark.parametrize("client", CLIENTS)
def test_custom_consumer_loops_from_the_guide_keep_a_failing_event_while_another_partition_continues(
    bench: Bench, tmp_path: Path, client: str
) -> None:
    def place(number: int, partition: int) -> None:
        bench.send({"total": number}, kind="OrderPlaced", key=str(number), partition=partition)
        bench.flush()

    def has_invoice(number: int) -> bool:
        return bool(bench.query("SELECT FROM invoice WHERE total = %s", number))

    program = tmp_path / "billing.py"
    program.write_text(on_bench(example_under(f"With {client}"), bench), "utf-8")
    bench.run("CREATE TABLE invoice (order_id int, total int CONSTRAINT bug CHECK (total > 0))")

    place(0, partition=0)
    with killed_afterwards(program) as process:
        for number in range(1, 6):
            place(number, partition=1)
            until(lambda: has_invoice(number) or process.poll() is not None)  # noqa: B023
        process.terminate()
        process.wait(PATIENCE_SECONDS)

    bench.run("ALTER TABLE invoice DROP CONSTRAINT bug")
    place(6, partition=0)
    with killed_afterwards(program):
        until(lambda: has_invoice(5) and has_invoice(6))
    assert bench.query("SELECT total FROM invoice ORDER BY 1") == [(number,) for number in range(7)]


@pytest.mark.parametrize("with_kafka", [True, False])
def test_cleanup_command_from_the_custom_loop_guide_removes_old_inbox_ids(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_kafka: bool
) -> None:
    module = on_bench(example_under("Remove old ids"), bench)
    if not with_kafka:
        module += "\nfrom datetime import timedelta\nfrom outbox_consumers import DurableInbox\n"
        module += pages.read(PAGE).split("Without Kafka, write `")[1].split("`")[0]
    (tmp_path / f"{bench.topic}.py").write_text(module, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with bench.database.connect() as conn:
        for age in ("40 days", "10 days"):
            conn.execute("INSERT INTO inbox VALUES (%s, 'billing', now() - %s::interval)", (uuid4(), age))

    (command,) = pages.code(PAGE, "sh")
    assert cli.run(command.replace("billing_ids", bench.topic).split()[1:], Interruption()) == 0
    assert bench.query("SELECT extract(day FROM now() - received_at) FROM inbox") == [(10,)]


def test_async_claim_raises_if_not_awaited_but_works_as_an_asyncio_task(bench: Bench) -> None:
    async def claim_in_each_way() -> None:
        event_id = uuid4()
        async with await psycopg.AsyncConnection.connect(bench.dsn) as conn:
            with pytest.raises(UsageError, match=r"claim_async\(\) was not awaited"):
                bool(claim_async(conn, "billing", event_id))

            cancelled = asyncio.create_task(claim_async(conn, "billing", event_id))
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled

            assert await asyncio.create_task(claim_async(conn, "billing", event_id)) == {event_id}
            assert await claim_async(conn, "billing", event_id) == set()

    asyncio.run(claim_in_each_way())
