"""Findings and steps fit the provider, and stay as they are on a server of the user's own."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_pipeline.diagnostics import role_reach
from outbox_pipeline.provision import message_rights
from outbox_pipeline.servers.postgres import providers
from outbox_pipeline.watch.rules import task_failures
from outbox_pipeline.watch.sources.sample import DiskSample
from support import pages
from support.reconciliation_model import DEFINITION
from support.watch_samples import HEALTHY, down, later, verdict, with_server, with_settings, with_slot

SERVICES = [one for one in providers.PROVIDERS if not one.has_superuser]
UNLIMITED = with_settings(HEALTHY, slot_cap_bytes=None)
GIB = 1024**3


@pytest.mark.parametrize("provider", [providers.OWN_SERVER, *providers.PROVIDERS], ids=lambda one: one.name)
def test_only_a_server_with_a_superuser_is_advised_alter_system(provider: providers.Provider) -> None:
    unreserved = with_slot(HEALTHY, wal_status="unreserved", safe_wal_bytes=-1)
    steps = [verdict(with_server(sample, provider=provider)).next_step for sample in (UNLIMITED, unreserved)]

    failure = "io.debezium.DebeziumException: Postgres server wal_level property must be 'logical'"
    context = task_failures.FailureContext(HEALTHY.names, provider=provider)
    steps.append(task_failures.explain([failure], context).next_step)
    assert ["ALTER SYSTEM" in str(step) for step in steps] == [provider.has_superuser] * 3


def test_on_azure_the_disk_is_watched_instead_of_the_limit() -> None:
    azure = with_server(UNLIMITED, provider=providers.AZURE)
    assert verdict(azure).key == "wal_unbounded"
    assert verdict(replace(azure, disk=DiskSample(100 * GIB))).key == "healthy"
    assert verdict(replace(UNLIMITED, disk=DiskSample(100 * GIB))).key == "wal_unbounded"

    filling = [
        replace(later(down(azure), seconds, wal=seconds * 10**7), disk=DiskSample(5 * GIB - seconds * 10**7))
        for seconds in range(0, 120, 5)
    ]
    found = verdict(*filling)
    assert found.severity == "critical"
    assert "until the disk is full" in found.one_line


@pytest.mark.parametrize(
    ("provider", "expected"),
    [
        (providers.RDS, "= 600000 (ms) in"),
        (providers.SUPABASE, "ALTER DATABASE"),
        (providers.PATRONI, "= 10min under"),
    ],
)
def test_a_value_is_spelled_as_the_provider_takes_it(provider: providers.Provider, expected: str) -> None:
    assert expected in provider.how_to_set("idle_in_transaction_session_timeout", "10min")


@pytest.mark.parametrize("provider", SERVICES, ids=lambda one: one.name)
def test_the_reference_has_each_entry(provider: providers.Provider) -> None:
    row = next(
        line
        for line in pages.read("reference/managed-postgres").splitlines()
        if line.startswith(f"| {provider.name} ")
    )
    assert all(name in row for name in (provider.mark, *provider.fixed))


@pytest.mark.parametrize("provider", [providers.OWN_SERVER, *SERVICES], ids=lambda one: one.name)
def test_doctor_warns_only_about_what_the_user_can_change(provider: providers.Provider) -> None:
    reach = role_reach.RoleReach([], ["postgres"], [], [], "pgoutput, test_decoding", hba_readable=False)
    found = [
        *message_rights.findings(message_rights.LiveMessageRights(public=True, ours=False), provider),
        *role_reach.findings(reach, DEFINITION, provider),
    ]

    warned = {one.code for one in found if one.severity == "warning"}
    assert ("messages_public" in warned) == provider.has_superuser
    assert ("role_other_plugins" in warned) == ("output_plugin_libraries" not in provider.fixed)
    assert ("superuser" in str(found)) == provider.has_superuser


def test_the_step_for_supabase_is_a_whole_command() -> None:
    step = providers.SUPABASE.how_to_set("max_slot_wal_keep_size", "10GB")
    assert step.endswith(
        "supabase postgres-config update --experimental --config max_slot_wal_keep_size=10GB"
    )
