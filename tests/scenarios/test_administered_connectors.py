"""Seeded changes to running connectors of ordinary tables, with the rows that Kafka has as the judge.

Two rules hold. If the rows of a table that the connector asks for stop arriving, the verdict leaves ok within
five minutes. If all arrive, it is not critical, except for a real danger. OUTBOX_SEED chooses other changes.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fixtures.stack import Database, OlderStack, Stack
from outbox_pipeline.database_checks import captured_table
from support.administered_connector import Outcome, administered_connector
from support.administrative_changes import CHANGES, RENAME, Change
from support.run_length import LONG, SEED, sized, soak_timeout

pytestmark = pytest.mark.slow

CONNECTORS = sized(2, 12)
CHANGES_PLAYED = sized(4, 200)  # without the ways back


@pytest.fixture(params=["3.7", "2.7"] if LONG else ["3.7"])
def server(
    request: pytest.FixtureRequest,
    older_stack: OlderStack,
    stack: Stack,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> Stack:
    chosen = older_stack(debezium="2.7", kafka="3.7") if request.param == "2.7" else stack
    for variable, value in {**chosen.environ, "XDG_STATE_HOME": str(tmp_path)}.items():
        monkeypatch.setenv(variable, value)
    return chosen


def generated(seed: int) -> Iterator[Change]:
    """Yield every change once in a random order, again and again."""
    chance = random.Random(seed)
    while True:
        yield from chance.sample(CHANGES, len(CHANGES))


def play(name: str, database: Database, changes: list[Change]) -> list[str]:
    """Apply the changes to one connector, and return the rules that were broken."""
    broken = []
    with administered_connector(name, database) as connector:
        for number, change in enumerate(changes, 1):
            for action in change.do:
                action(connector)
            outcomes = [connector.judge(is_dangerous=change.is_dangerous)]
            print(f"{name} {number}: {change.name}: {outcomes[0]} {outcomes[0].broken_rule}", flush=True)
            for action in change.undo:
                action(connector)
            if change.undo or outcomes[0].findings:
                outcomes.append(connector.settle())
            broken += [f"{name}, {change.name}: {one.broken_rule}" for one in outcomes if one.broken_rule]
            if broken:
                print(*broken, flush=True)
                break
    return broken


@soak_timeout(7200)
def test_status_matches_actual_delivery_after_random_changes_to_connectors(
    server: Stack, new_database: Callable[[Stack], Database], pipeline_name: str
) -> None:
    source = generated(SEED)
    changes = [next(source) for _ in range(CHANGES_PLAYED)]
    with ThreadPoolExecutor(CONNECTORS) as pool:
        plays = [
            pool.submit(
                play, f"{pipeline_name}_{number:02}", new_database(server), changes[number::CONNECTORS]
            )
            for number in range(CONNECTORS)
        ]
    assert [rule for one in plays for rule in one.result()] == [], f"seed {SEED}"


@soak_timeout(1200)
def test_status_detects_renamed_and_unpublished_tables_from_missing_kafka_records_alone(
    server: Stack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def names_both(outcome: Outcome) -> bool:
        named = [one.evidence["tables"] for one in outcome.findings if one.code == "events_unknown"]
        return named in ([["public.purchases", "public.items"]], [["public.items", "public.purchases"]])

    monkeypatch.setattr(captured_table, "skipped", lambda live: ())
    with administered_connector(pipeline_name, new_database(server)) as connector:
        for action in RENAME.do:
            action(connector)
        connector.sql("ALTER PUBLICATION captured DROP TABLE items")
        outcome = connector.judge(is_enough=names_both)
    assert (outcome.broken_rule, outcome.flows) == ("", False)
    assert "table_not_published" not in {one.code for one in outcome.findings}
