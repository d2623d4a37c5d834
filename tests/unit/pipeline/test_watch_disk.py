"""The time until the disk is full, from the size of the disk."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError
from outbox_pipeline.cli.disk_sizes import with_disk_sizes
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.past.history import History
from outbox_pipeline.watch.sources.disk import measure_path, of_size
from outbox_pipeline.watch.sources.sample import Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End, Verdict
from support import watch_samples as made
from support.watch_samples import MIB

GIB = 1024 * MIB
WAL_RATE = 2 * MIB
STOPPED = made.with_connect(made.with_slot(made.HEALTHY, sender=None), state="STOPPED", tasks=())
UNLIMITED = made.with_settings(made.with_slot(STOPPED, safe_wal_bytes=None), slot_cap_bytes=None)


def after(
    seconds: int, size: int | None, *, data_rate: int = 0, monitor: bool = True, start: Sample = UNLIMITED
) -> Verdict:
    """Return the verdict once a connector has stood for `seconds` on a server with 20 GiB of data."""
    assessor = Assessor(Thresholds(), History())
    for second in range(max(0, seconds - 1200), seconds + 1, 60):
        written = second * WAL_RATE
        sample = made.with_server(
            made.later(start, second, wal=written),
            wal_dir_bytes=512 * MIB + written if monitor else None,
            redo_position=made.WAL + written - 10 * MIB,
        )
        if size is not None:
            disk = of_size(size, 20 * GIB + second * data_rate, made.postgres_of(sample))
            sample = replace(sample, disk=disk)
        verdict = assessor.step(sample).verdict
    return verdict


@pytest.mark.parametrize("monitor", [True, False])
@pytest.mark.parametrize("data_rate", [0, MIB, 4 * MIB])
def test_disk_full_forecast_accounts_for_wal_and_table_growth(data_rate: int, monitor: bool) -> None:
    full_after = 100 * GIB // (WAL_RATE + data_rate)
    verdict = after(full_after - 1800, 120 * GIB, data_rate=data_rate, monitor=monitor)
    assert verdict.seconds_left is not None
    assert verdict.seconds_left.end is End.DISK
    assert verdict.seconds_left.expected == pytest.approx(1800, rel=0.05)
    assert verdict.severity == "critical"


def test_status_suggests_the_disk_size_option_when_the_disk_size_is_unknown() -> None:
    verdict = after(600, None)
    assert verdict.seconds_left is None
    assert dict(verdict.details)["growth"] == "2.0 MB/s (measured over 2 min)"
    assert "--disk-size SIZE" in dict(verdict.details)["time left"]


def test_disk_size_option_is_suggested_even_when_the_slot_has_a_wal_limit() -> None:
    assert "--disk-size" in dict(after(60, None, start=STOPPED).details)["limit"]


def test_a_configured_disk_size_below_current_usage_is_critical() -> None:
    verdict = after(600, 10 * GIB)
    assert verdict.severity == "critical"
    assert any("more space than the configured disk size" in note for note in verdict.notes)


def test_a_nonexistent_disk_path_is_reported() -> None:
    assert "No such file" in (measure_path("/no/such/disk", None).problem or "")


def on(host: str) -> Definition:
    document = {
        "pipeline": "shop",
        "postgres": {"connector": {"host": host, "database": "d", "user": "u", "password": "${env:P}"}},
        "kafka": {"client": {"bootstrap.servers": "kafka:9092"}},
        "connect": {"url": "http://connect:8083"},
        "watch": {"disk": {"size": "1GB"}},
    }
    return loading.loads(json.dumps(document), source=host, environ={})


@pytest.mark.parametrize(
    ("hosts", "options", "gigabytes"),
    [
        ("a", [], [1]),
        ("aa", ["2GB"], [2, 2]),
        ("abc", ["a:5432=2GB", "b:5432=3GB"], [2, 3, 1]),
    ],
)
def test_disk_size_option_overrides_the_definition(
    hosts: str, options: list[str], gigabytes: list[int]
) -> None:
    definitions = with_disk_sizes([on(host) for host in hosts], options)
    assert [definition.watch.disk.size for definition in definitions] == [size * 10**9 for size in gigabytes]


@pytest.mark.parametrize(
    "option", ["2GB", "c:5432=2GB", "a:5432=200", "a:5432=0GB", "a:5432=" + "9" * 400 + "GB"]
)
def test_an_invalid_or_ambiguous_disk_size_option_is_rejected(option: str) -> None:
    with pytest.raises(UsageError, match="--disk-size"):
        with_disk_sizes([on("a"), on("b")], [option])
