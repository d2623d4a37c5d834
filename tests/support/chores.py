"""Follow the blocks of a guide on a test's pipeline, and look at what has reached Kafka."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from fixtures.relay import Relayed
from outbox_pipeline import outbox
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.harness import Pipeline
from support.waiting import PATIENCE_SECONDS, until


def follow(pipeline: Pipeline, commands: str) -> str:
    """Run each line of outboxctl, which must succeed, and return all that they print."""
    printed = ""
    for line in commands.splitlines():
        program, *arguments = shlex.split(line, comments=True)
        assert program == "outboxctl"
        done = pipeline.run(*arguments)
        assert done.code == 0, f"{line}\n{done.out}{done.err}"
        printed += done.out + done.err
    return printed


def execute(pipeline: Pipeline, statements: str) -> list[str]:
    """Run a block of SQL as the superuser, and return the server's notices."""
    notices: list[str] = []
    with pipeline.site.database.connect() as conn:
        conn.add_notice_handler(lambda notice: notices.append(notice.message_primary or ""))
        conn.execute(statements.encode())
    return notices


@contextmanager
def service(pipeline: Pipeline, *command: str) -> Iterator[None]:
    """Run a long-running command of outboxctl while the block runs."""
    process = pipeline.start(*command)
    try:
        yield
        assert process.poll() is None, "the service has ended by itself"
    finally:
        process.terminate()
        process.communicate(timeout=PATIENCE_SECONDS)


def write(pipeline: Pipeline, count: int = 3) -> list[str]:
    """Commit an event for each of `count` orders, and return their ids."""
    with pipeline.site.database.connect() as conn, conn.transaction():
        return [
            str(outbox.add(conn, {}, aggregate_type="order", aggregate_id=str(number), event_type="Placed"))
            for number in range(count)
        ]


def on_kafka(pipeline: Pipeline) -> Counter[str]:
    """Count the records of each event id."""
    reader = Relayed(pipeline.site, pipeline.folder / "none.yaml")
    return Counter(filter(None, (arrival(message).header("id") for message in reader.read())))


def deliver(pipeline: Pipeline) -> list[str]:
    """Write events, and return their ids once they are on Kafka."""
    ids = write(pipeline)
    until(lambda: set(ids) <= set(on_kafka(pipeline)), "the events arrive")
    return ids
