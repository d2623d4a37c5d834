"""Check the PostgreSQL server settings that logical decoding depends on.

This module never changes a setting, because most changes require a server restart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from outbox_connectors.findings import Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, blocked
from outbox_pipeline.servers.postgres import catalog, providers, read_rows, server_major
from outbox_pipeline.servers.postgres.positions import PLUGIN
from outbox_pipeline.servers.postgres.shell_commands import psql

KIND = "server"
WRONG_SETTING = "server_setting"  # the code of the finding

STATUS_INTERVAL_MS = 10_000  # Debezium's status.update.interval.ms
_SHOW_UNUSED_SLOTS = "SELECT * FROM pg_replication_slots WHERE NOT active"


@dataclass(frozen=True, slots=True)
class LiveServer:
    """The server settings required for logical decoding. Settings that the role cannot read are omitted."""

    in_recovery: bool
    settings: Mapping[str, Mapping[str, Any]]
    senders: int
    provider: providers.Provider = providers.OWN_SERVER
    major: int = 0
    slots: Sequence[catalog.Slot] = ()
    physical_senders: int = 0

    def text(self, setting: str) -> str | None:
        entry = self.settings.get(setting)
        return None if entry is None else str(entry["value"])

    def number(self, setting: str) -> int | None:
        """Return a numeric setting in the unit given by `pg_settings.unit`, or None if it is absent."""
        text = self.text(setting)
        return None if text is None else int(text)

    @property
    def decodes_on_demand(self) -> bool:
        """Whether logical decoding is enabled only while the primary has a logical slot (PostgreSQL 19)."""
        return self.text("wal_level") == "replica" and self.text("effective_wal_level") is not None

    @property
    def can_decode(self) -> bool:
        """Whether the current WAL level allows logical slots to be created and read on this server."""
        if self.in_recovery:  # a standby replays what its primary writes
            return (self.text("effective_wal_level") or self.text("wal_level")) == "logical"
        return self.text("wal_level") == "logical" or self.decodes_on_demand

    @property
    def has_standby(self) -> bool:
        """Whether the server is a standby, or streams or retains WAL for a standby."""
        keeps_wal = any(slot.kind == "physical" and slot.restart_lsn is not None for slot in self.slots)
        return self.in_recovery or keeps_wal or self.physical_senders > 0


@dataclass(frozen=True, slots=True)
class WrongSetting:
    """A setting that keeps a connector from reading the server.

    `remedy` describes how to correct it. `statement` is the ALTER SYSTEM command, if the server allows one,
    and takes effect after a restart. `inspection` is a query that helps the user apply the remedy by hand.
    """

    change: FieldChange
    remedy: str
    statement: str = ""
    inspection: str = ""
    summary: str = ""  # replaces the default wording

    @property
    def problem(self) -> Problem:
        summary = self.summary or f"{self.change.field} is {self.change.have} but must be {self.change.want}"
        if self.statement:
            advice = "run this as a superuser, then restart PostgreSQL"
            return Problem(summary, NextStep(advice, (psql(self.statement),)))
        return Problem(summary, NextStep(self.remedy, (psql(self.inspection),) if self.inspection else ()))


def read(conn: Connection) -> LiveServer:
    """Read the PostgreSQL settings that logical decoding depends on."""
    slots = tuple(catalog.read_slots(conn).values())
    (live,) = read_rows(conn, LiveServer, "read_server")
    return replace(live, provider=providers.read(conn), major=server_major(conn), slots=slots)


def plan(live: LiveServer, *, new_slots: int, new_senders: int) -> ObjectPlan:
    """Check that the server supports logical decoding and has room for new slots and WAL senders.

    Performs no I/O.
    """
    name = f"PostgreSQL {live.major}"
    wrong = list(wrong_settings(live, plugin=PLUGIN, new_slots=new_slots, new_senders=new_senders))
    if live.in_recovery:
        standby = FieldChange("role", "standby", "primary")
        remedy = "point postgres.admin at the primary"
        wrong.insert(0, WrongSetting(standby, remedy, summary="the server is a standby, not a primary"))

    if not wrong:
        return ObjectPlan(KIND, name, State.PRESENT)
    return blocked(
        KIND,
        name,
        "; ".join(setting.problem.summary for setting in wrong),
        "; ".join(setting.remedy for setting in wrong),
        changes=[setting.change for setting in wrong],
    )


def _alter_system(live: LiveServer, setting: str, value: object) -> str:
    return f"ALTER SYSTEM SET {setting} = {value}" if live.provider is providers.OWN_SERVER else ""


def wrong_settings(
    live: LiveServer, *, plugin: str, new_slots: int, new_senders: int
) -> Iterator[WrongSetting]:
    """Yield each setting that keeps a connector from reading this server. `plugin` is empty if unknown."""
    if not live.can_decode:
        yield WrongSetting(
            FieldChange("wal_level", str(live.text("wal_level")), "logical"),
            live.provider.how_to_enable_decoding(),
            _alter_system(live, "wal_level", "logical"),
        )

    libraries = live.text("output_plugin_libraries")
    if plugin and libraries is not None and plugin not in [name.strip(' "') for name in libraries.split(",")]:
        remedy = f"add {plugin} to output_plugin_libraries and reload PostgreSQL"
        if not live.provider.has_superuser:
            remedy = live.provider.how_to_set(
                "output_plugin_libraries", f"{libraries}, {plugin}".lstrip(", ")
            )
        if plugin != PLUGIN:
            remedy = (
                f'set plugin.name="{PLUGIN}", which is built in. Alternatively, install the plug-in, {remedy}'
            )
        change = FieldChange("output_plugin_libraries", libraries or "empty", f"with {plugin}")
        summary = f"output_plugin_libraries ({change.have}) does not include {plugin}"
        yield WrongSetting(change, remedy, summary=summary)

    yield from _full_limits(live, new_slots, new_senders)


def findings(live: LiveServer) -> Iterator[Finding]:
    """Report PostgreSQL settings that work now but could stop the pipeline or the server later.

    Performs no I/O.
    """
    if live.decodes_on_demand and live.has_standby:
        yield _warning(
            "wal_level_with_standby",
            "wal_level is replica, and there is a standby",
            live.provider.how_to_enable_decoding(),
            explanation=(
                "If the primary loses its last logical slot, which can happen during a recovery, the "
                "logical slots on its standbys are invalidated too",
            ),
        )

    for code, cause, setting, value in _risky_settings(live):
        if setting not in live.provider.fixed:
            remedy = live.provider.how_to_set(setting, value, restart=setting == "max_wal_senders")
            yield _warning(code, cause, remedy)


def _risky_settings(live: LiveServer) -> Iterator[tuple[str, str, str, str]]:
    """Yield the finding's code, its cause, the setting and a better value."""
    timeout = live.number("wal_sender_timeout")
    if timeout == 0:
        cause = (
            "wal_sender_timeout is off, so a dead session can keep the slot in use after a connection failure"
        )
        yield "wal_sender_timeout", cause, "wal_sender_timeout", "60s"
    elif timeout is not None and timeout < 2 * STATUS_INTERVAL_MS:
        cause = (
            f"wal_sender_timeout is {timeout} ms, which is too short because the connector reports its "
            f"status only every {STATUS_INTERVAL_MS} ms"
        )
        yield "wal_sender_timeout", cause, "wal_sender_timeout", "60s"

    if live.number("idle_in_transaction_session_timeout") == 0:
        cause = (
            "idle_in_transaction_session_timeout is off, so a forgotten transaction can retain WAL "
            "indefinitely and block the creation of slots"
        )
        yield "idle_transactions", cause, "idle_in_transaction_session_timeout", "10min"

    if live.number("idle_replication_slot_timeout"):
        cause = (
            "idle_replication_slot_timeout is on, so a connector that is down for longer than the timeout "
            "loses its slot"
        )
        yield "idle_slot_timeout", cause, "idle_replication_slot_timeout", "0"

    senders = live.number("max_wal_senders")
    if senders is not None and catalog.nearly_full(live.senders, senders):
        cause = (
            f"max_wal_senders is {senders}, with {live.senders} in use, so new replication clients might be "
            "refused"
        )
        yield "no_spare_senders", cause, "max_wal_senders", str(senders + 4)


