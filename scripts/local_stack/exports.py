"""The environment variables that describe a stack to a shell, a test or a program."""

from __future__ import annotations

import os
import shlex

from local_stack import credentials, oidc, rabbitmq
from local_stack.instance import Instance
from local_stack.ports import HOST, bootstrap_servers
from local_stack.postgres import SUPERUSER, tls_settings


def variables(instance: Instance) -> dict[str, str]:
    """Return the environment variables that outboxctl, the README and connectors/outbox.yaml use."""
    ports, passwords = instance.ports, instance.passwords()
    return {
        "PGHOST": HOST,
        "PGPORT": str(ports["postgres"]),
        "PGUSER": SUPERUSER,
        "PGPASSWORD": passwords["postgres"],
        "PGDATABASE": "shop",
        "OUTBOX_KAFKA_BOOTSTRAP": bootstrap_servers(instance),
        "OUTBOX_CONNECT_URL": f"http://{HOST}:{ports['connect']}",
        "OUTBOX_CDC_HOST": HOST,
        "OUTBOX_CDC_PORT": str(ports["postgres"]),
        "OUTBOX_CDC_PASSWORD": passwords["cdc"],
        "OUTBOX_APP_PASSWORD": passwords["app"],
        "OUTBOX_WATCH_PASSWORD": passwords["app"],
        **({"OUTBOX_EXACTLY_ONCE": "enabled"} if instance.exactly_once else {}),
        **rabbitmq.variables(instance),
        **(_secured_variables(instance) if instance.secured else {}),
    }


def _secured_variables(instance: Instance) -> dict[str, str]:
    """Return the further variables that docs/how-to/deploy/secure.md uses."""
    passwords = instance.passwords()
    return {
        **{f"PG{name.upper()}": value for name, value in tls_settings(instance).items()},
        "OUTBOX_TLS": str(instance.tls),
        "OUTBOX_KAFKA_USER": credentials.ADMIN,
        "OUTBOX_KAFKA_PASSWORD": passwords["kafka"],
        "OUTBOX_TOKEN_URL": oidc.token_url(instance),
        "OUTBOX_CONNECT_URL": f"https://{HOST}:{instance.ports['connect']}",
        "OUTBOX_CONNECT_USER": credentials.ADMIN,
        "OUTBOX_CONNECT_PASSWORD": passwords["rest"],
    }


def exports(instance: Instance, path: str) -> str:
    """Return shell code for `eval`: the variables, and PATH with outboxctl unless `path` has it already."""
    values = variables(instance)
    programs = str(instance.layout.repository / ".venv" / "bin")
    if programs not in path.split(os.pathsep):
        values["PATH"] = f"{programs}{os.pathsep}{path}"
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in values.items())
