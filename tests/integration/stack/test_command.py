"""scripts/stack, tested on a stack of its own (PostgreSQL alone where that is enough)."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import pytest

from fixtures.stack import SCRIPT, Stack
from local_stack import kafka, processes
from local_stack.accounts import server_account
from local_stack.errors import StackError
from local_stack.exports import variables
from local_stack.instance import Instance, file_lock, load
from local_stack.layout import Layout, checked_name
from local_stack.ports import FIRST, LAST, assign
from local_stack.processes import Process, descendants, kill_tree, recorded, replace, started, uninterrupted
from local_stack.programs import require_room
from local_stack.removal import remove
from local_stack.services import failure_reason
from local_stack.services import running as running_process
from support.waiting import until

pytestmark = pytest.mark.postgres
NAME = f"test-own-{os.getpid()}"


def stack(*arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [SCRIPT, "--name", NAME, *arguments],
        env={**os.environ, **environ},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def works(*arguments: str) -> str:
    done = stack(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    return done.stdout


def fails(*arguments: str, **environ: str) -> str:
    """The one line on stderr of a command that must fail."""
    done = stack(*arguments, **environ)
    assert done.returncode == 1, done.stdout + done.stderr
    assert done.stderr.count("\n") == 1, done.stderr
    assert done.stderr.startswith("stack: ")
    return done.stderr


@pytest.fixture(scope="module")
def instance() -> Iterator[Instance]:
    works("reset")
    works("up", "postgres")
    yield load(Layout(), NAME)
    works("reset")
    assert not (Layout().stacks / NAME).exists()


@pytest.fixture
def own(instance: Instance) -> Instance:
    """The stack of this module, with PostgreSQL running."""
    if running_process(instance, "postgres") is None:
        works("up", "postgres")
    return load(Layout(), NAME)


def process(instance: Instance, service: str = "postgres") -> Process:
    found = running_process(instance, service)
    assert found is not None
    return found


def query(instance: Instance, statement: LiteralString) -> Any:
    environ = variables(instance)
    with psycopg.connect(
        host=environ["PGHOST"],
        port=environ["PGPORT"],
        user=environ["PGUSER"],
        password=environ["PGPASSWORD"],
        dbname="shop",
        autocommit=True,
    ) as conn:
        cursor = conn.execute(statement)
        row = cursor.fetchone() if cursor.description else None
        return row[0] if row else None


@pytest.mark.slow
def test_a_second_stack_up_changes_nothing_and_downloads_nothing(own: Instance) -> None:
    before = process(own)
    said = works("up", "postgres", "--postgres", "18")
    assert process(own) == before
    assert "ready: PostgreSQL 18" in said
    assert "downloading" not in said


def test_stack_env_prints_only_shell_exports(own: Instance) -> None:
    code = works("env")
    assert all(line.startswith("export ") for line in code.splitlines())
    shell = subprocess.run(
        ["sh", "-c", f'{code}\ncommand -v outboxctl; echo "$PGPORT $PGDATABASE $OUTBOX_CONNECT_URL"'],
        env={"PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        check=True,
    )
    program, values = shell.stdout.splitlines()
    assert program == str(Layout().repository / ".venv/bin/outboxctl")
    assert values == f"{own.ports['postgres']} shop http://127.0.0.1:{own.ports['connect']}"


def test_stack_status_lists_running_and_stopped_services(own: Instance) -> None:
    content = json.loads(works("status", "--json"))
    states = {service["name"]: service["state"] for service in content["services"]}
    assert states == {"postgres": "running", "kafka": "stopped", "connect": "stopped"}
    assert content["postgres_major"] == 18


def test_stack_kill_terminates_every_postgres_process_and_start_recovers_the_data(own: Instance) -> None:
    query(own, "CREATE TABLE IF NOT EXISTS kept (id int)")
    query(own, "INSERT INTO kept VALUES (1)")
    family = [process(own).pid, *descendants(process(own).pid)]
    assert len(family) > 3
    works("kill", "postgres")
    assert [pid for pid in family if started(pid) is not None] == []
    assert "is not running" in fails("kill", "postgres")
    works("start", "postgres")
    assert query(own, "SELECT count(*) FROM kept") > 0
    assert "database system was not properly shut down" in own.log("postgres").read_text()


def test_stack_stop_shuts_postgres_down_cleanly_and_start_restarts_it(own: Instance) -> None:
    works("stop", "postgres")
    assert stack("status").returncode == 3
    assert "database system is shut down" in works("logs", "postgres", "-n", "1")
    works("start", "postgres")
    assert stack("status").returncode == 0


def test_stack_status_reports_a_crashed_service_and_up_restarts_it(own: Instance) -> None:
    victim = process(own)
    family = [Process(pid, str(started(pid)), 0) for pid in descendants(victim.pid)]
    os.kill(victim.pid, signal.SIGKILL)
    until(lambda: not any(one.alive for one in (victim, *family)))  # they share its memory
    seen = stack("status")
    assert (seen.returncode, "crashed" in seen.stdout) == (3, True)
    works("up", "postgres")
    assert process(own) != victim


def test_stack_up_waits_for_the_processes_of_a_killed_postgres_to_exit(own: Instance) -> None:
    """Its children exit a moment later; until then a new server refuses to start."""
    victim, log = process(own), own.log("postgres")
    child = descendants(victim.pid)[0]
    os.kill(child, signal.SIGSTOP)
    try:
        os.kill(victim.pid, signal.SIGKILL)
        length = log.stat().st_size
        up = subprocess.Popen([SCRIPT, "--name", NAME, "up", "postgres"], stdout=subprocess.PIPE, text=True)
        until(lambda: "shared memory block" in log.read_text()[length:] or up.poll() is not None)
    finally:
        os.kill(child, signal.SIGCONT)
    said, _ = up.communicate()
    assert up.returncode == 0, said
    assert query(own, "SELECT 1") == 1


def test_a_stack_command_reloads_its_state_after_waiting_for_the_lock(own: Instance) -> None:
    with own.locked():
        waiting = subprocess.Popen([SCRIPT, "--name", NAME, "down"], stdout=subprocess.PIPE, text=True)
        assert waiting.stdout is not None
        assert "waiting for another command" in waiting.stdout.readline()
        changed = load(Layout(), NAME)
        changed.settings["work_mem"] = "5MB"
        changed.save()
    waiting.communicate()
    assert waiting.returncode == 0
    assert load(Layout(), NAME).settings == {"work_mem": "5MB"}
    works("up", "postgres", "--set", "work_mem=")


def test_stack_reset_deletes_the_leftovers_of_an_interrupted_reset() -> None:
    folder = Layout().folder(f"left-{os.getpid()}")
    (folder / "data").mkdir(parents=True)
    subprocess.run([SCRIPT, "--name", folder.name, "reset"], stdout=subprocess.DEVNULL, check=True)
    assert not folder.exists()


def test_stack_start_reports_a_port_in_use_in_one_line(own: Instance) -> None:
    works("stop", "postgres")
    with socket.create_server(("127.0.0.1", own.ports["postgres"])):
        assert f"port {own.ports['postgres']} is taken" in fails("start", "postgres")
    works("start", "postgres")


def test_stack_up_picks_a_new_port_when_the_old_one_is_in_use(own: Instance) -> None:
    works("down")
    with socket.create_server(("127.0.0.1", own.ports["postgres"])):
        works("up", "postgres")
    moved = load(Layout(), NAME)
    assert moved.ports["postgres"] != own.ports["postgres"]
    assert query(moved, "SELECT 1") == 1


def test_a_stale_pid_file_does_not_get_an_unrelated_process_killed(own: Instance) -> None:
    works("down")
    with subprocess.Popen(["sleep", "300"]) as bystander:
        try:
            content = {"pid": bystander.pid, "started": "another day", "log_offset": 0}
            own.pid_file("postgres").write_text(json.dumps(content))
            works("down")
            assert bystander.poll() is None
            own.pid_file("postgres").write_text("no json")
            (own.data("postgres") / "postmaster.pid").write_text(f"{bystander.pid}\n")
            works("up", "postgres")
            assert bystander.poll() is None
        finally:
            bystander.kill()


def test_stack_up_rejects_a_postgres_version_that_does_not_match_the_data(own: Instance) -> None:
    assert "belongs to PostgreSQL 18, not 17" in fails("--postgres", "17", "up", "postgres")
    assert load(Layout(), NAME).major == 18


def test_stack_up_rejects_a_change_of_kafka_version(own: Instance) -> None:
    assert "was created with --kafka 4.3" in fails("--kafka", "3.7", "up", "postgres")
    assert load(Layout(), NAME).kafka == "4.3"


def test_postgres_settings_given_to_stack_up_persist_across_restarts_until_removed(own: Instance) -> None:
    works("up", "postgres", "--set", "work_mem=3MB")
    works("down")
    works("up", "postgres")
    assert query(own, "SHOW work_mem") == "3MB"
    works("up", "postgres", "--set", "work_mem=")
    assert query(own, "SHOW work_mem") == "4MB"


def test_stack_up_reports_why_a_service_failed_to_start(own: Instance) -> None:
    line = fails("up", "postgres", "--set", "work_mem=much")
    assert 'invalid value for parameter "work_mem"' in line
    assert str(own.log("postgres")) in line
    works("up", "postgres", "--set", "work_mem=")


def test_stack_up_does_not_start_kafka_with_missing_or_outdated_java(own: Instance, tmp_path: Path) -> None:
    for program in ("bash", "dirname"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    line = fails("up", "kafka", PATH=str(tmp_path), JAVA_HOME="")
    assert "no java on PATH" in line
    old = tmp_path / "bin" / "java"
    old.parent.mkdir()
    old.write_text("#!/bin/sh\necho 'openjdk version \"11.0.2\"' >&2\n")
    old.chmod(0o755)
    assert "is Java 11, Kafka needs 17" in fails("up", "kafka", JAVA_HOME=str(tmp_path))
    assert recorded(own.pid_file("kafka")) is None


def test_starting_kafka_connect_fails_when_kafka_is_not_running(own: Instance) -> None:
    assert "connect needs kafka" in fails("start", "connect")


def test_an_existing_local_stack_cannot_be_switched_to_secured_mode(own: Instance) -> None:
    assert "was created without --secured" in fails("up", "postgres", "--secured")
    assert "only a secured stack has an OIDC server" in fails("start", "oidc")


def test_two_concurrent_stack_up_commands_start_postgres_only_once(own: Instance) -> None:
    works("down")
    command = [str(SCRIPT), "--name", NAME, "up", "postgres"]
    both = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    said = [one.communicate()[0] for one in both]
    assert [one.returncode for one in both] == [0, 0]
    assert sum("starting" in text for text in said) == 1


def test_stack_usage_errors_are_reported_in_one_line(instance: Instance) -> None:
    for arguments in (("fly",), ("up", "mysql"), ("--postgres", "9", "up"), ("up", "--set", "nothing")):
        done = stack(*arguments)
        assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr


def test_stack_env_fails_with_a_hint_when_the_stack_does_not_exist(instance: Instance) -> None:
    done = subprocess.run([SCRIPT, "--name", "never", "env"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "stack: there is no stack 'never' yet; scripts/stack --name never up\n"


def test_stack_passwords_are_not_exposed_in_files_process_lists_or_logs(own: Instance) -> None:
    assert own.secrets_file.stat().st_mode & 0o077 == 0
    secrets = own.passwords().values()
    lines = subprocess.run(["ps", "-axww", "-o", "args="], capture_output=True, text=True, check=True).stdout
    assert not [secret for secret in secrets if secret in lines]
    assert not [secret for secret in secrets if secret in own.log("postgres").read_text()]


def test_a_generated_kafka_cluster_id_never_starts_with_a_dash() -> None:
    made = [kafka.cluster_id(bytes([first, *range(240, 255)])) for first in range(256)]
    assert {len(one) for one in made} == {22}
    assert not any(one.startswith("-") for one in made)


def test_a_corrupt_stack_state_file_gives_an_error_that_suggests_reset(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    folder = layout.folder("broken")
    folder.mkdir(parents=True)
    (folder / "state.json").write_text("{")
    with pytest.raises(StackError, match="reset"):
        load(layout, "broken")
    assert load(layout, "broken", damaged=True).ports == {}


def test_a_stack_that_is_being_deleted_loads_as_a_new_stack(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Instance, "exists", property(lambda self: True))
    assert load(Layout(tmp_path), "one").ports == {}


def test_a_corrupt_state_file_of_another_stack_does_not_break_port_assignment(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    (layout.folder("broken") / "run").mkdir(parents=True)
    (layout.folder("broken") / "state.json").write_text("{")
    one = load(layout, "one")
    one.make_folders()
    assign(one, idle=True)
    assert len(one.ports) == 4


def test_concurrent_stack_commands_agree_on_the_generated_passwords(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = load(Layout(tmp_path), "one")
    one.make_folders()

    def draw(_: int) -> str:
        if not one.secrets_file.exists():
            replace(one.secrets_file, "postgres=first\ncdc=first\napp=first\n")
        return "second"

    monkeypatch.setattr("local_stack.instance.secrets.token_hex", draw)
    assert set(one.passwords().values()) == {"first"}


def test_the_shared_stack_folder_is_not_removed_while_another_stack_holds_its_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout, outside = Layout(tmp_path), tmp_path / "outside"
    monkeypatch.setattr(Layout, "outside", property(lambda self: outside))
    outside.mkdir()
    one = load(layout, "one")
    one.make_folders()
    removal = threading.Thread(target=remove, args=(one,))
    with file_lock(layout.stacks / ".outside.lock"):
        removal.start()
        until(lambda: not one.folder.exists())
        removal.join(0.3)
        assert outside.exists()
    removal.join()
    assert not outside.exists()


def test_a_process_that_survives_sigkill_is_reported_with_its_pid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "KILL_SECONDS", 0.1)
    monkeypatch.setattr(processes, "send", lambda process, number: None)
    with subprocess.Popen(["sleep", "300"]) as child:
        try:
            with pytest.raises(StackError, match=f"pid {child.pid}"):
                kill_tree(Process(child.pid, str(started(child.pid)), 0))
        finally:
            child.kill()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_stack_script_defers_sigint_and_sigterm_during_an_uninterruptible_step(
    number: signal.Signals,
) -> None:
    received: list[int] = []
    before = signal.signal(number, lambda number, _frame: received.append(number))
    try:
        with uninterrupted():
            os.kill(os.getpid(), number)
            assert received == []
        assert received == [number]
    finally:
        signal.signal(number, before)


def test_each_named_stack_gets_distinct_ports(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    ports: list[int] = []
    for name in ("local", "one", "two"):
        instance = load(layout, name)
        instance.make_folders()
        assign(instance, idle=True)
        assert load(layout, name).ports == instance.ports
        ports += instance.ports.values()
    assert len(set(ports)) == 12
    assert all(FIRST <= port < LAST for port in ports)


def test_the_local_stack_avoids_a_port_used_by_another_checkout(tmp_path: Path) -> None:
    instance = load(Layout(tmp_path), "local")
    instance.make_folders()
    assign(instance, idle=True)

    with socket.create_server(("127.0.0.1", instance.ports["postgres"])):
        assert "postgres" in assign(instance, idle=True)


@pytest.mark.parametrize("name", ["lib", "pythons", "", "../x", "A", "-x"])
def test_stack_script_rejects_invalid_stack_names(name: str) -> None:
    with pytest.raises(StackError, match="not a valid name of a stack"):
        checked_name(name)


def test_the_stack_reports_insufficient_disk_space(tmp_path: Path) -> None:
    with pytest.raises(StackError, match="MB free on the disk of"):
        require_room(tmp_path, 2**62)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs servers as somebody else")
def test_postgres_data_is_stored_outside_a_checkout_that_the_server_cannot_access(tmp_path: Path) -> None:
    clone = tmp_path / "private" / "clone"
    clone.mkdir(parents=True)
    clone.parent.chmod(0o700)
    layout = Layout(clone)
    try:
        assert layout.postgres_base(server_account()) == layout.outside
        layout.outside.chmod(0o777)
        with pytest.raises(StackError, match="created by another user"):
            layout.postgres_base(server_account())
    finally:
        layout.outside.rmdir()


@pytest.mark.slow
def test_stopping_kafka_connect_writes_a_jvm_class_archive_for_faster_startup(stack: Stack) -> None:
    stack.stop("connect")
    assert list((Layout().lib / "kafka").glob("connect-*.jsa"))
    stack.start("connect")


def test_the_cause_of_a_java_crash_is_extracted_from_the_kafka_log(own: Instance) -> None:
    log = own.log("kafka")
    log.write_text(
        "INFO nothing\n2026 ERROR Exiting due to fatal exception (kafka.Kafka$)\n"
        "org.apache.kafka.common.KafkaException: Failed to acquire lock on file .lock\n\tat kafka.Kafka\n"
    )
    found = failure_reason(own, kafka.SERVICE, Process(0, "dead", 0))
    assert found == "org.apache.kafka.common.KafkaException: Failed to acquire lock on file .lock"
