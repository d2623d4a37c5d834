"""A shell gives a program exactly the values that a printed command was built from."""

from __future__ import annotations

import subprocess

from hypothesis import example, given, settings
from hypothesis import strategies as st

from outbox_connectors.shared.text import shell

NAMES = st.text(st.sampled_from("a '\"\\$`();&|*~!{}#\n\t\x1bä="), max_size=8)


def arguments(line: shell.Command) -> list[str]:
    script = f"show() {{ printf '%s\\0' \"$@\"; }}; GIVEN=given; {line}"
    return (
        subprocess.run(["bash", "-c", script], capture_output=True, check=True)
        .stdout.decode()
        .split("\0")[:-1]
    )


@settings(max_examples=50)
@given(NAMES, st.lists(NAMES, max_size=3))
@example("$(exit 1)", ["{}", ""])
def test_quoted_shell_arguments_reach_the_program_unchanged(name: str, others: list[str]) -> None:
    variable = shell.ShellVariable("GIVEN", suffix=name)
    assert arguments(shell.command("show {} --to {} {}", name, variable, others)) == [
        name,
        "--to",
        f"given{name}",
        *others,
    ]


def test_a_name_starting_with_a_dash_is_not_an_option_in_a_printed_shell_command() -> None:
    assert str(shell.command("stop {} --force", "--url=http://other")) == "stop --force -- --url=http://other"
    assert str(shell.command("adopt --connector {}", "-x")) == "adopt --connector -x"


def test_printed_shell_commands_quote_names_that_zsh_would_expand() -> None:
    assert str(shell.command("show {} {} {}", "=ls", "a:=ls", "a=ls")) == "show '=ls' 'a:=ls' a=ls"
