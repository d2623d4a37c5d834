"""compose.yaml: rules for its text, and the whole project started where a Docker engine answers."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from compose_test.checks import documented_commands
from compose_test.project import container, documents, engine_problem, port_variables

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "compose.yaml").read_text("utf-8")
COMPOSE: dict[str, Any] = yaml.safe_load(TEXT)
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]
DOCKERFILE = (ROOT / "Dockerfile").read_text("utf-8")


@pytest.mark.parametrize("name", SERVICES)
def test_compose_publishes_ports_only_on_localhost(name: str) -> None:
    for port in SERVICES[name].get("ports", []):
        assert isinstance(port, str)
        assert port.startswith("127.0.0.1:"), f"{name} publishes {port} to the network"


def test_every_compose_port_can_be_set_by_an_environment_variable() -> None:
    """So that two projects, as the test's and a running one, live side by side."""
    chosen = port_variables(TEXT)
    published = [port for service in SERVICES.values() for port in service.get("ports", [])]
    assert len(chosen) == len(published)
    for port in published:
        assert re.fullmatch(r"127\.0\.0\.1:\$\{OUTBOX_\w+_PORT:-\d+\}:\d+", port), port


@pytest.mark.parametrize("name", SERVICES)
def test_every_compose_image_has_a_version_tag(name: str) -> None:
    _, _, tag = SERVICES[name]["image"].partition("@")[0].rpartition(":")
    assert re.search(r"\d", tag), f"{name} takes whatever {SERVICES[name]['image']} is today"


def test_dockerfile_pins_its_base_image_and_has_no_syntax_directive() -> None:
    bases = re.findall(r"^FROM ([^\s@]+)", DOCKERFILE, re.M)
    assert set(bases) == {"python:3.13-slim"}
    assert "# syntax=" not in DOCKERFILE, "that line asks a registry for a frontend at each build"


def test_compose_and_the_local_stack_use_the_same_debezium_version() -> None:
    pom = (ROOT / "connectors" / "runtime" / "pom.xml").read_text("utf-8")
    version = SERVICES["connect"]["image"].partition("@")[0].rpartition(":")[2]
    assert f">{version}<" in pom, "compose.yaml and the local stack run different versions"


def test_compose_uses_a_kafka_version_without_the_lost_transaction_bug() -> None:
    """Kafka 4.3 and 4.4 can (KAFKA-20734). The local stack runs 4.3, so that the tests meet that defect."""
    assert SERVICES["kafka"]["image"].startswith("apache/kafka:4.2.")


def test_no_password_in_the_compose_file_has_a_default_value() -> None:
    for name, service in SERVICES.items():
        for variable, value in service.get("environment", {}).items():
            if "PASSWORD" in variable and not variable.endswith("_FILE"):
                assert (name, value) == ("passwords", f"${{{variable}:-}}")


def test_superuser_password_is_not_mounted_into_connect_or_application_containers() -> None:
    readers = {name for name, service in SERVICES.items() if "password-postgres:" in str(service["volumes"])}
    assert readers == {"passwords", "postgres", "provision"}


def test_compose_setup_generates_passwords_once_unless_the_environment_provides_them(tmp_path: Path) -> None:
    def written(**given: str) -> list[str]:
        subprocess.run(
            [sys.executable, ROOT / "compose" / "write_passwords.py", tmp_path], env=given, check=True
        )
        return [path.read_text() for path in sorted(tmp_path.glob("*/password"))]

    for name in "app", "cdc":
        (tmp_path / name).mkdir()
    app, cdc = written()
    assert app != cdc
    assert written(OUTBOX_APP_PASSWORD="a:b", OUTBOX_CDC_PASSWORD="") == ["a:b", cdc]
    assert (tmp_path / "app" / "pgpass").read_text() == "*:*:*:*:a\\:b\n"


def test_no_compose_service_has_a_password_on_its_command_line() -> None:
    for name, service in SERVICES.items():
        words = [
            *map(str, service.get("command", [])),
            *map(str, service.get("healthcheck", {}).get("test", [])),
        ]
        assert not any("PASSWORD" in word for word in words), name


@pytest.mark.parametrize("name", ["postgres", "kafka", "connect"])
def test_compose_servers_have_a_health_check_with_a_start_period(name: str) -> None:
    check = SERVICES[name]["healthcheck"]
    assert {"test", "interval", "timeout", "start_period", "start_interval"} <= check.keys()
    assert SERVICES[name]["restart"] == "unless-stopped"


