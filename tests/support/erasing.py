"""Ways past the trigger of `outbox.rows: kept`, for tests that need rows to be gone."""

from typing import Final, LiteralString

# What `apply` does for `outbox.rows: deleted`.
DISABLE_TRIGGER: Final = "ALTER TABLE outbox DISABLE TRIGGER keep_rows"
_ALLOWED: Final = " WHERE set_config('outbox.allow_delete', 'on', true) = 'on'"


def on_purpose(statement: LiteralString) -> LiteralString:
    """Return a statement with a condition that is always true, and that lets it delete rows of the outbox."""
    if " WHERE " in statement:
        return statement.replace(" WHERE ", f"{_ALLOWED} AND ", 1)
    return statement + _ALLOWED
