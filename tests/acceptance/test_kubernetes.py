"""The manifests fit the API's schema, their commands run, and an outage fails readiness but not liveness."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import psycopg
import pytest
import yaml
from confluent_kafka import Producer
from psycopg import sql

from fixtures.stack import Database, Stack
from support.environment import for_downloads
from support.example_services import ExampleService
from support.free_port import free_port
from support.harness import Pipeline
from support.pages import ROOT
from support.waiting import until

MANIFESTS = sorted((ROOT / "examples" / "kubernetes").rglob("*.yaml"))
RESOURCES = {path.stem: next(yaml.safe_load_all(path.read_bytes())) for path in MANIFESTS}
DEPLOYMENTS = {name: resource for name, resource in RESOURCES.items() if resource["kind"] == "Deployment"}
CONTAINERS: dict[str, dict[str, Any]] = {
    name: deployment["spec"]["template"]["spec"]["containers"][0] for name, deployment in DEPLOYMENTS.items()
}
BILLING = """
import os
from outbox_consumers import Consumer

kafka = {{"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"]}}
app = Consumer("{name}", kafka=kafka, dsn="dbname={name}", topics=["{name}.event.order"])
app.handler("OrderPlaced")(lambda conn, event: None)
"""


@pytest.mark.parametrize("name", ["consumer", "relay", "watch"])
def test_kubernetes_deployments_have_consistent_labels_volumes_ports_and_probes(name: str) -> None:
    """The schema does not check this."""
    spec, container = DEPLOYMENTS[name]["spec"], CONTAINERS[name]
    assert spec["selector"]["matchLabels"] == spec["template"]["metadata"]["labels"]
    volumes = {volume["name"] for volume in spec["template"]["spec"]["volumes"]}
    assert {mount["name"] for mount in container["volumeMounts"]} == volumes
    (port,) = container["ports"]
    assert f"0.0.0.0:{port['containerPort']}" in container["command"]
    startup, liveness, readiness = (
        container[probe]["httpGet"] for probe in ("startupProbe", "livenessProbe", "readinessProbe")
    )
    assert startup == liveness != readiness
    assert liveness["port"] == readiness["port"] == port["name"]


@pytest.mark.slow
def test_kubernetes_manifests_are_valid_against_the_api_schema(tmp_path: Path) -> None:
    """The schemas are 17,000 files, so they are installed here and not with every .venv."""
    packages = ["--no-deps", f"--target={tmp_path}", "kubernetes-validate", "importlib-resources"]
    subprocess.run(
        [ROOT / "scripts" / "install-pinned", sys.prefix, *packages], env=for_downloads(), check=True
    )
    misspelt = tmp_path / "misspelt.yaml"
    consumer = MANIFESTS[0].with_name("consumer.yaml")
    misspelt.write_text(consumer.read_text("utf-8").replace("livenessProbe", "livenesProbe"), "utf-8")

    def validate(*files: Path) -> list[str]:
        command = [sys.executable, f"{tmp_path}/bin/kubernetes-validate", "--strict", *map(str, files)]
        environ = os.environ | {"PYTHONPATH": str(tmp_path)}
        done = subprocess.run(command, env=environ, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout)
        return [line.split()[0] for line in done.stdout.splitlines()]

    assert validate(*MANIFESTS) == ["INFO"] * 7
    assert validate(misspelt) == ["ERROR"]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_commands_of_the_kubernetes_apply_and_prune_jobs_succeed(own_pipeline: Pipeline) -> None:
    for job in (RESOURCES["apply"], RESOURCES["prune"]["spec"]["jobTemplate"]):
        pod = job["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        assert {mount["name"] for mount in container["volumeMounts"]} == {
            one["name"] for one in pod["volumes"]
        }
        done = own_pipeline.run(*container["command"][1:])
        assert done.code == 0, done.err


@pytest.mark.slow
def test_a_database_outage_fails_kubernetes_readiness_probes_but_not_liveness_probes(
    stack: Stack, new_database: Callable[[Stack], Database], tmp_path: Path
) -> None:
    database = new_database(stack)
    service = ExampleService(tmp_path, database)
    (tmp_path / "billing.py").write_text(BILLING.format(name=database.name), "utf-8")
    service.run(f"outboxctl init {database.name}")
    service.run("outboxctl relay --init")
    service.run(f"outboxctl inbox init --dsn dbname={database.name}")
    ports = {name: free_port() for name in CONTAINERS}

    def probe(kind: str, *names: str) -> set[int | None]:
        statuses: set[int | None] = set()
        for name in names:
            url = f"http://127.0.0.1:{ports[name]}{CONTAINERS[name][kind]['httpGet']['path']}"
            try:
                statuses.add(httpx.get(url, trust_env=False).status_code)
            except httpx.TransportError:
                statuses.add(None)
        return statuses

    with ExitStack() as running, psycopg.connect(stack.conninfo(), autocommit=True) as server:
        for name, container in CONTAINERS.items():
            address = f"0.0.0.0:{container['ports'][0]['containerPort']}"
            command = shlex.join(container["command"]).replace(address, f"127.0.0.1:{ports[name]}")
            running.enter_context(service.running(command))
        until(lambda: probe("readinessProbe", *CONTAINERS) == {200})

        allow = sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS {}")
        server.execute(allow.format(sql.Identifier(database.name), False))
        end_sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
        server.execute(end_sessions, [database.name])
        producer = Producer({"bootstrap.servers": stack.kafka})  # an idle consumer does not use its database
        producer.produce(service.topic, "{}", "1", headers={"id": str(uuid4()), "event_type": "OrderPlaced"})
        producer.flush()
        until(lambda: probe("readinessProbe", "relay", "consumer") == {503})
        assert probe("livenessProbe", *CONTAINERS) == {200}

        server.execute(allow.format(sql.Identifier(database.name), True))
        until(lambda: probe("readinessProbe", *CONTAINERS) == {200})