@pytest.mark.parametrize("name", SERVICES)
def test_every_compose_service_has_a_memory_limit_and_a_log_size_limit(name: str) -> None:
    assert "mem_limit" in SERVICES[name]
    assert SERVICES[name]["logging"]["options"].keys() >= {"max-size", "max-file"}


@pytest.mark.parametrize("name", SERVICES)
def test_compose_services_are_read_only_and_have_no_extra_privileges(name: str) -> None:
    service = SERVICES[name]
    assert service.get("read_only") is True or name in ("kafka", "grafana")
    assert service["cap_drop"] == ["ALL"]
    assert service["security_opt"] == ["no-new-privileges:true"]
    assert re.search(r"^USER \d+$", DOCKERFILE, re.M), "a number, so that it can be seen not to be root"


def test_compose_builds_the_project_image_once_and_mounts_a_tmpfs_for_its_services() -> None:
    assert [name for name, service in SERVICES.items() if "build" in service] == ["passwords"]
    for service in SERVICES.values():
        if service["image"] == SERVICES["passwords"]["image"]:
            assert service["pull_policy"] == "never"
            assert service["tmpfs"][0].startswith("/tmp:")


def test_compose_services_do_not_depend_on_file_permissions_in_the_checkout() -> None:
    """After umask 077 only their owner can read them. The folder of secrets is empty in a clone."""
    mounts = [mount for service in SERVICES.values() for mount in service["volumes"]]
    assert [mount for mount in mounts if mount.startswith(".")] == ["./compose/secrets:/run/secrets:ro"]
    assert "chmod -R a+rX /app" in DOCKERFILE


def test_compose_services_bypass_the_http_proxy_set_by_docker() -> None:
    assert "--noproxy" in SERVICES["connect"]["healthcheck"]["test"]
    assert "no_proxy='*' python" in DOCKERFILE
    assert {SERVICES[name]["environment"]["no_proxy"] for name in ("provision", "watch")} == {"connect"}


def test_documented_compose_commands_include_the_main_outboxctl_commands() -> None:
    assert {"status", "plan", "audit", "recover", "prune"} <= {words[-1] for words in documented_commands()}


def test_compose_starts_the_watch_service_only_after_provisioning_completes() -> None:
    """A one-shot that nothing waits for makes `up --wait` fail when it ends."""
    waits = SERVICES["watch"]["depends_on"]["provision"]["condition"]
    assert waits == "service_completed_successfully"


def test_connect_worker_can_read_only_outbox_variables_and_the_secrets_folder() -> None:
    environment = SERVICES["connect"]["environment"]
    assert environment["CONNECT_CONFIG_PROVIDERS_ENV_PARAM_ALLOWLIST_PATTERN"] == "OUTBOX_.*"
    assert environment["CONNECT_CONFIG_PROVIDERS_FILE_PARAM_ALLOWED_PATHS"] == "/run/secrets"


def test_compose_ps_output_is_parsed_as_a_json_array_or_as_json_lines() -> None:
    one = '{"Service": "a", "Name": "p-a-1", "ID": "1", "State": "running", "ExitCode": 0}'
    assert documents(f"[{one}]") == documents(one + "\n") == documents(f"{one}\n")
    assert documents("") == []
    published = {"URL": "127.0.0.1", "PublishedPort": 1, "TargetPort": 1}
    exposed = {"URL": "", "PublishedPort": 0, "TargetPort": 2}
    read = container({**documents(one)[0], "Health": "unhealthy", "Publishers": [published, exposed]})
    assert read.addresses == ("127.0.0.1",)
    assert read.unhealthy


@pytest.mark.parametrize(
    ("state", "health", "exit_code", "unhealthy"),
    [
        ("running", "", 0, False),
        ("running", "healthy", 0, False),
        ("running", "starting", 0, True),
        ("restarting", "", 2, True),
        ("exited", "", 0, False),
        ("exited", "", 6, True),
        ("created", "", 0, False),  # still waiting for another, which is the unhealthy one
    ],
)
def test_containers_are_classified_as_unhealthy_by_state_health_and_exit_code(
    state: str, health: str, exit_code: int, unhealthy: bool
) -> None:
    document = {"Service": "a", "Name": "p-a-1", "ID": "1", "State": state, "Health": health}
    assert container({**document, "ExitCode": exit_code}).unhealthy is unhealthy


@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.slow
@pytest.mark.docker
@pytest.mark.timeout(1800)
def test_compose_project_starts_delivers_events_and_shuts_down() -> None:
    problem = engine_problem()
    if problem:
        pytest.skip(f"no Docker engine with Compose answers: {problem}")
    done = subprocess.run([ROOT / "scripts" / "compose-test"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.rstrip().endswith("passed")
