"""The files of `outboxctl init --compose` fit each other, and keep their passwords to themselves."""

from __future__ import annotations

import re
import shutil
import socket
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from psycopg.conninfo import conninfo_to_dict

from outbox_connectors.definition_file import loading
from support.harness import Answer, run_outboxctl
from support.pages import ROOT


@pytest.fixture(autouse=True)
def own_state(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))


def init(folder: Path, *arguments: str) -> Answer:
    return run_outboxctl(["-f", str(folder / "outbox.yaml"), "init", *arguments, "--compose"], ())


def compose_of(folder: Path) -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load((folder / "compose.yaml").read_bytes())
    return document


def passwords_of(folder: Path) -> set[str]:
    texts = (path.read_text("utf-8") for path in (folder / ".outbox").iterdir())
    return {password for text in texts for password in re.findall(r"[0-9a-f]{48}", text)}


@pytest.mark.parametrize("name", ["shop", "on", "1_0", "all"])
def test_generated_definition_matches_the_generated_compose_services(tmp_path: Path, name: str) -> None:
    assert init(tmp_path, name).code == 0
    definition = loading.load(tmp_path / "outbox.yaml", {})
    services = compose_of(tmp_path)["services"]
    published = {service: settings["ports"][0].rpartition(":")[0] for service, settings in services.items()}
    admin = conninfo_to_dict(definition.postgres.admin.value)
    assert published == {
        "postgres": f"{admin['host']}:{admin['port']}",
        "kafka": definition.kafka.client["bootstrap.servers"],
        "connect": definition.connect.url.removeprefix("http://"),
    }
    assert (tmp_path / str(admin["passfile"])).read_text("utf-8").startswith(f"{published['postgres']}:")
    login = definition.postgres.connector
    assert (login.host, login.database) == ("postgres", services["postgres"]["environment"]["POSTGRES_DB"])
    assert f'CREATE ROLE "{login.user}"' in compose_of(tmp_path)["configs"]["connector_role"]["content"]


def test_generated_compose_file_uses_tested_images_and_localhost_ports(tmp_path: Path) -> None:
    init(tmp_path, "shop")
    tested = compose_of(ROOT)["services"]
    for name, service in compose_of(tmp_path)["services"].items():
        assert service["image"] == tested[name]["image"]
        assert "build" not in service
        assert ("curl" in service["healthcheck"]["test"]) == ("--noproxy" in service["healthcheck"]["test"])
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])


def test_generated_passwords_are_kept_out_of_output_and_git_and_are_not_world_readable(
    tmp_path: Path,
) -> None:
    answer = init(tmp_path, "shop", "--json")
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    listing = ["git", "ls-files", "--others", "--exclude-standard"]
    committed = subprocess.check_output(listing, cwd=tmp_path, text=True).split()
    assert committed == ["compose.yaml", "outbox.schema.json", "outbox.yaml"]
    public = answer.out + answer.err + "".join((tmp_path / name).read_text("utf-8") for name in committed)
    assert [password in public for password in passwords_of(tmp_path)] == [False, False]
    assert {stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / ".outbox").iterdir()} == {0o600}


def test_each_init_compose_run_generates_new_passwords_and_volume_names(tmp_path: Path) -> None:
    """Compose would give a folder that was deleted and made again the volumes of the old one."""
    first, second = tmp_path / "first", tmp_path / "second"
    for folder in first, second:
        folder.mkdir()
        init(folder, "shop")
    assert passwords_of(first).isdisjoint(passwords_of(second))
    assert compose_of(first)["volumes"].keys().isdisjoint(compose_of(second)["volumes"])


@pytest.mark.parametrize("existing", ["outbox.yaml", "compose.yaml", "docker-compose.yml", ".outbox"])
def test_init_compose_fails_and_writes_nothing_if_a_project_file_already_exists(
    tmp_path: Path, existing: str
) -> None:
    (tmp_path / existing).write_text("mine")
    answer = init(tmp_path, "shop")
    assert (answer.code, answer.err.count("\n")) == (2, 1)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {existing: "mine"}


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(["--dry-run"], 0), (["--destination", "rabbitmq"], 2), (["--database", "my $shop"], 2)],
)
def test_init_compose_writes_no_files_on_a_dry_run_or_with_invalid_options(
    tmp_path: Path, arguments: list[str], code: int
) -> None:
    assert init(tmp_path, "shop", *arguments).code == code
    assert list(tmp_path.iterdir()) == []


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_init_compose_in_a_fresh_checkout_creates_only_the_password_files(tmp_path: Path) -> None:
    init(tmp_path, "shop", "--database", "orders")
    shutil.rmtree(tmp_path / ".outbox")
    (tmp_path / "outbox.schema.json").unlink()
    for path, content in files_of(tmp_path).items():
        path.write_bytes(content.replace(b"17432", b"18432").replace(b"\n", b"\r\n"))
    committed = files_of(tmp_path)

    assert init(tmp_path, "shop", "--dry-run").code == 0
    assert files_of(tmp_path) == committed

    assert init(tmp_path, "shop").code == 0
    completed = files_of(tmp_path)
    assert {path: content for path, content in completed.items() if path.parent == tmp_path} == committed
    assert b"PGPORT=18432\nexport PGDATABASE=orders\n" in completed[tmp_path / ".outbox" / "env"]
    assert len(passwords_of(tmp_path)) == 2

    assert init(tmp_path, "shop").code == 0
    assert files_of(tmp_path) == completed


def test_passfile_path_is_resolved_relative_to_the_definition_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    project = Path("Ada's project")
    project.mkdir()
    init(project, "shop")

    admin = loading.load(project / "outbox.yaml", {}).postgres.admin.value
    assert (project / ".outbox" / "pgpass").samefile(str(conninfo_to_dict(admin)["passfile"]))

    from_variable = loading.load(project / "outbox.yaml", {"OUTBOX_PG_ADMIN": "passfile=mine"})
    assert from_variable.postgres.admin.value == "passfile=mine"


def ports_of_new_project(folder: Path) -> set[int]:
    folder.mkdir()
    assert init(folder, "shop").code == 0
    return {int(service["ports"][0].split(":")[1]) for service in compose_of(folder)["services"].values()}


def test_a_second_project_gets_other_ports_until_the_first_is_deleted(tmp_path: Path) -> None:
    first, second = (ports_of_new_project(tmp_path / name) for name in ("first", "second"))
    assert len(first | second) == 6
    assert all(str(port) in (tmp_path / "second" / "outbox.yaml").read_text("utf-8") for port in second)

    shutil.rmtree(tmp_path / "first")
    assert ports_of_new_project(tmp_path / "third") == first


def test_a_project_avoids_a_port_that_is_in_use(tmp_path: Path) -> None:
    port = min(ports_of_new_project(tmp_path / "first"))
    shutil.rmtree(tmp_path / "first")
    with socket.create_server(("127.0.0.1", port)):
        assert port not in ports_of_new_project(tmp_path / "second")
