"""Connect to a consumer's database, and determine which events its inbox must contain."""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource
from psycopg.conninfo import conninfo_to_dict

from outbox_connectors.errors import OutboxError, UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import RecordLayout
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.records.subscription import Interest, Subscription
from outbox_pipeline.cli import project_of
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.cli.secret_options import GIVEN_DSN, consumer_dsn, dsn_option, without_secrets
from outbox_pipeline.inbox_audit.selection import AuditedConsumer, InboxOptions

# Without MODULE:APP, a command does not need the code that runs consumers.
if TYPE_CHECKING:
    from outbox_consumers import application


def inbox_table(context: click.Context, parameter: click.Parameter, given: str) -> str:
    """Return the value of --table. Under manage.py its default is the project's inbox."""
    if given and "%" in given:  # psycopg would take it for a placeholder
        raise UsageError("--table cannot contain a percent sign", remedy="choose another name")

    project = project_of(context)
    if project is not None and context.get_parameter_source("table") is ParameterSource.DEFAULT:
        return project.inbox or given
    return given


table_option = click.option(
    "--table",
    default=DEFAULT_TABLE,
    show_default=True,
    callback=inbox_table,
    help="Name of the inbox table, with or without a schema.",
)


def load_application(reference: str) -> application.Application:
    """Load MODULE:APP, looking in the current folder first."""
    from outbox_consumers import application

    sys.path.insert(0, str(Path.cwd()))
    return application.load(reference)


def _load_quietly(reference: str) -> application.Application:
    """Load MODULE:APP, and send whatever its module prints to stderr, so that --json stays valid."""
    with redirect_stdout(sys.stderr):
        return load_application(reference)


def application_options(reference: str, *, dsn: str = "", table: str | None = None) -> InboxOptions:
    """Return MODULE:APP, followed by --dsn and --table if the user specified them."""
    arguments = [reference]
    if dsn:
        arguments += ["--dsn", dsn]
    if table:
        arguments += ["--table", table]
    return InboxOptions(tuple(arguments), has_application=True)


def inbox_options(dsn: str, table: str, given: str = "") -> InboxOptions:
    """Return the --dsn and --table options for a suggested command, omitting default values.

    `given` is the DSN or @FILE that the user typed.
    """
    project = project_of(click.get_current_context())
    default_table = (project.inbox if project else None) or DEFAULT_TABLE
    arguments = () if table == default_table else ("--table", table)

    if given:
        return InboxOptions(("--dsn", given, *arguments))
    if not dsn or (project and _address(dsn) == _address(project.dsn.value)):
        return InboxOptions(arguments)
    return InboxOptions(("--dsn", without_secrets(dsn), *arguments), "password" in conninfo_to_dict(dsn))


@dataclass(frozen=True, slots=True)
class InboxTarget:
    """The inbox that a command acts on. `reference` and `app` are set if it was given as MODULE:APP."""

    dsn: Secret
    table: str
    options: InboxOptions
    reference: str | None = None
    app: application.Application | None = None
    jobs_name: str | None = None  # of the application

    def includes(self, consumer: str) -> bool:
        """Return whether `consumer` is selected. Every consumer is selected if no application was given."""
        return self.app is None or consumer in (self.app.name, self.jobs_name)


def pass_inbox(command: Callable[..., CommandResult]) -> Callable[..., CommandResult]:
    """Add [MODULE:APP], --dsn and --table to a command, and pass it an InboxTarget as `target`."""

    @click.argument("reference", metavar="[MODULE:APP]", required=False)
    @dsn_option
    @table_option
    @functools.wraps(command)
    def wrapper(*args: Any, reference: str | None, dsn: str, table: str, **given: Any) -> CommandResult:
        return command(*args, target=_find_target(reference, dsn, table), **given)

    return wrapper


def _find_target(reference: str | None, dsn: str, table: str) -> InboxTarget:
    """Take the database and the table from the application, unless --dsn or --table is given."""
    context = click.get_current_context()
    given_dsn = context.meta[GIVEN_DSN]
    if reference is None:
        return InboxTarget(Secret(dsn), table, inbox_options(dsn, table, given_dsn))
    if not _REFERENCE.fullmatch(reference):  # it may be a connection string, so the error does not show it
        raise UsageError(
            "the argument is not MODULE:APP", remedy="pass a value such as billing:app, or use --dsn"
        )

    from outbox_consumers.application import introspection

    app = _load_quietly(reference)
    given_table = None if context.get_parameter_source("table") is ParameterSource.DEFAULT else table
    options = application_options(reference, dsn=given_dsn, table=given_table)
    chosen_dsn, jobs_name = Secret(dsn) if given_dsn else app.dsn, introspection.jobs_name_of(app)
    return InboxTarget(chosen_dsn, given_table or app.table, options, reference, app, jobs_name)


