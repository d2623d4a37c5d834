"""Commands on outboxes that applications have had before, published by Debezium as its router is told to."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, LiteralString

import pytest

from outbox_connectors.errors import ExitCode
from support.harness import Pipeline

pytestmark = pytest.mark.usefixtures("quick_apply")


@dataclass(frozen=True)
class Adopted:
    """A table of an application, and how the definition and the router name its columns."""

    create: LiteralString
    insert: LiteralString
    table: str
    columns: dict[str, str]
    ids: list[str]  # of the first rows


QUOTED = Adopted(
    """CREATE TABLE "OutboxEntries" ("Id" uuid PRIMARY KEY, "AggregateType" text NOT NULL,
       "AggregateId" text NOT NULL, "Type" text NOT NULL, "Payload" jsonb NOT NULL,
       "At" timestamp NOT NULL)""",
    """INSERT INTO "OutboxEntries" SELECT overlay('00000000-0000-4000-8000-000000000000'
       placing lpad(n::text, 4, '0') from 33)::uuid, 'order', n, 'Placed', '{{}}', now() - interval '9 days'
       FROM generate_series(1, 20) AS n""",
    "public.OutboxEntries",
    {
        "id": "Id",
        "aggregate_type": "AggregateType",
        "aggregate_id": "AggregateId",
        "event_type": "Type",
        "payload": "Payload",
        "occurred_at": "At",
    },
    [f"00000000-0000-4000-8000-00000000{n:04}" for n in range(1, 21)],
)
NUMBERED = Adopted(
    """CREATE TABLE numbered (id bigserial PRIMARY KEY, kind varchar(99) NOT NULL, "100% key" uuid NOT NULL,
       type text NOT NULL, payload json, "when" timestamptz NOT NULL DEFAULT now() - interval '9 days')""",
    """INSERT INTO numbered (kind, "100% key", type, payload)
       SELECT 'order', gen_random_uuid(), 'Placed', '{{}}' FROM generate_series(1, 20)""",
    "public.numbered",
    {
        "id": "id",
        "aggregate_type": "kind",
        "aggregate_id": "100% key",
        "event_type": "type",
        "payload": "payload",
        "occurred_at": "when",
    },
    [str(n) for n in range(1, 21)],
)
TEXTS = Adopted(
    """CREATE TABLE texts (message_id varchar(64) PRIMARY KEY, topic text NOT NULL, message_key text NOT NULL,
       message_type text NOT NULL, body text)""",
    """INSERT INTO texts SELECT 'order/' || n || '/ä', 'order', n, 'Placed', '{{}}'
       FROM generate_series(1, 20) AS n""",
    "public.texts",
    {
        "id": "message_id",
        "aggregate_type": "topic",
        "aggregate_id": "message_key",
        "event_type": "message_type",
        "payload": "body",
    },
    [f"order/{n}/ä" for n in range(1, 21)],
)


@pytest.fixture(params=[QUOTED, NUMBERED, TEXTS], ids=["quoted", "numbered", "texts"])
def adopted(request: pytest.FixtureRequest) -> Adopted:
    found: Adopted = request.param
    return found


def published(pipeline: Pipeline, adopted: Adopted, **outbox: Any) -> Pipeline:
    """Let Debezium publish twenty rows of the application's table."""
    pipeline = pipeline.changed(outbox={"table": adopted.table, "columns": adopted.columns, **outbox})
    pipeline.sql(adopted.create)
    applied = pipeline.run("apply")
    assert applied.code == ExitCode.OK, applied.err
    pipeline.sql(adopted.insert)
    return pipeline


def look_at(pipeline: Pipeline, adopted: Adopted) -> None:
    """No command ends with a message of PostgreSQL about a column."""
    for command in ("status", "slots", "doctor", "plan"):
        done = pipeline.run(command)
        assert done.code not in (ExitCode.FAILED, ExitCode.USAGE, ExitCode.UNREACHABLE), done.err
        assert "column" not in done.err
    found = pipeline.run("--json", "status").document()
    known = found["reconciliation"]
    assert known["unavailable"] or known["delivered"] > 0, known
    tailed = pipeline.run("--json", "tail", "--from-beginning", "--max", "20", "--timeout", "120")
    assert tailed.code == ExitCode.OK
    assert all(f'"{one}"' in tailed.out for one in adopted.ids)
    replayed = pipeline.run("replay", "--id", adopted.ids[0], "--reason", "test")
    assert replayed.out == "1 event published again\n", replayed.err
    for arguments in (("recover", "--dry-run"), ("relay", "--init", "--dry-run")):
        done = pipeline.run(*arguments)
        assert (done.code == ExitCode.REFUSED) == (adopted is not NUMBERED), done.err
        assert ("set outbox.add_position: true" in done.err) == (adopted is not NUMBERED)


