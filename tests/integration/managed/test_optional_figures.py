"""A function that is denied or unsupported costs its own figure, and not the verdict."""

from __future__ import annotations

from contextlib import closing

import psycopg
import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.errors import AccessDenied
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.watch.sources import disk
from outbox_pipeline.watch.sources.postgres import PostgresSource, TablesSource
from outbox_pipeline.watch.sources.sample import WatchedNames
from support.harness import Site
from support.imitated_providers import make_failing
from support.waiting import until
from support.watch_samples import HEALTHY, verdict, with_postgres

FIGURES = {
    "pg_current_wal_lsn": "wal_position",
    "pg_control_checkpoint": "redo_position",
    "pg_control_system": "system_identifier",
    "pg_ls_waldir": "wal_dir_bytes",
    "pg_ls_archive_statusdir": "unarchived_since",
    "pg_ls_replslotdir": "spill_file_bytes",
}


@pytest.fixture
def site(new_site: NewSite, postgres: Stack) -> Site:
    site = new_site(postgres)
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
        conn.execute(f'GRANT pg_monitor TO "{site.writer}"'.encode())
    return site


def source_of(site: Site, slot: str = "") -> PostgresSource:
    names = site.definition.postgres
    watched = WatchedNames(
        "shop", names.database, slot or names.slot, names.publication, "public.outbox", "", ""
    )
    return PostgresSource(lambda: site.connect(site.writer), watched, site.definition.outbox.table)


# The last two are called only with an archiver, or with an active slot.
@pytest.mark.parametrize(
    ("function", "is_denied"), [*((one, True) for one in FIGURES), *((one, False) for one in [*FIGURES][:-2])]
)
def test_a_missing_slot_stays_critical(site: Site, function: str, is_denied: bool) -> None:
    if is_denied:
        with site.database.connect() as conn:
            conn.execute(f"REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC, pg_monitor".encode())
    else:
        make_failing(site.database, function, "0A000")

    for source in (
        source_of(site, "gone"),
        TablesSource(lambda: site.connect(site.writer), {"slot.name": "gone"}),
    ):
        with closing(source):
            seen = [source.look() for _ in range(2)][-1]
        unknown = {figure for figure in FIGURES.values() if getattr(seen.server, figure) is None}
        assert unknown - {"unarchived_since"} == {FIGURES[function]} - {"unarchived_since"}
        assert len(seen.server.unknown) == 1

        found = verdict(with_postgres(HEALTHY, server=seen.server, slots=()))
        assert (found.key, found.severity) == ("slot_missing", "critical")


def test_a_usable_slot_is_not_judged_without_the_wal_position(site: Site) -> None:
    make_failing(site.database, "pg_current_wal_lsn", "0A000")
    with closing(source_of(site)) as source, pytest.raises(AccessDenied, match="pg_current_wal_lsn"):
        source.look()


def test_spill_files_are_subtracted_from_the_free_disk_space(site: Site) -> None:
    names = site.definition.postgres
    options = f"(proto_version '1', publication_names '{names.publication}')"
    with (
        psycopg.connect(site.database.conninfo) as writer,
        psycopg.connect(
            site.database.conninfo, replication="database", options="-clogical_decoding_work_mem=64"
        ) as reader,
        closing(source_of(site)) as source,
    ):
        writer.execute(
            "CREATE TABLE big AS SELECT repeat(md5(n::text), 30) FROM generate_series(1, 5000) AS n"
        )
        site.database.connect().execute("CREATE TABLE flushes_the_wal ()").connection.close()
        reader.pgconn.exec_(f"START_REPLICATION SLOT {names.slot} LOGICAL 0/0 {options}".encode())
        until(lambda: source.look().server.spill_file_bytes > 4_000_000)

        seen = source.look()
        free_bytes = disk.of_size(10**12, 0, seen).free_bytes
        assert free_bytes == 10**12 - seen.server.wal_dir_bytes - seen.server.spill_file_bytes
        reader.close()
