"""How the outcome of a command and its findings decide the exit code."""

from __future__ import annotations

from dataclasses import replace

import click
import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.cli import about
from outbox_pipeline.cli.findings import finding_lines
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.registration.diagnosis import is_advice

NOTE, WARNING, CRITICAL = (
    Finding("a cause", code="no_such_table", severity=severity) for severity in Severity
)


@pytest.mark.parametrize(
    ("outcome", "findings", "advice", "code"),
    [
        (ExitCode.OK, [NOTE], [WARNING], ExitCode.OK),
        (ExitCode.OK, [NOTE, WARNING], [], ExitCode.WARNING),
        (ExitCode.OK, [WARNING, CRITICAL], [], ExitCode.CRITICAL),
        (ExitCode.OK, [], [CRITICAL], ExitCode.CRITICAL),
        (ExitCode.DIFFERENT, [WARNING], [], ExitCode.WARNING),
        (ExitCode.WARNING, [CRITICAL], [], ExitCode.CRITICAL),
        (ExitCode.CRITICAL, [WARNING], [], ExitCode.CRITICAL),
        (ExitCode.FAILED, [CRITICAL], [], ExitCode.FAILED),
        (ExitCode.REFUSED, [CRITICAL], [], ExitCode.REFUSED),
    ],
)
def test_exit_code_combines_the_command_outcome_and_its_findings(
    outcome: ExitCode, findings: list[Finding], advice: list[Finding], code: ExitCode
) -> None:
    assert CommandResult(None, (), outcome, findings=findings, advice=advice).exit_code is code


def test_connector_registration_treats_only_precautionary_warnings_as_advisory() -> None:
    assert not is_advice(WARNING)
    assert is_advice(replace(WARNING, is_precaution=True))
    assert is_advice(replace(WARNING, code="literal_secret"))
    assert not is_advice(replace(CRITICAL, code="literal_secret", is_precaution=True))


@pytest.mark.parametrize("finding", [WARNING, CRITICAL])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_test_harness_fails_a_command_that_prints_a_finding_but_exits_zero(
    monkeypatch: pytest.MonkeyPatch, finding: Finding, options: list[str]
) -> None:
    result = CommandResult(finding.document(), list(finding_lines(finding)))
    monkeypatch.setattr(about, "completion", click.Command("completion", callback=lambda: result))

    with pytest.raises(pytest.fail.Exception, match=f"printed a {finding.severity} finding, but exits 0"):
        cli.run([*options, "completion"], Interruption())
