"""Debezium's unchanged outbox example, on decoderbufs, and docs/how-to/existing/move-to-pgoutput.md."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from fixtures.existing_outbox import ExistingOutbox, StockSetup
from fixtures.stack import Database, Stack
from fixtures.tools import DECODERBUFS
from outbox_connectors.errors import ExitCode
from support.pages import blocks, read
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("decoderbufs")]

EXAMPLE = StockSetup(
    """CREATE SCHEMA inventory;
       CREATE TABLE inventory.outboxevent (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL,
       aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload varchar(8000));
       CREATE FUNCTION inventory.emit(key text) RETURNS uuid LANGUAGE plpgsql AS $$
       DECLARE made uuid := gen_random_uuid();
       BEGIN
           INSERT INTO inventory.outboxevent VALUES (made, 'order', key, 'Placed', '{}');
           DELETE FROM inventory.outboxevent WHERE id = made;
           RETURN made;
       END $$""",
    "SELECT inventory.emit(CAST(%s AS text))",
    {"plugin.name": None, "table.include.list": "inventory.outboxevent", "tombstones.on.delete": "false"},
)


def test_a_decoderbufs_connector_can_be_monitored_and_migrated_to_pgoutput(
    postgres_server: Callable[[int], Stack],
    new_database: Callable[[Stack], Database],
    existing: ExistingOutbox,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert DECODERBUFS is not None
    libraries = DECODERBUFS.parent  # /usr/lib/postgresql/MAJOR/lib
    database = new_database(postgres_server(int(libraries.parent.name)))
    for variable in ("PGPORT", "PGPASSWORD"):
        monkeypatch.setenv(variable, database.server.environ[variable])
    example, name = replace(existing, database=database), existing.name
    example.sql(f"ALTER DATABASE {database.name} SET dynamic_library_path = '$libdir:{libraries}'")
    if example.sql("SELECT FROM pg_settings WHERE name = 'output_plugin_libraries'"):
        example.sql(f"ALTER DATABASE {database.name} SET output_plugin_libraries = pgoutput, decoderbufs")
    example.start(EXAMPLE)
    status = example.run("--json", "--connector", name, "status", "--no-history").document()
    assert (status["verdict"], status["slot"]["active"]) == ("unverified", True)
    assert "decoderbufs" in example.run("--connector", name, "slots").out
    assert example.run("--json", "--connector", name, "doctor", exits=None).document()["unreachable"] == []
    example.run("--connector", name, "audit")
    assert "move-to-pgoutput" in example.run("adopt", "--connector", name, exits=ExitCode.REFUSED).err

    with example.writing():
        for block in blocks(read("how-to/existing/move-to-pgoutput").replace("orders", name)):
            if block.language == "sh":
                _run(example, block.commands())
            elif ">=" in block.text:
                until(partial(_holds, example, block.text), "the old slot passes the new one")
            else:
                example.sql(block.text)
    example.write(1)
    example.await_delivery()
    assert example.sql("SELECT plugin FROM pg_replication_slots WHERE database = %s", database.name) == [
        ("pgoutput",)
    ]


def _run(example: ExistingOutbox, lines: list[str]) -> None:
    for line in lines:
        program, *arguments = shlex.split(os.path.expandvars(line))
        if program == "outboxctl":
            example.run(*arguments)
        else:
            subprocess.run([program, *arguments], check=True)


def _holds(example: ExistingOutbox, query: str) -> bool:
    return example.sql(query) == [(True,)]
