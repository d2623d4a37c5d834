"""Files and arguments that once ended in an internal error, or did not end."""

from __future__ import annotations

from pathlib import Path

import pytest

from outbox_connectors import checks
from outbox_connectors.connector import profile
from outbox_connectors.connector.versions import Version
from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from unit.connectors.definitions import MINIMAL, definition

VALIDATE = ("connectors", "--url", "http://127.0.0.1:1", "validate", "--file", "input")
LOAD = ("-f", "input", "render")
CASES = {
    "deep JSON": (VALIDATE, "[" * 100_000),
    "long number": (VALIDATE, "9" * 5000),
    "deep YAML": (LOAD, "[" * 400 + "]" * 400),
    "escape beyond Unicode": (LOAD, 'pipeline: "\\UFFFFFFFF"'),
    "tag of a mapping": (LOAD, "pipeline: !!map shop"),
    "infinite size": (LOAD, MINIMAL + f"watch: {{disk: {{size: {'9' * 400}GB}}}}"),
    "not a number": (("slots", "--interval", "nan"), ""),
    "superscript port": (("relay", "--listen", "127.0.0.1:²"), ""),
    "open bracket": (("connectors", "--url", "http://[", "list"), ""),
    "not UTF-8": (("connectors", "--url", "http://127.0.0.1:1", "status", "\udcff"), ""),
}


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize(("arguments", "content"), CASES.values(), ids=CASES.keys())
def test_cli_rejects_malicious_files_and_arguments_with_a_one_line_error(
    arguments: tuple[str, ...],
    content: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("outbox.yaml").write_text(MINIMAL)
    Path("input").write_text(content)
    assert cli.run(list(arguments), Interruption()) == ExitCode.USAGE
    assert capsys.readouterr().err.count("\n") == 1


@pytest.mark.parametrize(
    ("pattern", "reported"),
    [("((.*)*)*!", False), ("a{99999999999}", False), (r"(\w+\.)+outbox", False), (r"(\w+\.)+other", True)],
)
def test_connector_check_does_not_warn_about_a_topic_regex_that_is_too_slow_to_evaluate(
    pattern: str, reported: bool
) -> None:
    config = profile.render(definition(), debezium=Version(3, 7), postgres_major=18)
    found = checks.check(config | {"predicates.isOutbox.pattern": pattern})
    assert ("predicate_pattern" in {finding.code for finding in found}) is reported
