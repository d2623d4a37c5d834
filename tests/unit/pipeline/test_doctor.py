"""`doctor` is its checks of the set-up plus the findings of one `status`, and no second judge."""

from __future__ import annotations

import ast
from pathlib import Path

from outbox_connectors import checks
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import database_checks, provision
from outbox_pipeline.diagnostics import doctor
from outbox_pipeline.diagnostics.doctor import Report, with_status
from outbox_pipeline.watch.rules import declared

NO_TLS = Finding("the server is not verified", code="no_tls", severity=Severity.WARNING)
STOPPED = Finding("it is stopped", NextStep("resume it"), code="connector_stopped", severity=Severity.WARNING)
LOST = Finding("it is lost", NextStep("recover"), code="slot_lost", severity=Severity.CRITICAL)


def codes(report: Report) -> list[str]:
    return [finding.code for finding in report.findings]


def test_doctor_merges_status_findings_and_lists_the_most_severe_first() -> None:
    healthy = Finding("all is well", code="healthy", severity=Severity.OK)
    assert codes(with_status(Report((NO_TLS,), ()), [STOPPED, LOST, healthy])) == [
        "slot_lost",
        "connector_stopped",
        "no_tls",
    ]


def test_doctor_prefers_the_status_finding_when_both_detect_the_same_problem() -> None:
    same_code = Finding("it is gone", NextStep("apply"), code="slot_lost", severity=Severity.WARNING)
    same_fault = Finding(
        "it is STOPPED", NextStep("resume"), code="connector_blocked", severity=Severity.WARNING
    )
    report = with_status(Report((same_code, same_fault), ()), [LOST, STOPPED])
    assert [finding.next_step for finding in report.findings] == [LOST.next_step, STOPPED.next_step]
    assert codes(with_status(Report((same_fault,), ()), [])) == ["connector_blocked"]


def test_doctor_lists_a_database_problem_once_even_if_status_also_finds_it() -> None:
    keyless = Finding(
        "no replica identity on public.tags", code="no_replica_identity", severity=Severity.CRITICAL
    )
    verdict = Finding("", code="database_problem", severity=Severity.CRITICAL, restates=(keyless.code,))
    assert codes(with_status(Report((keyless,), ()), [verdict])) == ["no_replica_identity"]
    assert codes(with_status(Report((), ()), [verdict])) == ["database_problem"]


def test_doctor_does_not_suggest_running_doctor() -> None:
    step = NextStep("find out why", (outboxctl("doctor").with_options(["--connector", "inventory"]),))
    (finding,) = with_status(
        Report((), ()), [Finding("", step, code="heartbeat_missing", severity=Severity.WARNING)]
    ).findings
    assert finding.next_step == NextStep("find out why")


def test_doctor_reports_only_the_wrong_database_when_connected_to_a_copy_of_it() -> None:
    copy = Finding("this is a copy", code="other_database", severity=Severity.CRITICAL)
    assert codes(with_status(Report((NO_TLS,), ()), [copy])) == ["other_database"]


def test_doctor_is_inconclusive_when_a_check_could_not_run() -> None:
    assert with_status(Report((), ()), [], ["the bindings"]).is_inconclusive


def test_doctor_check_codes_do_not_collide_with_verdict_names() -> None:
    packages = (checks, database_checks, provision)
    files = [path for package in packages for path in Path(package.__path__[0]).glob("*.py")]
    files.append(Path(doctor.__file__))
    first_arguments = {
        code.value
        for path in files
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call)
        for code in (*node.args[:1], *(keyword.value for keyword in node.keywords if keyword.arg == "code"))
        if isinstance(code, ast.Constant)
    }
    assert "no_heartbeat_sender" in first_arguments
    # `validate` needs this check too, and runs no `status`.
    assert first_arguments & set(declared()) == {"publication_missing"}
