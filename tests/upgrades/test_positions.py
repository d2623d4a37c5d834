"""Consumers from before positions were saved in the database can be replaced while they run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from fixtures.consumer import Bench, running
from outbox_consumers import Consumer, inbox_script
from support import previous_release
from support.backups import Backups
from support.consumer_programs import consumer_program
from support.waiting import until


@dataclass(frozen=True, slots=True)
class OldRelease:
    bench: Bench
    folder: Path
    path: str

    def create_inbox(self) -> None:
        self.bench.run("ALTER TABLE effect SET SCHEMA information_schema; DROP SCHEMA public CASCADE")
        self.bench.run("CREATE SCHEMA public; ALTER TABLE information_schema.effect SET SCHEMA public")
        command = [sys.executable, "-c", "import outbox_consumers; print(outbox_consumers.inbox_script())"]
        self.bench.run(
            subprocess.check_output(command, env=os.environ | {"PYTHONPATH": self.path}, text=True)
        )
        assert self.bench.query("SELECT to_regclass('inbox_position')") == [(None,)]

    @contextmanager
    def consuming(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", self.path)
            with consumer_program(self.bench, self.folder):
                yield

    def apply(self, count: int) -> None:
        self.bench.send_next(count)
        with self.consuming():
            self.bench.await_effects()


@pytest.fixture(scope="module")
def old_packages(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return previous_release.extract(tmp_path_factory.mktemp("old"), previous_release.FORMATS[3])


@pytest.fixture
def old(bench: Bench, old_packages: list[Path], tmp_path: Path) -> OldRelease:
    release = OldRelease(bench, tmp_path, os.pathsep.join(map(str, old_packages)))
    release.create_inbox()
    return release


def new_release(bench: Bench) -> Consumer:
    return bench.applying(kafka={"group.id": bench.topic})


def test_old_and_new_processes_share_a_group_and_continue_where_the_other_has_stopped(
    bench: Bench, old: OldRelease
) -> None:
    old.apply(20)
    bench.run(inbox_script())
    new = new_release(bench)

    def has_applied_an_event() -> bool:
        bench.send_next(20)
        return new.counters.processed > 0

    with ExitStack() as deployment:
        with old.consuming():
            bench.send_next(20)
            bench.await_effects()
            deployment.enter_context(running(new))
            until(has_applied_an_event)
        bench.send_next(20)
        bench.await_effects()

    old.apply(20)  # a rollback
    bench.send_next(20)
    assert bench.catch_up(new_release(bench)).counters.duplicates == 0
    bench.applied_once()


def test_a_backup_from_before_the_upgrade_makes_the_consumer_read_from_its_start(
    bench: Bench, old: OldRelease, backups: Backups
) -> None:
    old.apply(20)
    backup = backups.take()
    bench.run(inbox_script())
    bench.send_next(20)
    bench.catch_up(new_release(bench))

    backups.restore(backup)
    bench.run(inbox_script())
    bench.catch_up(new_release(bench))
    bench.applied_once()


def test_a_consumer_that_an_earlier_release_has_halted_applies_the_lost_events(
    bench: Bench, old: OldRelease, backups: Backups
) -> None:
    old.apply(20)
    backup = backups.take()
    ((lost_since,),) = bench.query("SELECT now()")
    old.apply(20)
    backups.restore(backup)
    bench.query("UPDATE inbox_group SET rewind_to = %s RETURNING 1", lost_since)

    bench.run(inbox_script())
    bench.send_next(20)
    bench.catch_up(new_release(bench))
    bench.applied_once()
    assert bench.query("SELECT rewind_to FROM inbox_group") == [(None,)]
