"""Ways past the trigger of `outbox.rows: kept`, for tests that need rows to be gone."""

from typing import Final

# A condition that is always true, and lets the statement that has it delete rows of the outbox.
ON_PURPOSE: Final = "set_config('outbox.allow_delete', 'on', true) = 'on'"
# What `apply` does for `outbox.rows: deleted`.
DISABLE_TRIGGER: Final = "ALTER TABLE outbox DISABLE TRIGGER keep_rows"
