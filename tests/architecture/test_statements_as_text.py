"""OpenTelemetry's SQL commenter corrupts a statement that `conn.execute` receives as bytes."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[2] / "consumers" / "outbox_consumers"
TEXT: Final = re.compile(r"""^(['"]|sql\.get\(|(composing\.)?SQL\()|\.decode\(\)$""")
OTHER_TEXT: Final = {"concurrent", "step.statement", "_create(table, concurrently=True)"}


def test_sql_statements_are_passed_to_execute_as_text_and_not_as_bytes() -> None:
    statements = {
        ast.unparse(node.args[0])
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and re.search(r"(\bconn|_conn|connection\(\)|\.cursor\(\))\.execute(many)?$", ast.unparse(node.func))
    }
    assert {statement for statement in statements if not TEXT.search(statement)} <= OTHER_TEXT
