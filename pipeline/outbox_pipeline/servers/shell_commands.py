"""Build safely quoted shell commands to suggest to the user in messages."""

from __future__ import annotations

import shlex

from psycopg.conninfo import make_conninfo


def shell_word(text: str) -> str:
    """Quote a string as a single shell argument.

    A string with control characters is written in the $'...' syntax of bash and zsh. Any quote character in
    such a string becomes an octal escape. A shell that lacks this syntax then gets the wrong text, but cannot
    mistake any of it for a command.
    """
    if text.isprintable():
        return text if shlex.quote(text) == text else "'" + text.replace("'", r"'\''") + "'"
    return "$'" + "".join(_octal_if_special(byte) for byte in text.encode(errors="replace")) + "'"


def _octal_if_special(byte: int) -> str:
    return chr(byte) if 0x20 <= byte < 0x7F and byte not in b"'\\" else f"\\{byte:03o}"


def psql(statement: str, database: str = "") -> str:
    """Return the psql command line that runs a statement, quoted for a shell."""
    if "=" in database or "://" in database:  # psql would mistake the name for a connection string
        database = make_conninfo(dbname=database)
    where = f" -d {shell_word(database)}" if database else ""
    return f"psql{where} -c {shell_word(statement)}"
