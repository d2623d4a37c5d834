"""`outboxctl`, the command line. Only this package uses click.

Each command parses its arguments, calls an operation and returns the result. Commands are imported only when
they are called, so that `outboxctl --help` is fast.
"""

from __future__ import annotations

import errno
import importlib
import os
import sys
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem

from outbox_connectors.errors import ExitCode, Failed, OutboxError, Unreachable, UsageError
from outbox_connectors.shared.service.signals import Interruption, require_posix
from outbox_connectors.shared.text.escaping import escaped
from outbox_connectors.shared.text.masking import Secret, without_passwords
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.cli import output
from outbox_pipeline.cli.output import CommandResult

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from outbox_connectors.definition import Definition
    from outbox_pipeline.adopt.observation import Observer
    from outbox_pipeline.live_pipeline import Pipeline

# heading in --help -> name -> (module:attribute, line in --help)
_GROUPS: dict[str, dict[str, tuple[str, str]]] = {
    "Everyday commands": {
        "status": ("status:status", "Show the state of the pipeline and what to do about any problem."),
        "plan": ("provision:plan", "Show what differs between the definition file and the live system."),
        "apply": ("provision:apply", "Create or change the pipeline's objects, and check that it delivers."),
        "watch": ("watch:watch", "Monitor the pipeline and keep its slot advancing."),
        "relay": ("relay:relay_", "Publish rows of the outbox to Kafka or RabbitMQ, without Kafka Connect."),
        "consume": ("consumers.consume:consume", "Run a consumer application."),
        "check": ("consumers.deployment:check", "Check how a consumer's new code would handle real events."),
        "tail": ("events:tail", "Print the events that arrive on Kafka."),
        "send": ("events:send", "Write one event into the outbox."),
    },
    "Setting up": {
        "init": ("definition_file:init", "Write a commented definition file to start with."),
        "adopt": ("adopt:adopt", "Write a definition file for an outbox that already exists."),
        "ddl": ("provision:ddl", "Print the SQL that creates the outbox tables, for a migration."),
        "inbox": ("consumers.inbox:inbox", "Create, inspect and maintain a consumer's inbox table."),
        "render": ("provision:render", "Print the connector's configuration."),
        "doctor": ("checks:doctor", "Check server, privileges, connector and versions for known problems."),
    },
    "When something is wrong": {
        "runbook": ("alerts:runbook_", "Print what to do about a verdict or an alert, or a guide."),
        "trace": ("trace:trace_", "Trace an event from the outbox through Kafka to its consumers."),
        "audit": ("audit:audit_", "Compare the event ids in the outbox, the topics and an inbox."),
        "recover": (
            "recovery:recover_",
            "Publish missing events, and recover from a lost slot or a restore.",
        ),
        "write-off": ("recovery:write_off_", "Accept the loss of missing events and record the reason."),
        "replay": ("retained_rows:replay_", "Publish retained events again, with the same ids."),
        "rewind": (
            "consumers.rewind:rewind_",
            "Rewind a consumer group so that it reads earlier events again.",
        ),
        "dead-letters": ("consumers.dead_letters:dead_letters", "List, retry and discard dead letters."),
        "slots": ("status:slots", "List every slot on the server and the WAL it keeps."),
    },
    "Operating": {
        "connectors": ("connectors:connectors", "Register, inspect and control connectors on Kafka Connect."),
        "webhooks": ("consumers.webhooks:webhooks", "Manage webhook endpoints and their deliveries."),
        "alerts": ("alerts:alerts", "Print Prometheus alert rules for the pipeline."),
        "dashboard": ("alerts:dashboard", "Print the Grafana dashboard as JSON."),
        "prune": (
            "retained_rows:prune_",
            "Remove old, delivered rows, and create daily partitions.",
        ),
        "switch": ("cutover:switch_", "Switch a live outbox from the connector to the relay, or back."),
        "reshard": ("cutover:reshard_", "Change the number of slots and connectors of a live outbox."),
        "failover-check": ("checks:failover_check", "Check whether a standby can be promoted safely."),
        "destroy": ("provision:destroy", "Remove the objects that apply created."),
    },
    "About outboxctl": {
        "completion": ("about:completion", "Print the completion script for bash, zsh or fish."),
        "schema": ("definition_file:schema", "Print the JSON Schema of the definition file."),
        "support-bundle": ("about:support_bundle", "Collect bug report data with secrets masked."),
    },
}
COMMANDS = {name: command for group in _GROUPS.values() for name, command in group.items()}