def _warning(code: str, summary: str, remedy: str, explanation: tuple[str, ...] = ()) -> Finding:
    return Finding(
        summary,
        NextStep(remedy),
        explanation=explanation,
        code=code,
        severity=Severity.WARNING,
        source="PostgreSQL docs, Replication settings",
    )


def _full_limits(live: LiveServer, new_slots: int, new_senders: int) -> Iterator[WrongSetting]:
    """Yield each setting that is too low for the new slots or WAL senders, together with its remedy."""
    for setting, used, needed in (
        ("max_replication_slots", catalog.count_used_slots(live.slots), new_slots),
        ("max_wal_senders", live.senders, new_senders),
    ):
        limit = live.number(setting)
        if needed and limit is not None and used + needed > limit:
            in_use = "all" if used >= limit else used
            want = f"more than {used}" if needed == 1 else f"at least {used + needed}"
            change = FieldChange(setting, f"{limit}, {in_use} in use", want)
            summary = f"{setting} is {limit} ({in_use} in use) but must be {want}"
            raise_limit = live.provider.how_to_set(setting, str(used + needed + 3), restart=True)
            unused = _unused_slots(live) if setting == "max_replication_slots" else []
            if not unused:
                statement = _alter_system(live, setting, used + needed + 3)
                yield WrongSetting(change, raise_limit, statement, summary=summary)
                continue

            # No command drops a slot, because its reader may only be stopped.
            remedy = (
                f"these slots are inactive: {some_of(unused, 5)}. If a slot's owner confirms that it is "
                "no longer needed, drop the slot with pg_drop_replication_slot. This needs no restart, but "
                f"the slot's unread changes are lost. Otherwise, {raise_limit}"
            )
            yield WrongSetting(change, remedy, inspection=_SHOW_UNUSED_SLOTS, summary=summary)


def _unused_slots(live: LiveServer) -> list[str]:
    """Return the names of the inactive slots. Lost slots come first, then the slots furthest behind."""
    unused = [slot for slot in live.slots if not slot.active and not slot.synced]
    return [slot.name for slot in sorted(unused, key=lambda slot: (not slot.lost, slot.restart_lsn or 0))]
