"""Check whether a slot would survive a failover of a Patroni cluster, by querying only the primary.

Patroni copies a logical slot to the standbys only if the slot is listed under `slots` in the dynamic
configuration. It may drop an idle slot that is not listed (Patroni docs, "Dynamic Configuration Settings").
Patroni does not manage the failover slots of PostgreSQL 17 (see the source code of Patroni 4.1).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import Sentence, outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.database_checks import server
from outbox_pipeline.database_checks.server import LiveServer
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import providers
from outbox_pipeline.servers.postgres.catalog import Slot

_GUIDE: Final = "docs/how-to/change/fail-over.md"
_ASK_A_STANDBY: Final = sentence("check each standby with {}", outboxctl("failover-check"))


def findings(conn: Connection, slot: Slot) -> Iterator[Finding]:
    """Yield a finding if Patroni runs this server and the slot is not known to survive a failover."""
    live = server.read(conn)
    if live.provider is providers.PATRONI and not live.in_recovery:
        yield from judge(live, slot, _read_configuration(conn))


def _read_configuration(conn: Connection) -> Mapping[str, Any] | None:
    """Read Patroni's dynamic configuration file on the server. Return None if it cannot be read."""
    ((may_read,),) = conn.execute(statements.get("may_read_files"))
    if not may_read:
        return None
    ((text,),) = conn.execute(statements.get("read_patroni_configuration"))
    try:
        configuration = json.loads(text or "")
    except ValueError:
        return None
    return configuration if isinstance(configuration, dict) else None


def judge(live: LiveServer, slot: Slot, configuration: Mapping[str, Any] | None) -> Iterator[Finding]:
    """Yield a finding if the slot might not survive a failover, or a note if that cannot be checked.

    `configuration` is Patroni's dynamic configuration, or None if it could not be read. Performs no I/O.
    """
    if slot.failover and live.text("sync_replication_slots") != "on":
        yield _would_lose(
            slot,
            "sync_replication_slots is off and Patroni does not copy failover slots itself",
            "use patronictl edit-config to turn on sync_replication_slots and hot_standby_feedback under "
            "postgresql.parameters",
        )
    elif not slot.failover and configuration is not None and not _is_permanent(slot, configuration):
        yield _would_lose(slot, "it is not listed under slots in Patroni's configuration", _list_it(slot))
    elif not _standby_holds_catalogs(live):
        unlisted = configuration is None and not slot.failover
        advice = _list_it(slot) if unlisted else _ASK_A_STANDBY
        yield _would_lose(slot, "no standby appears to have a logical slot", advice)
    elif slot.failover:
        yield _not_checked(slot, "a former primary may still have an old slot with the same name")
    elif configuration is None:
        yield _not_checked(slot, "the current role is not allowed to read Patroni's configuration")


def _is_permanent(slot: Slot, configuration: Mapping[str, Any]) -> bool:
    if not _section(configuration, "postgresql").get("use_slots", True):
        return False
    entry = _section(_section(configuration, "slots"), slot.name)
    described = (entry.get("type", "logical"), entry.get("database"), entry.get("plugin"))
    return described == ("logical", slot.database, slot.plugin)


def _section(configuration: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    section = configuration.get(key)
    return section if isinstance(section, dict) else {}


def _standby_holds_catalogs(live: LiveServer) -> bool:
    """Return whether a standby has sent a catalog_xmin, which shows that it has a logical slot."""
    standbys = (slot for slot in live.slots if slot.kind == "physical" and slot.active)
    return any(slot.catalog_xmin_age is not None for slot in standbys)


def _list_it(slot: Slot) -> str:
    entry = json.dumps({slot.name: {"type": "logical", "database": slot.database, "plugin": slot.plugin}})
    return f"run patronictl edit-config and add slots: {entry}. Patroni will then restart each standby once"


def _not_checked(slot: Slot, reason: str) -> Finding:
    cause = (
        f"could not verify that the logical slot on the standby is a copy of slot {slot.name}, "
        f"because {reason}"
    )
    return Finding(
        cause, NextStep(_ASK_A_STANDBY), code="failover_not_checked", severity=Severity.OK, source=_GUIDE
    )


def _would_lose(slot: Slot, reason: str, advice: str | Sentence) -> Finding:
    cause = f"a failover or switchover would lose slot {slot.name}, because {reason}"
    return Finding(
        cause, NextStep(advice), code="failover_loses_slot", severity=Severity.WARNING, source=_GUIDE
    )