_OF_A_CLUSTER = ("status", "watch")  # with --url alone, these show all of its connectors
_OWN_FILE_OPTION = frozenset({"connectors", "adopt"})  # these commands have their own --file and --url


@dataclass(frozen=True, slots=True)
class Project:
    """Django project settings for `manage.py outboxctl`, such as the defaults of --dsn, -f and --table."""

    dsn: Secret  # also replaces postgres.admin
    definition_file: Path | None
    inbox: str | None
    consumers: tuple[str, ...]  # as MODULE:APP

    def with_login(self, definition: Definition) -> Definition:
        """Return the definition with the project's DSN. Raises UsageError if the database names differ."""
        from psycopg.conninfo import conninfo_to_dict

        database = conninfo_to_dict(self.dsn.value).get("dbname")  # None if it is set in a service file
        if database not in (None, definition.postgres.database):
            raise UsageError(
                f"the project's database is {database}, "
                f"but the definition specifies {definition.postgres.database}",
                remedy="use the same database in DATABASES and in the definition",
            )
        return replace(definition, postgres=replace(definition.postgres, admin=self.dsn))


@dataclass
class Invocation:
    """The global command-line options, passed to every command."""

    files: tuple[Path, ...]
    json: bool
    debug: bool
    connector: str | None = None
    url: str | None = field(default=None, repr=False)
    command: str | None = None
    slot: str | None = None
    disk_sizes: tuple[str, ...] = ()
    project: Project | None = None
    has_file: bool = True  # False if no file was specified, and the default one does not exist
    _definition: Definition | None = field(default=None, repr=False)

    @property
    def several(self) -> bool:
        """Whether the command was given several pipelines.

        True if -f specifies a folder or more than one file, or if `status` or `watch` is run with --url
        alone. Always false with --connector or --slot.
        """
        if self.connector or self.slot:
            return False
        if self.url and self.command in _OF_A_CLUSTER:
            return True
        return len(self.files) > 1 or os.path.isdir(self.files[0])

    @property
    def file(self) -> Path:
        """The path of the definition file.

        Raises UsageError if -f was given a folder or more than one file.
        """
        if self.several:
            remedy = (
                "pass one file with -f; only plan, status, watch and trace accept a folder or several files"
            )
            raise UsageError(f"{self.command} works on one pipeline", remedy=remedy)
        return self.files[0]

    def refuse_for_several(self, options: dict[str, bool]) -> None:
        """Raise UsageError for an option that was given together with several pipelines.

        `options` maps the name of each option that needs a single pipeline to whether it was given.
        """
        for option, given in options.items():
            if given and self.several:
                raise UsageError(
                    f"{option} works on one pipeline", remedy="select one with -f or --connector"
                )

    def load_definition(self) -> Definition:
        """Return the definition, loading it on the first call.

        With --connector, --url or --slot, the definition is derived by querying the servers. A Django
        project's DSN and --disk-size override its values. Raises an error if the command requires Kafka but
        the pipeline has another destination.
        """
        if self._definition is None:
            from outbox_connectors.definition_file import loading
            from outbox_pipeline.cli.disk_sizes import with_disk_sizes

            if self.observes:
                definition = self.observer().fetch_definition(self.connector, self.slot)
            else:
                definition = loading.load(self.file, os.environ)
            if self.project is not None:
                definition = self.project.with_login(definition)
            (self._definition,) = with_disk_sizes([definition], self.disk_sizes)
        _refuse_unsupported(self._definition, str(self.command))
        return self._definition

    def open_pipeline(self, *, waits_for_locks: bool = True) -> AbstractContextManager[Pipeline]:
        """Open the pipeline's connections, in a session that is named after the command."""
        from outbox_pipeline.live_pipeline import open_pipeline

        return open_pipeline(
            self.load_definition(),
            f"outboxctl {self.command}",
            output.print_progress,
            waits_for_locks=waits_for_locks,
        )

    def show(self, result: CommandResult) -> None:
        """Print a result now. Commands use this only for output that must appear before they return."""
        output.show(result, as_json=self.json)

    def tell(self, text: str) -> None:
        """Print a line of the result now. With --json it goes to stderr, and is not part of the document."""
        self.show(CommandResult(None, (), notes=[output.Line(text, stderr=self.json)]))

    @property
    def can_ask(self) -> bool:
        return not self.json and sys.stdin.isatty()

    def ask_consent(self, question: str, what: str) -> bool:
        """Ask `question` on the terminal, and return whether the answer is yes.

        Raises UsageError without a terminal or with --json, so that a script cannot hang or confirm by
        accident. `what` is the name of the command, for the error message.
        """
        if not self.can_ask:
            problem = f"{what} cannot ask for confirmation without a terminal or with --json"
            raise UsageError(problem, remedy="add --yes")
        return click.confirm(escaped(question), err=True)

    def confirm(self, question: str, what: str, *, yes: bool) -> None:
        """Ask for consent unless `yes` is set. Raises Failed if the answer is no."""
        if not (yes or self.ask_consent(question, what)):
            raise Failed(f"{what} was not confirmed, so nothing was changed")

    @property
    def observes(self) -> bool:
        """Whether the command is read-only because it inspects an externally managed connector or slot."""
        return bool(self.connector or self.slot or (self.url and self.command not in ("connectors", "adopt")))

    def observer(self) -> Observer:
        """Return an Observer, which derives definitions from the servers when there is no file."""
        from outbox_pipeline.adopt.observation import Observer

        return Observer(
            self.url, str(self.command), os.environ, output.print_progress, self.definition_for_logins
        )

    @cached_property
    def definition_for_logins(self) -> Definition | None:
        """The definition that supplies connection settings to commands that do not require a file.

        The value is None if there is no file. If the file is invalid, a warning is printed and the value is
        None.
        """
        from outbox_connectors.definition_file import loading

        if len(self.files) > 1 or not os.path.isfile(self.files[0]):
            return None
        try:
            definition = loading.load(self.files[0], os.environ)
        except OutboxError as error:
            output.print_warning(f"ignoring the definition's credentials and TLS settings: {error}")
            return None
        if self.project is None:
            return definition
        return replace(definition, postgres=replace(definition.postgres, admin=self.project.dsn))

    def require(self, option: str, given: object = True) -> None:
        """Raise UsageError if an option was given that the destination does not support."""
        if given:
            _refuse_unsupported(self.load_definition(), option)


