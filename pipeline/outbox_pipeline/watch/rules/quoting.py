"""Quote names and values for SQL statements that a person will paste."""

from __future__ import annotations

from psycopg import sql


def quoted(text: str) -> str:
    """Quote a value for a SQL statement that a person will paste."""
    return sql.Literal(text).as_string(None).strip()


def identifier(name: str) -> str:
    """Quote a name for a SQL statement that a person will paste, if it needs it."""
    plain = (
        name.isascii() and name.replace("_", "a").isalnum() and name == name.lower() and not name[0].isdigit()
    )
    return name if plain else '"' + name.replace('"', '""') + '"'


def table(name: str) -> str:
    """Quote `schema.table` for a SQL statement that a person will paste."""
    schema, _, relation = name.partition(".")
    return f"{identifier(schema)}.{identifier(relation)}"
