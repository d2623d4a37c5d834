"""What the text of a statement says about its transaction."""

from __future__ import annotations

import pytest

from outbox_consumers.handlers.statements import StatementKind, kind_of

STATEMENTS = {
    StatementKind.REFUSED: (
        "COMMIT",
        "  commit;",
        "Rollback",
        "END",
        "abort work",
        "COMMIT AND CHAIN",
        "PREPARE TRANSACTION 'x'",
        "ROLLBACK WORK",
        "ROLLBACK TRANSACTION AND CHAIN",
        "/* done */ COMMIT",
        "SELECT 'it''s'; -- now\nROLLBACK; INSERT INTO t VALUES (1)",
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY",
        "SET default_transaction_read_only = on",
    ),
    StatementKind.SETTING: ("SET LOCAL app.tenant = 'a;b';", "set transaction isolation level serializable"),
    StatementKind.PLAIN: (
        "ROLLBACK TO SAVEPOINT a",
        "rollback  work  to a",
        "PREPARE q AS SELECT 1",
        "SELECT set_config('app.tenant', %s, true)",
        'SELECT pg_catalog."set_config"(%s, %s, true)',
        "SELECT pg_notify('a', 'b')",
        "CREATE TEMP TABLE t (n int) ON COMMIT DROP",
        "SET LOCAL a.b = 1; INSERT INTO t VALUES (1)",
        "DO $x$ BEGIN NULL; ROLLBACK; END $x$",
        "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END",
        "",
        "INSERT INTO commit VALUES (1);",
        "\n  UPDATE t\nSET n = CASE WHEN a THEN 1 END",
        "(SELECT 1)",
        "SELECT '; commit', \"; commit\", E'\\'; commit', $$; commit$$ -- ; commit",
        "SELECT " + "1, " * 5000 + "1",
    ),
}


@pytest.mark.parametrize("kind", StatementKind)
def test_sql_statements_are_classified_by_their_effect_on_the_transaction(kind: StatementKind) -> None:
    assert [text for text in STATEMENTS[kind] if kind_of(text) is not kind] == []