@pytest.mark.slow
def test_audit_and_prune_work_on_an_existing_outbox_table_with_custom_columns(
    own_pipeline: Pipeline, adopted: Adopted
) -> None:
    """Ids of every type are found in the topics, and a missing one is named as its column has it."""
    pipeline = published(own_pipeline, adopted, retention="7 days")
    books = pipeline.run("--json", "audit", "--settle", "120").document()
    assert (books["written"], books["delivered"], books["missing_count"]) == (20, 20, 0)
    assert (books["duplicated"], books["unexpected"]) == (0, 0)

    look_at(own_pipeline.changed(outbox={"table": adopted.table, "columns": adopted.columns}), adopted)

    old = pipeline.run("--json", "prune")
    if "occurred_at" in adopted.columns:
        assert (old.code, old.document()["rows"]) == (ExitCode.OK, 20), old.err
    else:
        assert old.code == ExitCode.REFUSED
        assert "outboxctl prune needs the time of an event, but outbox.columns.occurred_at" in old.err
        since = pipeline.run("audit", "--since", "2026-01-01T00:00:00Z")
        assert since.code == ExitCode.REFUSED
        assert "outboxctl audit --since needs the time of an event" in since.err

    assert pipeline.run("connectors", "stop").code == ExitCode.OK
    if "occurred_at" not in adopted.columns:
        pipeline.sql("UPDATE texts SET message_id = 'new ' || message_id")
    else:
        pipeline.sql(adopted.insert)
    missing = pipeline.run("--json", "audit", "--settle", "0")
    if adopted is QUOTED:  # the same ids again: they are in the topics
        assert missing.code == ExitCode.OK
        return
    assert missing.code == ExitCode.WARNING, "the stopped connector may still deliver them"
    new = [str(n) for n in range(21, 41)] if adopted is NUMBERED else [f"new {one}" for one in adopted.ids]
    assert sorted(missing.document()["missing"]) == sorted(new)


@pytest.mark.parametrize("kind", ["quoted", "numbered", "texts"])
def test_send_writes_to_the_mapped_columns_of_an_existing_outbox_table(
    untouched: Pipeline, kind: str
) -> None:
    """An event goes into the columns that are named, or one line names the column without a value."""
    adopted = {"quoted": QUOTED, "numbered": NUMBERED, "texts": TEXTS}[kind]
    pipeline = untouched.changed(outbox={"table": adopted.table, "columns": adopted.columns})
    pipeline.sql(adopted.create)
    key = "3f2b8c9e-6a51-4d0f-9f4e-2f6f0c1a7b55"
    event = ("send", "order", key, "Placed", '{"total": 5}')
    shown = pipeline.run("--json", *event, "--dry-run").document()
    assert (shown["written"], shown["columns"][adopted.columns["aggregate_id"]]) == (False, key)
    sent = pipeline.run(*event)
    assert sent.code == ExitCode.OK, sent.err
    assert f"{adopted.columns['aggregate_id']}: {key}" in sent.out
    refused = pipeline.run(*event, "--headers", '{"a": 1}')
    assert (refused.code, refused.err.count("\n")) == (ExitCode.USAGE, 1)
    assert "headers is given, but table" in refused.err
    pipeline = pipeline.changed(outbox={"columns": {"event_type": ""}})
    refused = pipeline.run(*event, "--dry-run")
    if adopted is not NUMBERED:  # whose column `type` has
        assert (refused.code, refused.err.count("\n")) in ((ExitCode.REFUSED, 1), (ExitCode.USAGE, 1))
        assert "no column" in refused.err or "has no default" in refused.err
