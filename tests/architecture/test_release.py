"""Version, changelog, workflows and issue forms agree with the project."""

from __future__ import annotations

import re
import shutil
import subprocess
from fnmatch import fnmatch
from pathlib import Path

import pytest
import yaml

from page_screenshots.browser import SANDBOX_VARIABLE
from support.harness import run_outboxctl

ROOT = Path(__file__).parents[2]


def test_compose_and_kubernetes_files_use_the_image_tag_of_the_current_version() -> None:
    version = subprocess.check_output([ROOT / "scripts" / "version"], text=True).strip()
    assert f"image: outbox-pipeline:{version}\n" in (ROOT / "compose.yaml").read_text("utf-8")
    for manifest in "watch.yaml", "relay.yaml", "optional/recover.yaml":
        assert f"image: outbox-pipeline:{version} " in (ROOT / "examples/kubernetes" / manifest).read_text(
            "utf-8"
        )


def test_ci_workflow_tests_every_supported_python_version() -> None:
    steps = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text("utf-8"))["jobs"]["pythons"]["steps"]
    assert [step["run"] for step in steps if "run" in step] == [".ci/run install", "scripts/try-pythons"]
    installed = {one for step in steps for one in step.get("with", {}).get("python-version", "").split()}
    assert installed == set(re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8")))


def test_scheduled_workflow_runs_every_group_of_soak_tests() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/scheduled.yml").read_text("utf-8"))
    listed = subprocess.run([ROOT / "scripts/soak", "--list"], capture_output=True, text=True, check=True)
    assert workflow["jobs"]["long"]["strategy"]["matrix"]["part"] == listed.stdout.split()


def test_every_soak_test_file_is_run_by_the_soak_script() -> None:
    script = (ROOT / "scripts/soak").read_text("utf-8")
    paths = " ".join(re.findall(r"tests/[a-z][\w/{},]*\.py(?!::)", script))
    in_parts = subprocess.check_output(["bash", "-c", f"echo {paths}"], text=True).split()
    left_to_soak = {
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("*.py")
        if path.name.startswith("soak_") or re.search(r"pytest\.mark\.soak\b", path.read_text("utf-8"))
    }
    assert left_to_soak.difference(in_parts) == set()


def test_scheduled_workflow_tests_the_newest_library_releases() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/scheduled.yml").read_text("utf-8"))
    assert {"target": "test-upstream"} in workflow["jobs"]["long"]["strategy"]["matrix"]["include"]
    planned = subprocess.run(
        ["make", "--dry-run", "test-upstream"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert "scripts/try-libraries upstream" in planned.stdout


def test_release_workflow_attaches_the_results_that_the_test_jobs_upload() -> None:
    def inputs(workflow: str, job: str) -> list[dict[str, str]]:
        jobs = yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text("utf-8"))["jobs"]
        return [step.get("with", {}) for step in jobs[job]["steps"] if "if" not in step]

    (pattern,) = (one["pattern"] for one in inputs("release.yml", "draft") if "pattern" in one)
    (path,) = (one["path"] for one in inputs("ci.yml", "test") if fnmatch(one.get("name", ""), pattern))
    assert f"logs={path.removesuffix('/*.xml')}\n" in (ROOT / "scripts/test").read_text("utf-8")


def test_workflows_pin_each_github_action_to_a_commit_hash() -> None:
    """Whoever owns an action can move its tags."""
    for workflow in (ROOT / ".github/workflows").iterdir():
        for action in re.findall(r"uses: (\w\S*)", workflow.read_text("utf-8")):
            assert re.search("@[0-9a-f]{40}$", action), f"{workflow.name}: {action}"


@pytest.mark.parametrize("name", ["ci.yml", "scheduled.yml"])
def test_ci_workflows_disable_the_browser_sandbox(name: str) -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows" / name).read_text("utf-8"))
    assert workflow["env"][SANDBOX_VARIABLE] == "off"


def test_scripts_keep_unix_line_endings_in_a_windows_checkout() -> None:
    checkout = ["git", "-c", "core.autocrlf=true", "cat-file", "--filters", "HEAD:scripts/install-pinned"]
    assert b"\r" not in subprocess.check_output(checkout, cwd=ROOT)


def test_commands_mentioned_in_the_bug_report_template_exist() -> None:
    form = yaml.safe_load((ROOT / ".github/ISSUE_TEMPLATE/bug.yml").read_text("utf-8"))
    commands = re.findall(r"`outboxctl ([^`>]+)", str(form))
    assert {run_outboxctl([*command.split(), "--help"], ()).code for command in commands} == {0}


@pytest.mark.parametrize(
    ("tag", "heading", "result"),
    [
        ("v1.2.0", "1.2.0 - 2027-01-31", (0, "### Added\n- new\n")),
        ("v1.2.0", "1.2.0 (Unreleased)", (1, "")),
        ("v1.3.0", "1.2.0 - 2027-01-31", (1, "")),
    ],
)
def test_release_notes_are_printed_only_for_a_tag_with_a_dated_changelog_entry(
    tmp_path: Path, tag: str, heading: str, result: tuple[int, str]
) -> None:
    (tmp_path / "scripts").mkdir()
    for name in ("version", "release-notes"):
        shutil.copy(ROOT / "scripts" / name, tmp_path / "scripts")
    (tmp_path / "pyproject.toml").write_text('version = "1.2.0"\n')
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n## {heading}\n### Added\n- new\n## 1.1.0\n- old\n")
    done = subprocess.run([tmp_path / "scripts" / "release-notes", tag], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == result
