"""Command-line options that may contain secrets.

Process arguments are visible to every user of a machine, so these options can be read from a file instead.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import click
import psycopg
from click.core import ParameterSource
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.cli import Invocation, project_of
from outbox_pipeline.servers.postgres import logins

GIVEN_DSN: Final = "outboxctl.dsn"  # the key in `click.Context.meta` of --dsn as it was typed
_MAX_FILE_BYTES: Final = 65_536
_LIBPQ_SECRETS: Final = (
    "password",
    "sslpassword",
    "oauth_client_secret",
    "scram_client_key",
    "scram_server_key",
)
# Matches credentials, a query string, or a path segment long enough to be a token (as in Slack webhooks).
_URL_SECRET = re.compile(r"[@?]|(?<!/)/[^/]{20}")


def _read_value_file(reference: str, option: str) -> str:
    """Read the file given as `@FILE` in `reference`, and return its text without surrounding whitespace.

    Raises UsageError, mentioning `option`, if the file is unreadable, empty, too large or not UTF-8.
    """
    try:
        with Path(reference[1:]).open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror}", where=f"{option} {reference}") from None

    if not content.strip() or len(content) > _MAX_FILE_BYTES:
        problem = f"has more than {_MAX_FILE_BYTES:,} bytes" if content.strip() else "is empty"
        raise UsageError(problem, where=f"{option} {reference}", remedy="put only the value in the file")
    try:
        return content.decode("utf-8-sig").strip()
    except UnicodeDecodeError:
        raise UsageError(
            "is not UTF-8 text", where=f"{option} {reference}", remedy="save it as UTF-8"
        ) from None


def connection_string(given: str, option: str) -> str:
    """Return the connection string from an option value, which is either a DSN or `@FILE`.

    Raises UsageError if the string is invalid, or if a password is given directly on the command line.
    """
    from_file = given.startswith("@")
    dsn = _read_value_file(given, option) if from_file else given

    try:
        settings = conninfo_to_dict(dsn)
    except (psycopg.ProgrammingError, UnicodeError):
        remedy = "use the form host=… port=… user=… or postgresql://user@host:port/database"
        raise UsageError(f"{option} is not a valid libpq connection string", remedy=remedy) from None

    if not from_file and any(settings.get(name) for name in _LIBPQ_SECRETS):
        raise UsageError(
            f"{option} contains a password that every user of this machine can read",
            remedy=f"put the connection string into a file and pass {option} @FILE, or use PGPASSWORD",
        )
    return dsn


def without_secrets(dsn: str) -> str:
    """Remove the secrets from a connection string, so that it can be printed or used in a command."""
    settings = {name: value for name, value in conninfo_to_dict(dsn).items() if name not in _LIBPQ_SECRETS}
    return make_conninfo("", **settings)


def consumer_dsn(given: str, option: str) -> str:
    """Like `connection_string`, but for a consumer's database. Also applies `logins.for_consumer`."""
    dsn = connection_string(given, option)
    context = click.get_current_context(silent=True)
    invocation = context.find_object(Invocation) if context else None
    if invocation is None or invocation.definition_for_logins is None:
        return dsn
    return logins.for_consumer(Secret(dsn), invocation.definition_for_logins).value


def _dsn(context: click.Context, parameter: click.Parameter, given: str) -> str:
    """Return the connection string of --dsn. Under manage.py, the default is the project's database."""
    context.meta[GIVEN_DSN] = given
    project = project_of(context)
    if project is not None and not given:
        return project.dsn.value
    return consumer_dsn(given, "--dsn")


def _webhook(context: click.Context, parameter: click.Parameter, given: str) -> str:
    """Return the URL of --notify, reading it from the file if it is given as `@FILE`.

    Raises UsageError if a URL given on the command line appears to contain a secret. A URL from the
    environment is not checked.
    """
    if given.startswith("@"):
        return _read_value_file(given, "--notify")
    if context.get_parameter_source("notify") is ParameterSource.COMMANDLINE and _URL_SECRET.search(given):
        raise UsageError(
            "--notify seems to contain a token that every user of this machine can read",
            remedy="put the URL into a file and pass --notify @FILE, or set OUTBOX_NOTIFY_URL",
        )
    return given


dsn_option = click.option(
    "--dsn",
    default="",
    metavar="TEXT|@FILE",
    callback=_dsn,
    help="libpq connection string of the consumer's database. Use @FILE if it contains a password. "
    "PG* variables and ~/.pgpass supply any missing parameters.",
)
notify_option = click.option(
    "--notify",
    default="",
    metavar="URL|@FILE",
    envvar="OUTBOX_NOTIFY_URL",
    show_envvar=True,
    callback=_webhook,
    help="Post verdict changes to this webhook. "
    "If the URL contains a token, use @FILE or the environment variable.",
)
