"""Checks of the running project. Each returns one line that says what was verified."""

from __future__ import annotations

import json
import re
import shlex
import time
import urllib.request
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from compose_test.project import ROOT, CheckFailed, Container, Project

INVOICES = 20
WAIT_SECONDS = 240.0
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
SEND = ("run", "--rm", "--no-deps", "--no-TTY", "shop", "outboxctl", "send")
# The guides' other commands for a running pipeline, in forms that leave it working.
OPERATIONS = (
    "slots",
    "trace --key 42",
    "replay --aggregate order 42 --reason test",
    "connectors status",
    "connectors register",
    "connectors offsets show",
    "watch --heartbeat-only --once",
    "support-bundle",
    "reshard 2 --dry-run",
    "destroy --dry-run",
)


def require(condition: bool, problem: str) -> None:
    """Raise CheckFailed with `problem` unless the condition is true."""
    if not condition:
        raise CheckFailed(problem)


def ports_are_local(containers: Mapping[str, Container]) -> str:
    """Check that every port is published on 127.0.0.1 only."""
    addresses = {service: each.addresses for service, each in containers.items() if each.addresses}
    require(bool(addresses), "no port is published at all")
    for service, found in addresses.items():
        require(set(found) == {"127.0.0.1"}, f"{service} publishes a port on {', '.join(found)}")
    return f"ports of {', '.join(sorted(addresses))} on 127.0.0.1 only"


def provision_succeeded(containers: Mapping[str, Container]) -> str:
    """Check that the one-shot service `provision` exited with 0."""
    found = containers["provision"]
    require(found.state == "exited" and found.exit_code == 0, f"provision: {found.state}, {found.exit_code}")
    return "provision exited with 0"


def not_root(project: Project, containers: Mapping[str, Container]) -> str:
    """Check that all services run as a non-root user without capabilities."""
    for service, each in containers.items():
        if each.state != "running":
            continue
        user = project.run_in(service, "id", "-u").strip()
        require(user not in ("", "0"), f"{service} runs as root")
        status = project.run_in(service, "cat", "/proc/1/status")
        capabilities = next(line.split()[1] for line in status.splitlines() if line.startswith("CapBnd:"))
        require(int(capabilities, 16) == 0, f"{service} has capabilities: {capabilities}")
    return "all containers run as a non-root user without capabilities"


def no_password_is_readable(project: Project) -> str:
    """Check that no password is in a connector configuration, a log or a command line."""
    port = project.ports["OUTBOX_CONNECT_PORT"]
    url = f"http://127.0.0.1:{port}/connectors?expand=info&expand=status"
    with WITHOUT_PROXY.open(url, timeout=10) as answer:
        connectors = answer.read().decode()
    names = ", ".join(json.loads(connectors))
    require(bool(names), "Connect has no connector")
    texts = {
        "the connector's stored configuration": connectors,
        "a log": project.compose("logs", "--no-color"),
        "a command line": project.compose("top"),
    }
    for name, password in project.passwords().items():
        for source, text in texts.items():
            require(password not in text, f"the password of {name} is readable in {source}")
    return f"no password in connector {names}, in logs or on a command line"


def sent_events_arrive(project: Project, count: int) -> str:
    """Send events through `outboxctl send` and read them back with `outboxctl tail`."""
    sent = {
        project.compose(*SEND, "order", f"test-{n}", "TestOrdered", f'{{"n": {n}}}').strip()
        for n in range(count)
    }
    require(len(sent) == count, f"{count} events were sent, {len(sent)} ids printed")
    seen = until(lambda: sent <= events_in_kafka(project), WAIT_SECONDS)
    require(seen, "sent events did not arrive in Kafka")
    return f"{count} events sent, all arrived in Kafka"


def example_connectors_deliver(project: Project) -> str:
    """Run the commands of connectors/README.md, and check that each example writes to its topic."""
    for line in (ROOT / "connectors/README.md").read_text("utf-8").splitlines():
        if line.startswith("docker compose "):
            command, _, file = line.removeprefix("docker compose ").partition(" < ")
            project.compose(
                *shlex.split(command), seconds=WAIT_SECONDS, stdin=(ROOT / file).read_text("utf-8")
            )

    def has_written(name: str, topic: str) -> bool:
        url = f"http://127.0.0.1:{project.ports['OUTBOX_CONNECT_PORT']}/connectors/{name}/topics"
        with WITHOUT_PROXY.open(url, timeout=10) as answer:
            return topic in json.load(answer)[name]["topics"]

    for name, topic in (("inventory", "inventory.public.inventory"), ("shipping", "shipping.event.parcel")):
        require(until(partial(has_written, name, topic), WAIT_SECONDS), f"nothing has arrived in {topic}")
    return "both example connectors are registered and deliver"


