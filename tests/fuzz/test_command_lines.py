"""Any value of any option ends in a result or in one line. PostgreSQL and Kafka run; Connect does not."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from hypothesis import strategies as st

from fixtures.relay import NewRelayed
from fuzz.hostile_values import ADDRESSES, NUMBERS, QUANTITIES, TEXTS, TIMES, any_of
from fuzz.runner import SECRET, fuzz, outboxctl
from outbox_pipeline import cli

# An argument cannot hold NUL. Without a slash it names no file outside the test's folder.
WORDS = TEXTS.map(lambda text: text.replace("\0", "").replace("/", "")) | any_of(
    "order", "{}", "1", "large", "@large", "@absent", "-", *TIMES, *QUANTITIES
)
# Values that are connected to, imported or executed are not random.
URLS = (*ADDRESSES, f"http://u:{SECRET}@127.0.0.1:1", "http://127.0.0.1:1/\udcff\n", "@large", "@absent")
CHOSEN = {
    "dsn": ("", "=", "\udcff", "port=x", "connect_timeout=x", f"password='{SECRET}", "@large", "@absent"),
    "url": URLS,
    "kafka": ("", "127.0.0.1:1", "127.0.0.1:x"),
    "notify": URLS,
    "reference": ("absent:app", ":", ".:.", ".a:b", "json:loads", "json:\x1b", "\udcff:a"),
    "on_change": ("true",),
}
# Appended, so that a command ends by itself and leaves the pipeline as it is.
ENDINGS = {
    "watch": ("--maintenance-every", "never"),
    "relay": ("--init", "--dry-run"),
    "connectors register": ("--wait", "0"),
    "support-bundle": ("--offline",),
    "tail": ("--timeout", "0.01"),
    "status": ("--interval", "0.2", "--no-history"),
    **dict.fromkeys(("apply", "destroy", "switch", "reshard", "recover", "replay", "send"), ("--dry-run",)),
}
LEFT_OUT = ("maintenance", "heartbeat_only")  # with these the watch would run


def values(parameter: click.Parameter) -> st.SearchStrategy[str]:
    if parameter.name in CHOSEN:
        return st.sampled_from(CHOSEN[parameter.name])
    if isinstance(parameter.type, click.Choice):
        return st.sampled_from([*parameter.type.choices, "\x1b"])
    return any_of(*NUMBERS) if parameter.type.name.startswith(("integer", "float")) else WORDS


def words(parameter: click.Parameter) -> st.SearchStrategy[tuple[str, ...]]:
    if not isinstance(parameter, click.Option):
        return st.tuples(values(parameter))
    name = st.just(parameter.opts[-1])
    return st.tuples(name) if parameter.is_flag else st.tuples(name, values(parameter))


@st.composite
def command_lines(draw: st.DrawFn, paths: list[list[tuple[str, click.Command]]]) -> list[str]:
    line: list[str] = []
    path = draw(st.sampled_from(paths))
    for name, command in path:
        chosen = [one for one in command.params if one.required]
        if optional := [one for one in command.params if not one.required and one.name not in LEFT_OUT]:
            chosen += draw(st.lists(st.sampled_from(optional), max_size=3))
        line += [name, *(word for one in chosen for word in draw(words(one)))]
    return [*line, *ENDINGS.get(" ".join(name for name, _ in path), ())]


def commands(group: click.Group) -> Iterator[list[tuple[str, click.Command]]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        for rest in commands(command) if isinstance(command, click.Group) else [[]]:
            yield [(name, command), *rest]


@pytest.mark.slow
def test_fuzzed_command_lines_give_a_result_or_a_one_line_error(
    new_relayed: NewRelayed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    relayed = new_relayed(connect={"url": "http://127.0.0.1:1"})
    database = relayed.site.database
    for name, value in {**database.server.environ, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # restores the path, which `consume` extends
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    with Path("large").open("wb") as file:
        file.truncate(400_000_000)
    assert outboxctl("inbox", "init", "--webhooks") == 0

    def check(example: tuple[list[str], bool]) -> None:
        line, as_json = example
        Path("new.yaml").unlink(missing_ok=True)
        path = "new.yaml" if line[0] in ("init", "adopt") else str(relayed.path)
        outboxctl(*["--json"] * as_json, "-f", path, *line)

    fuzz(st.tuples(command_lines(list(commands(cli.cli))), st.booleans()), check, examples=150)