def find_reference(target: InboxTarget, name: str) -> str | None:
    """Return the MODULE:APP string of a consumer, from the command line or the Django settings."""
    if target.reference:
        return target.reference

    project = project_of(click.get_current_context())
    if project is None:
        return None

    for reference in project.consumers:
        with suppress(OutboxError):  # a consumer that cannot be loaded must not spoil the report
            app = _load_quietly(reference)
            is_same_database = _address(app.dsn.value) == _address(target.dsn.value)
            if is_same_database and (app.name, app.table) == (name, target.table):
                return reference
    return None


def _address(dsn: str) -> list[object]:
    settings = conninfo_to_dict(dsn)
    return [settings.get(name) for name in ("service", "host", "hostaddr", "port", "dbname")]


_REFERENCE: Final = re.compile(r"[\w.]+:[\w.]+")  # a connection string has "=" or "://"
# If --inbox is a DSN, the record layout is unknown, so the id and type are read from commonly used headers.
_COMMON_HEADERS: Final = RecordLayout(
    type=("header:event_type", "header:eventType", "header:type", "header:ce_type"),
    header_encoding="connect_json",
)
_NO_EVENTS: Final = Subscription(other_types=Interest.NONE, untyped=Interest.NONE)  # of a plain job queue


def load_audited_consumer(
    inbox: str,
    *,
    inbox_table: str | None,
    consumer: str | None = None,
    topics: tuple[str, ...] = (),
    types: tuple[str, ...] = (),
    id_scope: str | None = None,
    needs_topics: bool = True,
) -> AuditedConsumer:
    """Describe the consumer to audit. Each option that is given overrides the application's own setting.

    Raises UsageError if a value is invalid.
    """
    found = _load_consumer(inbox, needs_topics=needs_topics)
    reads = found.subscription
    kinds = frozenset(kind.encode(errors="surrogateescape") for kind in types)
    if topics or (consumer and consumer != found.name):
        reads = replace(reads, topics=topics or reads.topics, has_all_topics=False)
    if kinds:
        reads = replace(reads, types=kinds, other_types=Interest.NONE)
    if id_scope:
        reads = replace(reads, id_rules=replace(reads.id_rules, scope=id_scope))
    elif id_scope is not None:
        reads = replace(reads, unscoped=True)
    for topic in reads.topics:
        _check_pattern(topic)

    if consumer and consumer != found.name:  # the application's group and jobs are not that consumer's
        found = AuditedConsumer(found.dsn, found.table, consumer, reads, found.given_dsn)
    return replace(found, table=inbox_table or found.table, subscription=reads)


def _load_consumer(inbox: str, *, needs_topics: bool) -> AuditedConsumer:
    if not _REFERENCE.fullmatch(inbox):
        dsn = Secret(consumer_dsn(inbox, "--inbox"))
        return AuditedConsumer(dsn, DEFAULT_TABLE, None, Subscription(layout=_COMMON_HEADERS), inbox)

    from outbox_consumers.application import introspection
    from outbox_consumers.application.receiver import group_of, receiver_of

    app = _load_quietly(inbox)
    receiver = receiver_of(app)
    group = None if receiver is None else group_of(receiver)
    return AuditedConsumer(
        app.dsn,
        app.table,
        app.name,
        introspection.subscription_of(app) if receiver or needs_topics else _NO_EVENTS,
        reference=inbox,
        group=group,
        jobs_name=introspection.jobs_name_of(app),
        consumer_name=None if receiver is None else introspection.consumer_name_of(receiver, app.table),
    )


def _check_pattern(topic: str) -> None:
    try:
        re.compile(topic)
    except re.error as error:
        raise UsageError(
            f"topic {topic!r} is neither a name nor a regular expression: {error}",
            remedy="use a value such as --topic orders or --topic '^shop[.]'",
        ) from None
