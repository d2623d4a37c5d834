"""A task that fails, for each cause: the printed step is followed literally, and the task runs again."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)
from psycopg import sql

from fixtures.pipeline_under_watch import Scene
from outbox_pipeline import outbox
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.watch.rules.failure_causes import FailureCause
from support.harness import next_step_of
from support.kafka_admin import administrator
from support.kafka_tools import kafka_tools
from support.waiting import until

pytestmark = [pytest.mark.stack, pytest.mark.slow]
BYTES = 40_000
WRONG_KAFKA_LOGIN = {
    "producer.override.security.protocol": "SASL_PLAINTEXT",
    "producer.override.sasl.mechanism": "PLAIN",
    "producer.override.sasl.jaas.config": "org.apache.kafka.common.security.plain.PlainLoginModule required "
    'username="one" password="two";',
}


def status(scene: Scene) -> ConnectorStatus:
    found = scene.client.status(scene.definition.connect.connector)
    assert found is not None
    return found


def end_sessions(scene: Scene) -> None:
    user = scene.definition.postgres.connector.user
    with scene.connect() as conn:
        conn.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", (user,))


def run(scene: Scene, statement: LiteralString) -> None:
    postgres = scene.definition.postgres
    names = {"user": postgres.connector.user, "publication": postgres.publication}
    with scene.connect() as conn:
        conn.execute(
            sql.SQL(statement).format(**{name: sql.Identifier(value) for name, value in names.items()})
        )
    end_sessions(scene)


def configured(scene: Scene, **changes: str | None) -> None:
    name = scene.definition.connect.connector
    config = {**(scene.client.config(name) or {}), **changes}
    scene.client.put_config(name, {key: value for key, value in config.items() if value is not None})


def write_small(scene: Scene) -> None:
    scene.write(1)


def write_large(scene: Scene) -> None:
    with psycopg.connect(scene.stack.conninfo(scene.database)) as conn:
        outbox.add(
            conn,
            aggregate_type="order",
            aggregate_id="large",
            event_type="Placed",
            payload={"text": secrets.token_hex(BYTES // 2)},
        )


def narrow_topic(scene: Scene) -> None:
    topics.alter_config(
        scene.definition.kafka, {scene.definition.kafka.topic_of("order"): {"max.message.bytes": "10000"}}
    )
    write_large(scene)


def narrow_producer(scene: Scene) -> None:
    configured(
        scene,
        **{"producer.override.max.request.size": "20000", "producer.override.compression.type": "none"},
    )


def refuse_topic(scene: Scene) -> None:
    """Let only another user write to the topic: who has no rule of its own may then do nothing."""
    topic = scene.definition.kafka.topic_of("order")
    rule = AclBinding(
        ResourceType.TOPIC,
        topic,
        ResourcePatternType.LITERAL,
        "User:another",
        "*",
        AclOperation.WRITE,
        AclPermissionType.ALLOW,
    )
    admin = administrator(scene.definition.kafka.client)
    for future in admin.create_acls([rule]).values():
        future.result()
    scene.write(1)


def allow_topics(scene: Scene) -> None:
    topic = scene.definition.kafka.topic_of("order")
    every = [
        AclBindingFilter(
            ResourceType.TOPIC,
            topic,
            ResourcePatternType.LITERAL,
            user,
            "*",
            AclOperation.ANY,
            AclPermissionType.ANY,
        )
        for user in ("User:another", "User:ANONYMOUS")
    ]
    admin = administrator(scene.definition.kafka.client)
    for future in admin.delete_acls(every).values():
        future.result()


@dataclass(frozen=True, slots=True)
class Break:
    """How a task is made to fail, and what is said then."""

    do: Callable[[Scene], None]
    failure: FailureCause
    says: str
    write: Callable[[Scene], None] | None = None  # writes an event that makes it fail


BREAKS = {
    "password": Break(
        lambda scene: run(scene, "ALTER ROLE {user} PASSWORD 'another'"),
        FailureCause.LOGIN,
        "PostgreSQL rejects the connector's credentials",
    ),
    "column list": Break(
        lambda scene: run(
            scene, "ALTER PUBLICATION {publication} SET TABLE outbox (id, aggregate_type, position)"
        ),
        FailureCause.COLUMN_MISSING,
        "has a column list that omits columns",
        write=write_small,
    ),
    "topic's limit": Break(narrow_topic, FailureCause.RECORD_TOO_LARGE, "max.message.bytes"),
    "producer's limit": Break(
        narrow_producer,
        FailureCause.REQUEST_TOO_LARGE,
        "producer.override.max.request.size",
        write=write_large,
    ),
    "converter": Break(
        lambda scene: configured(
            scene, **{"value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"}
        ),
        FailureCause.RECORD_REFUSED,
        "a converter or transformation rejects a record",
        write=write_small,
    ),
    "kafka login": Break(
        lambda scene: configured(scene, **WRONG_KAFKA_LOGIN),
        FailureCause.KAFKA_LOGIN,
        "Kafka rejects the credentials",
        write=write_small,
    ),
}


@pytest.mark.parametrize("name", BREAKS)
def test_running_the_printed_fix_gets_a_failed_connector_task_running_again(scene: Scene, name: str) -> None:
    broken = BREAKS[name]
    assert until(lambda: [task.state for task in status(scene).tasks] == ["RUNNING"], "a running task")
    broken.do(scene)
    found = failed(scene, broken.write)
    print(name, found["verdict"], "|", found["cause"], "|", next_step_of(found).command_line)
    assert found["verdict"] == "task_failed"
    assert found["evidence"]["failure"] == broken.failure.value
    assert broken.says in found["cause"]
    follow(scene, next_step_of(found).command_line)
    runs_and_delivers(scene)


def test_the_printed_acl_command_fixes_a_missing_topic_permission(scene: Scene) -> None:
    until(lambda: [task.state for task in status(scene).tasks] == ["RUNNING"], "a running task")
    refuse_topic(scene)
    try:
        found = failed(scene)
        print(found["cause"], "|", next_step_of(found).command_line)
        assert found["evidence"]["failure"] == FailureCause.TOPIC_RIGHT.value
        assert scene.definition.kafka.topic_of("order") in found["cause"]
        unset = follow(scene, next_step_of(found).command_line, check=False)
        assert "CONNECT_USER" in unset.stderr, "nothing is granted to a user whom nobody has named"
        follow(scene, next_step_of(found).command_line, CONNECT_USER="ANONYMOUS")
        until(lambda: [task.state for task in status(scene).tasks] == ["RUNNING"], "a running task")
    finally:
        allow_topics(scene)
    runs_and_delivers(scene)


def failed(scene: Scene, write: Callable[[Scene], None] | None = None) -> dict[str, Any]:
    """Wait for the failure. The task before a change of configuration may take an event, so write on."""

    def seen() -> bool:
        if write is not None and not status(scene).failed:
            write(scene)
        return status(scene).failed

    assert until(seen, "a failed task", pause_seconds=1.0)
    return scene.await_status("task_failed")


def follow(
    scene: Scene, step: str, *, check: bool = True, **environ: str
) -> subprocess.CompletedProcess[str]:
    """Paste a step into a shell, in the folder of the definition file."""
    folder = scene.file.parent
    (folder / "bin").mkdir(exist_ok=True)
    kafka_tools(folder / "bin", scene.stack.name)
    done = subprocess.run(
        ["sh", "-c", step],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
        env={
            "PATH": f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "NO_COLOR": "1",
            "HOME": str(folder),
            "OUTBOX_FILE": str(scene.file),
            **scene.stack.environ,
            **environ,
        },
    )
    print(step, "->", done.returncode, done.stdout, done.stderr)
    assert not check or done.returncode == 0, done.stdout + done.stderr
    return done


def runs_and_delivers(scene: Scene) -> None:
    until(lambda: [task.state for task in status(scene).tasks] == ["RUNNING"], "a running task")
    with scene.load():  # all causes restart one connector, and after three restarts that is said for a minute
        scene.expect("healthy", "connector_flapping")
    done = scene.outboxctl("audit")
    assert done.returncode == 0, done.stdout + done.stderr