def events_in_kafka(project: Project) -> set[str]:
    """Read from Kafka the ids of all events that this test sent."""
    text = project.compose(
        *("exec", "--no-TTY", "watch", "outboxctl", "--json", "tail", "--from-beginning"),
        *("--aggregate", "order", "--timeout", "3"),
    )
    events = (json.loads(line) for line in text.splitlines())
    return {event["id"] for event in events if event["event_type"] == "TestOrdered"}


def status_and_doctor_are_clean(project: Project) -> str:
    """Check that `status` and `doctor` report nothing, as the monitoring role and as the superuser.

    The consumer has a separate database, so `status` notes that it cannot count the dead letters.
    """
    expected = "dead letters were not checked for billing"
    said: dict[str, Any] = {}

    def clean(*service: str) -> bool:
        for command in ("status", "doctor"):
            said[command] = json.loads(project.compose(*service, "outboxctl", "--json", command, check=False))
        reported = (one.get(key) for one in said.values() for key in ("findings", "unreachable"))
        notes = [note for note in said["status"]["notes"] if not note.startswith(expected)]
        return said["status"]["verdict"] == "healthy" and not any(reported) and not notes

    for service in (("exec", "--no-TTY", "watch"), ("run", "--rm", "--no-deps", "--no-TTY", "provision")):
        passed = until(partial(clean, *service), WAIT_SECONDS)
        status = {
            key: said["status"][key] for key in ("verdict", "cause", "findings", "unreachable", "notes")
        }
        require(passed, f"in {service[-1]}, status says {status}, doctor says {said['doctor']}")
    return "status is healthy and doctor finds nothing, as shop_watch and as the superuser"


def documented_commands() -> list[list[str]]:
    """Return the arguments of each `docker compose exec` and `run` that compose.yaml and its page show."""
    text = "".join((ROOT / name).read_text("utf-8") for name in ("compose.yaml", "scripts/README.md"))
    # Two spaces separate a command from its explanation.
    commands = re.findall(r"docker compose ((?:exec|run) .+?)(?:  |$)", text, re.M)
    return [shlex.split(command) for command in dict.fromkeys(commands)]


def commands_work(project: Project) -> str:
    """Check that the documented commands and OPERATIONS succeed in our read-only containers."""
    commands = documented_commands()
    for operation in OPERATIONS:
        commands.append(["run", "--rm", "--no-deps", "provision", "outboxctl", *operation.split()])

    for verb, *arguments in commands:
        project.compose(verb, "--no-TTY", *arguments)
    return f"{len(commands)} commands of the guides work in the containers"


def same_containers(before: Mapping[str, Container], after: Mapping[str, Container]) -> str:
    """Check that a second `up` replaced no container and provisioning succeeded again."""
    provision_succeeded(after)
    for service, each in before.items():
        require(after[service].container_id == each.container_id, f"a second up replaced {service}")
    return "no container was replaced, provision exited with 0 again"


def events_survive_restart(project: Project, before: set[str]) -> str:
    """Check that events survive `down` and `up` without --volumes."""
    require(bool(before), "no event could be read before down")

    # One reading lasts three seconds, in which a broker that has just started may not answer.
    survived = until(lambda: before <= events_in_kafka(project), WAIT_SECONDS)
    require(survived, "events are missing after down and up")
    return f"{len(before)} events are still there"


def invoices_are_written(project: Project) -> str:
    """Check that the sample billing writes an invoice for every order of the sample shop."""
    seen = until(lambda: invoices(project) >= INVOICES, WAIT_SECONDS)
    require(seen, f"the sample billing wrote {invoices(project)} invoices in {WAIT_SECONDS:.0f} s")
    return f"the sample billing wrote {invoices(project)} invoices"


def invoices(project: Project) -> int:
    """Count the invoices of the sample billing; 0 while its table does not exist."""
    session = ("psql", "--username=postgres", "--dbname=billing", "--tuples-only", "--command")
    if "invoice" not in project.run_in("postgres", *session, "SELECT to_regclass('invoice')"):
        return 0
    return int(project.run_in("postgres", *session, "SELECT count(*) FROM invoice"))


def until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll `condition` twice a second. Returns whether it became true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True
