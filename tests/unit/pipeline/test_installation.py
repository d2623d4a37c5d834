"""What an installation offers without the repository. scripts/try-pythons runs this against the wheel."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import jsonschema
import pytest
import yaml

from outbox_consumers import Event
from support.harness import PROGRAM, run_outboxctl


def test_definition_created_by_init_references_the_schema_file_it_writes(tmp_path: Path) -> None:
    file = tmp_path / "outbox.yaml"
    assert run_outboxctl(["-f", str(file), "init", "shop"], ()).code == 0
    text = file.read_text("utf-8")
    named = tmp_path / text.splitlines()[0].removeprefix("# yaml-language-server: $schema=")
    schema = json.loads(named.read_text("utf-8"))
    assert schema == run_outboxctl(["schema"], ()).document()
    jsonschema.validate(yaml.safe_load(text), schema)

    named.write_text("mine")
    assert run_outboxctl(["-f", str(tmp_path / "other.yaml"), "init", "other"], ()).code == 0
    assert named.read_text() == "mine"


def test_json_schema_of_outbox_yaml_accepts_only_allowed_values_or_variables() -> None:
    payload = run_outboxctl(["schema"], ()).document()["properties"]["outbox"]["properties"]["payload"]
    assert {"enum": ["jsonb", "bytea"]} in payload["anyOf"]
    is_valid = jsonschema.Draft202012Validator(payload).is_valid
    assert [is_valid(value) for value in ("bytea", "${PAYLOAD}", None, "xml")] == [True, True, True, False]


def test_dashboard_command_prints_importable_grafana_json() -> None:
    printed = json.loads(run_outboxctl(["dashboard"], ()).out)
    assert printed == run_outboxctl(["dashboard", "--json"], ()).document()
    assert printed["uid"] == "outbox-pipeline"
    assert printed["panels"]


def test_pytest_loads_the_outbox_fixtures_from_the_installed_package(
    pytestconfig: pytest.Config, outbox_event: Callable[..., Event]
) -> None:
    assert "outbox-pipeline" in {
        dist.project_name for _, dist in pytestconfig.pluginmanager.list_plugin_distinfo()
    }
    assert outbox_event("Placed").type == "Placed"


def test_bash_completes_commands_and_options(tmp_path: Path) -> None:
    if subprocess.call(["bash", "-c", "((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1] >= 404))"]):
        pytest.skip("completion needs bash 4.4 or later")

    script = """
        outboxctl completion bash >> ~/.bashrc && source ~/.bashrc && complete -p outboxctl >/dev/null || exit
        COMP_WORDS=(outboxctl doc) COMP_CWORD=1; _outboxctl_completion outboxctl
        COMP_WORDS=(outboxctl init --dr) COMP_CWORD=2; _outboxctl_completion outboxctl
        echo "${COMPREPLY[@]}"
    """
    environ = os.environ | {"HOME": str(tmp_path), "PATH": f"{PROGRAM.parent}:{os.environ['PATH']}"}
    assert subprocess.check_output(["bash", "-c", script], env=environ, text=True) == "doctor --dry-run\n"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_command_prints_the_same_shell_script_as_text_and_as_json(shell: str) -> None:
    script = run_outboxctl(["completion", shell, "--json"], ()).document()["script"]
    assert run_outboxctl(["completion", shell], ()).out == f"{script}\n"


def test_missing_libpq_gives_a_one_line_error_with_an_install_hint() -> None:
    program = (
        "import sys; sys.modules |= dict.fromkeys(['psycopg_c', 'psycopg_binary', 'psycopg.pq.pq_ctypes']);"
        "from outbox_pipeline.__main__ import main; main()"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, "plan"], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert "pip install 'psycopg[binary]'" in done.stderr
