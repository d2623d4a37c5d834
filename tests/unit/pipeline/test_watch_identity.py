"""What the watch says when it cannot tell the pipeline's database from a copy."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

from outbox_connectors.definition_file import loading
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.connect.source_database import NOT_CHECKED
from outbox_pipeline.watch.sources.connector_database import IdentitySource
from support.waiting import PATIENCE_SECONDS
from support.watch_samples import HEALTHY, postgres_of, verdict, with_postgres

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})


def test_status_adds_a_caveat_when_the_database_identity_check_cannot_connect() -> None:
    without_slot = with_postgres(HEALTHY, slots=())
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        admin = Secret(f"host=127.0.0.1 port={closed_port.getsockname()[1]}")
        source = IdentitySource(replace(DEFINITION, postgres=replace(DEFINITION.postgres, admin=admin)))
        source.look(postgres_of(without_slot), 0.0)
        source.settle(PATIENCE_SECONDS)
        check = source.look(postgres_of(without_slot), 0.0)

    found = verdict(replace(without_slot, identity_problem=check.problem))
    assert found.key == "slot_missing"
    assert [caveat for caveat in found.caveats if caveat.startswith(NOT_CHECKED)]