def project_of(context: click.Context) -> Project | None:
    """Return the Django project if the command was started through manage.py, or else None."""
    invocation = context.find_object(Invocation)
    return None if invocation is None else invocation.project


def _refuse_unsupported(definition: Definition, what: str) -> None:
    from outbox_pipeline.destinations import destination_of
    from outbox_pipeline.destinations.protocol import NEED_KAFKA

    if what in NEED_KAFKA and (remedy := destination_of(definition).unsupported.get(what)):
        raise definition.needs_kafka(what, str(remedy))


_DEBUG = "--debug shows the traceback"
pass_invocation = click.make_pass_decorator(Invocation)


class LazyGroup(click.Group):
    """Imports a command's module only when the command is needed, and prints the command's result."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, attribute = COMMANDS[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(f"{__name__}.{module}"), attribute)
        assert isinstance(command, click.Command)
        return command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, rejecting a repeated option that takes only one value."""
        names = [word.partition("=")[0] for word in takewhile("--".__ne__, args) if word.startswith("-")]
        if not ctx.resilient_parsing and len(set(names)) < len(names):
            self._refuse_repetition(ctx, args)
        return super().parse_args(ctx, args)

    def _refuse_repetition(self, ctx: click.Context, args: list[str]) -> None:
        """Raise UsageError if click would silently discard all but the last value of a repeated option."""
        command: click.Command = self
        seen = set()
        words = takewhile("--".__ne__, args)
        for word in words:
            name, equals, _ = word.partition("=")
            option = next((param for param in command.params if name in param.opts), None)
            if not isinstance(option, click.Option):
                if isinstance(command, click.Group):  # the word may name a subcommand, with its own options
                    command = command.get_command(ctx, word) or command
                continue

            if option in seen and not (option.multiple or option.is_flag):
                raise UsageError(f"{name} takes one value here", remedy="pass it only once")
            seen.add(option)
            if not (option.is_flag or equals):
                next(words, None)  # skip the option's value

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in COMMANDS and not ctx.resilient_parsing:
            from outbox_connectors.errors import nearest

            raise UsageError(f"No such command {args[0]!r}", remedy=nearest(args[0], COMMANDS))
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Run the command, print its result, and return its exit code."""
        try:
            result = self.run_command(ctx)
            ctx.obj.show(result)
        except BrokenPipeError as error:
            # `standard_output` handles a closed stdout, so this error comes from a network connection. Click
            # would assume that stdout was closed and exit without a message.
            raise Failed("a connection was closed by its peer", remedy=_DEBUG) from error
        return result.exit_code

    def run_command(self, ctx: click.Context) -> CommandResult:
        """Run the command, and return its result without printing it."""
        result: CommandResult = super().invoke(ctx)
        return result

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = [name for name in COMMANDS if name.startswith(incomplete)]
        options = click.Command.shell_complete(self, ctx, incomplete)  # a Group would import every command
        return [*(CompletionItem(name, help=COMMANDS[name][1]) for name in names), *options]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for heading, group in _GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in group.items()])


@click.group(
    cls=LazyGroup,
    invoke_without_command=True,
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Exit: 0 ok, 1 failed, 2 usage, 3 different, 4 warning, 5 critical, 6 unreachable, 7 refused.\n\n"
    "\b\nTo read a page that a message refers to: outboxctl runbook docs/PAGE.md",
)
@click.option(
    "-f",
    "--file",
    "files",
    type=click.Path(path_type=Path, readable=False),
    multiple=True,
    envvar="OUTBOX_FILE",
    default=[Path("outbox.yaml")],
    show_default=True,
    show_envvar=True,
    help="Definition file. plan, status, watch and trace also accept a folder or several -f options.",
)
@click.option("--connector", metavar="NAME", help="Inspect this connector without a definition file.")
@click.option(
    "--url",
    metavar="URL",
    help="Address of Kafka Connect. All PostgreSQL connectors are inspected unless --connector is given. If "
    "there is no definition file, status and doctor default to $OUTBOX_CONNECT_URL.",
)
@click.option(
    "--slot", metavar="NAME", help="Inspect this replication slot, regardless of which program reads it."
)
@click.option(
    "--disk-size",
    "disk_sizes",
    metavar="[HOST:PORT=]SIZE",
    multiple=True,
    help="Size of the database server's disk, such as 200GB. The status, watch and slots commands use it to "
    "estimate when the disk will be full. For several servers, repeat the option and identify each "
    "server by the HOST:PORT in its connectors' configuration.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as a JSON document.")
@click.option("--debug", is_flag=True, help="Show the traceback of an error.")
@click.version_option(package_name="outbox-pipeline", prog_name="outboxctl")
@click.pass_context
def cli(
    ctx: click.Context,
    files: tuple[Path, ...],
    connector: str | None,
    url: str | None,
    slot: str | None,
    disk_sizes: tuple[str, ...],
    as_json: bool,
    debug: bool,
) -> object:
    """Provision, watch and run a transactional outbox: PostgreSQL -> Debezium -> Kafka."""
    command, url = ctx.invoked_subcommand or "status", checked_url(url)
    if connector and not (url := url or os.environ.get("OUTBOX_CONNECT_URL")):
        raise UsageError("--connector and --url must be used together", remedy="pass both options")
    if slot and url and not connector:
        raise UsageError("--slot with --url needs --connector", remedy="add --connector, or omit --url")

    project: Project | None = ctx.obj
    # A file that the user specified must exist. Falling back to the URL could report on the wrong pipeline.
    has_file = ctx.get_parameter_source("files") is not ParameterSource.DEFAULT or os.path.lexists(files[0])
    if ctx.invoked_subcommand in ("status", "doctor") and not (url or slot or project or has_file):
        url = os.environ.get("OUTBOX_CONNECT_URL") or None

    invocation = Invocation(
        files, as_json, debug, connector, url, command, slot, disk_sizes, project, has_file
    )
    ctx.obj = invocation

    if project is not None and (invocation.several or invocation.observes or command == "adopt"):
        raise UsageError("manage.py supports only the project's pipeline", remedy="run outboxctl itself")
    if invocation.observes:
        from outbox_pipeline.servers.postgres.shell_commands import WITHOUT_FILE

        if command not in WITHOUT_FILE:
            raise UsageError(
                f"{command} needs a definition file", remedy=f"create it with {outboxctl('adopt')}"
            )

    if ctx.invoked_subcommand:
        return None

    # Without a command, --connector, --url and --slot stand for `status`.
    status = cli.get_command(ctx, command)
    if status is None or not invocation.observes:
        ctx.fail("Missing command.")
    return ctx.invoke(status)


def checked_url(url: str | None) -> str | None:
    """Return the value of --url. Raises UsageError if it contains a password."""
    if url is not None and without_passwords(url) != url:
        raise UsageError(
            "--url contains a password that every user of this machine can read",
            remedy="pass only the address to --url, and put the credentials in connect.auth in the "
            "definition, or in $OUTBOX_CONNECT_URL",
        )
    return url


def _with_global_options_first(arguments: list[str]) -> list[str]:
    """Return the arguments with the global options moved to the front, so that they may follow the command.

    --file, --connector and --url are not moved if any argument is the name of a command in _OWN_FILE_OPTION.
    Nothing after `--` is moved.
    """
    with_value = ["-f", "--disk-size"]
    if _OWN_FILE_OPTION.isdisjoint(arguments):
        with_value += ["--file", "--connector", "--url"]

    end = arguments.index("--") if "--" in arguments else len(arguments)
    front, rest, words = [], [], arguments[:end]
    while words:
        word = words.pop(0)
        if word in with_value and words:
            front += [word, words.pop(0)]
        elif word in ("--json", "--debug") or ("=" in word and word.partition("=")[0] in with_value):
            front.append(word)
        else:
            rest.append(word)
    return [*front, *rest, *arguments[end:]]


def _as_usage_error(error: click.ClickException) -> UsageError:
    path = error.ctx.command_path.split()[1:] if isinstance(error, click.UsageError) and error.ctx else []
    return UsageError(error.format_message().rstrip("."), remedy=f"see {outboxctl('{} --help', path)}")


def main(argv: list[str] | None = None) -> None:
    """Run `outboxctl` and raise SystemExit.

    Use this entry point if the process may keep running after the command.
    """
    sys.exit(run(sys.argv[1:] if argv is None else argv, Interruption()))


def run(argv: list[str], interruption: Interruption, project: Project | None = None) -> int:
    """Run `outboxctl` and return its exit code.

    A command that fails after Ctrl-C is reported as interrupted. `tail` and `watch` exit normally on Ctrl-C.
    """
    output.begin()
    arguments = _with_global_options_first(argv)
    # The flags are needed even if click fails before it has parsed them.
    debug, as_json = "--debug" in arguments, "--json" in arguments

    try:
        require_posix("outboxctl")
        colour = False if os.environ.get("NO_COLOR") else None
        defaults = {"files": [project.definition_file]} if project and project.definition_file else None
        code = cli.main(
            arguments, "outboxctl", standalone_mode=False, color=colour, obj=project, default_map=defaults
        )
    except click.exceptions.Abort:
        return report_interruption(as_json=as_json)
    except Exception as error:
        if interruption.received:
            return report_interruption(as_json=as_json)
        if debug and not isinstance(error, click.ClickException):
            raise
        return _report_error(error, as_json)

    if interruption.received and code:  # the command handled the interruption as an ordinary failure
        return report_interruption(as_json=False)  # the JSON document of that failure is already printed
    return code if isinstance(code, int) else ExitCode.OK


def report_interruption(*, as_json: bool) -> int:
    """Report that the command was interrupted; return the exit code."""
    error = Failed("interrupted; completed steps are kept", remedy="run the command again to continue")
    output.show(output.failure(error), as_json=as_json)
    return ExitCode.FAILED


def as_own_error(error: Exception) -> Exception:
    """Convert a psycopg or confluent-kafka exception to an OutboxError. Other exceptions pass through.

    This does not load either library, because a library that has not been imported cannot have raised the
    error.
    """
    if isinstance(error, ImportError) and "no pq wrapper" in str(error):
        return Failed(
            "libpq, the client library of PostgreSQL, cannot be loaded",
            remedy="run pip install 'psycopg[binary]', or install libpq (Debian: libpq5)",
        )

    if "psycopg" in sys.modules:
        import psycopg

        if isinstance(error, psycopg.Error):
            from outbox_pipeline.servers import postgres

            return postgres.failure(error)

    if "confluent_kafka" in sys.modules:
        from confluent_kafka import KafkaException

        from outbox_connectors.shared.kafka.watermarks import LEADER_MOVED

        if isinstance(error, KafkaException):
            if error.args[0].code() in LEADER_MOVED:
                problem = f"a partition's leader is changing: {error.args[0].str()}"
                return Unreachable(problem, where="Kafka", remedy="run it again")
            return Failed(error.args[0].str(), where="Kafka", remedy=_DEBUG)
    return error


def _report_error(error: Exception, as_json: bool) -> int:
    """Print the error that a command raised, and return the exit code.

    An unexpected error, or a failure to write the result, is printed as text even with --json.
    """
    # From click 8.2 on, a group without a command raises this error. Before, it prints its help and exits.
    if isinstance(error, click.UsageError) and type(error).__name__ == "NoArgsIsHelpError":
        error.show()
        return ExitCode.USAGE

    if isinstance(error, click.ClickException):
        error = _as_usage_error(error)
    if isinstance(error, UnicodeEncodeError) and error.encoding == "utf-8":
        # Python decodes invalid UTF-8 input to lone surrogates, which cannot be encoded again later.
        error = UsageError(
            "an argument, environment variable or name is not UTF-8 text", remedy="encode it as UTF-8"
        )
    error = as_own_error(error)

    if isinstance(error, OutboxError):
        output.show(output.failure(error), as_json=as_json)
        return error.exit_code

    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EIO, errno.EBADF):
        problem = f"the result could not be written: {error.strerror}"
    else:
        problem = f"internal error: {type(error).__name__}: {error}; run again with --debug and report it"
    output.show(output.failure(Failed(problem)), as_json=False)
    return ExitCode.FAILED
