"""A consumer leaves the application's garbage collector alone, and keeps its logging working."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Final

import pytest

from fixtures.consumer import Bench
from support.consumer_programs import CONSUME, consumer_program
from support.waiting import until

REPORT_COLLECTOR: Final = """
import gc, sys

@app.handler("Report")
def report(conn, event):
    print("collector:", gc.get_threshold(), gc.get_freeze_count(), file=sys.stderr, flush=True)
"""
REJECT_AND_LOG: Final = """
import logging, logging.handlers, multiprocessing, queue, threading
from outbox_consumers import Reject

@app.handler("Bad")
def bad(conn, event):
    logging.getLogger("shop").warning("the handler's own line")
    raise Reject("no")

records = {queue}
logging.getLogger().addHandler(logging.handlers.QueueHandler(records))
logging.getLogger().setLevel(logging.INFO)
target = logging.StreamHandler()
{listen}
logging.getLogger("shop").warning("before the fork")
app.run(workers=2)
"""
LISTENER: Final = "logging.handlers.QueueListener(records, target).start()"
OWN_THREAD: Final = """
threading.Thread(target=lambda: [target.handle(one) for one in iter(records.get, None)], daemon=True).start()
"""
SLOW_DISK: Final = """
import io, time

class SlowDisk(io.RawIOBase):
    def writable(self):
        return True

    def write(self, data):
        writing.set()
        time.sleep(2 if b"before the fork" in bytes(data) else 0)
        return os.write(2, data)

writing = threading.Event()
target.setStream(io.TextIOWrapper(io.BufferedWriter(SlowDisk())))
logging.handlers.QueueListener(records, target).start()
logging.warning("before the fork, slowly")
writing.wait()
"""
WARNING: Final = "the workers' log records will be lost"


def test_running_a_consumer_does_not_change_the_garbage_collector_settings(bench: Bench) -> None:
    app, seen = bench.app(), []

    @app.handler("Placed")
    def placed(conn: object, event: object) -> None:
        seen.append((gc.get_threshold(), gc.get_freeze_count()))
        app.stop()

    bench.send_many(1)
    threshold, frozen = gc.get_threshold(), gc.get_freeze_count()
    app.run()

    assert seen[0][0] == threshold
    assert seen[0][1] <= frozen


@pytest.mark.slow
def test_consume_command_keeps_the_default_garbage_collector_settings(bench: Bench, tmp_path: Path) -> None:
    bench.send({}, kind="Report")
    bench.flush()
    reports = []
    for arguments in (CONSUME, ("-c", "import worker; worker.report(None, None)")):
        with consumer_program(bench, tmp_path, arguments, code=REPORT_COLLECTOR) as program:
            until(lambda: "collector:" in program.log)
        reports += [line for line in program.log.splitlines() if line.startswith("collector:")]
    assert reports[0] == reports[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "listen"),
    [("queue.Queue()", LISTENER), ("queue.SimpleQueue()", LISTENER), ("multiprocessing.Queue()", OWN_THREAD)],
    ids=["Queue", "SimpleQueue", "multiprocessing"],
)
def test_logs_of_forked_consumer_workers_reach_the_logging_queue_of_the_application(
    bench: Bench, tmp_path: Path, queue: str, listen: str
) -> None:
    for key in "abc":
        bench.send({}, kind="Bad", key=key)
    bench.flush()

    code = REJECT_AND_LOG.format(queue=queue, listen=listen)
    with consumer_program(bench, tmp_path, ["worker.py"], code=code) as program:
        until(lambda: program.log.count("dead letter <") == 3 and program.log.count("consuming") == 2)

    assert program.log.count("the handler's own line") == 3
    assert program.log.count("before the fork") == 1
    assert program.log.count("billing: stopped") == 2, "the last record of each worker"
    assert WARNING not in program.log


@pytest.mark.slow
def test_forked_workers_can_log_even_if_the_log_listener_was_writing_during_the_fork(
    bench: Bench, tmp_path: Path
) -> None:
    code = REJECT_AND_LOG.format(queue="queue.Queue()", listen=SLOW_DISK)
    with consumer_program(bench, tmp_path, ["worker.py"], code=code) as program:
        until(lambda: program.log.count("consuming") == 2)
    assert program.log.count("billing: stopped") == 2


@pytest.mark.slow
def test_consumer_warns_of_a_logging_queue_that_forked_workers_cannot_use(
    bench: Bench, tmp_path: Path
) -> None:
    code = REJECT_AND_LOG.format(queue="queue.Queue()", listen=OWN_THREAD)
    with consumer_program(bench, tmp_path, ["worker.py"], code=code) as program:
        until(lambda: WARNING in program.log)
