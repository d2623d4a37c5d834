"""`doctor` is its checks of the set-up plus the findings of one `status`, and no second judge."""

from __future__ import annotations

import ast
from pathlib import Path

from outbox_connectors import checks
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline import database_checks, provision
from outbox_pipeline.operations import doctor
from outbox_pipeline.operations.doctor import Report, with_status
from outbox_pipeline.watch.rules import declared

NO_TLS = Finding("no_tls", Severity.WARNING, "the server is not verified")
STOPPED = Finding("connector_stopped", Severity.WARNING, "it is stopped", NextStep("resume it"))
LOST = Finding("slot_lost", Severity.CRITICAL, "it is lost", NextStep("recover"))


def codes(report: Report) -> list[str]:
    return [finding.code for finding in report.findings]


def test_the_faults_of_status_are_listed_with_the_others_the_worst_first() -> None:
    healthy = Finding("healthy", Severity.OK, "all is well")
    assert codes(with_status(Report((NO_TLS,), ()), [STOPPED, LOST, healthy])) == [
        "slot_lost",
        "connector_stopped",
        "no_tls",
    ]


def test_status_has_the_last_word_on_a_fault_that_both_see() -> None:
    same_code = Finding("slot_lost", Severity.WARNING, "it is gone", NextStep("apply"))
    same_fault = Finding("connector_blocked", Severity.WARNING, "it is STOPPED", NextStep("resume"))
    report = with_status(Report((same_code, same_fault), ()), [LOST, STOPPED])
    assert [finding.next_step for finding in report.findings] == [LOST.next_step, STOPPED.next_step]
    assert codes(with_status(Report((same_fault,), ()), [])) == ["connector_blocked"]


def test_a_problem_of_the_database_is_listed_once() -> None:
    keyless = Finding("no_replica_identity", Severity.CRITICAL, "no replica identity on public.tags")
    verdict = Finding("database_problem", Severity.CRITICAL, "", evidence={"findings": [keyless.code]})
    assert codes(with_status(Report((keyless,), ()), [verdict])) == ["no_replica_identity"]
    assert codes(with_status(Report((), ()), [verdict])) == ["database_problem"]


def test_doctor_does_not_send_its_reader_to_doctor() -> None:
    step = NextStep("find out why", ("outboxctl --connector inventory doctor",))
    (finding,) = with_status(
        Report((), ()), [Finding("heartbeat_missing", Severity.WARNING, "", step)]
    ).findings
    assert finding.next_step == NextStep("find out why")


def test_on_a_copy_no_other_step_is_printed() -> None:
    copy = Finding("other_database", Severity.CRITICAL, "this is a copy")
    assert codes(with_status(Report((NO_TLS,), ()), [copy])) == ["other_database"]


def test_what_was_not_checked_is_never_fine() -> None:
    assert with_status(Report((), ()), [], ["the bindings"]).is_inconclusive


def test_no_check_of_the_set_up_makes_a_finding_under_the_key_of_a_verdict() -> None:
    packages = (checks, database_checks, provision)
    files = [path for package in packages for path in Path(package.__path__[0]).glob("*.py")]
    files.append(Path(doctor.__file__))
    first_arguments = {
        node.args[0].value
        for path in files
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
    }
    assert "no_heartbeat_sender" in first_arguments
    # `validate` needs this check too, and runs no `status`.
    assert first_arguments & set(declared()) == {"publication_missing"}
