"""Kafka Connect: up to four distributed workers in one group, with the Debezium plug-in."""

from __future__ import annotations

import base64
import dataclasses
import http.client
import json
import signal
import ssl
from functools import partial

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from local_stack import acls, credentials, java, kafka, oidc
from local_stack.cluster import BROKERS, WORKERS
from local_stack.errors import NotReady, StackError
from local_stack.instance import Instance
from local_stack.ports import HOST, bootstrap_servers
from local_stack.processes import Launch, replace
from local_stack.programs import OnProgress, ensure_debezium, ensure_kafka
from local_stack.releases import (
    DEBEZIUM_WITHOUT_MANIFESTS,
    KAFKA_THAT_NEEDS_A_DELAY,
    KAFKA_WITHOUT_ENV_PROVIDER,
)
from local_stack.service import CHECK_SECONDS, Service

PLUGIN = "io.debezium.connector.postgresql.PostgresConnector"
LOGIN_MODULE = "org.apache.kafka.connect.rest.basic.auth.extension.PropertyFileLoginModule"


def prepare(instance: Instance, announce: OnProgress, name: str = "connect") -> Launch:
    libraries = ensure_kafka(instance, announce)
    plugins = ensure_debezium(instance, announce)
    passwords = instance.passwords()
    replace(instance.connector_secrets_file, f"cdc={passwords['cdc']}\n", mode=0o600)
    config = instance.render(
        "connect.properties",
        f"{name}.properties",
        connect_port=instance.ports[name],
        bootstrap=bootstrap_servers(instance),
        replicas=instance.brokers,
        plugins=plugins,
        rebalance_delay=100 if instance.kafka in KAFKA_THAT_NEEDS_A_DELAY else 0,
        discovery="only_scan" if instance.debezium in DEBEZIUM_WITHOUT_MANIFESTS else "service_load",
        providers="file" if instance.kafka in KAFKA_WITHOUT_ENV_PROVIDER else "env,file",
        exactly_once=instance.exactly_once_support,
        secrets=instance.connector_secrets_file,
        **credentials.template_values(instance),
    )
    flags = []
    if instance.secured:
        _grant_worker(instance)
        flags = _login_flags(instance)
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    return Launch(
        argv=java.server(instance, name, libraries, main, str(config), flags=flags),
        environ={**java.environment(), "OUTBOX_CDC_PASSWORD": passwords["cdc"]},
        cwd=instance.folder,
        log=instance.log(name),
    )


def _grant_worker(instance: Instance) -> None:
    needed = acls.WORKER_ACLS | (acls.EXACTLY_ONCE_ACLS if instance.exactly_once else frozenset())
    try:
        acls.grant(AdminClient(kafka.admin_settings(instance)), credentials.WORKER, needed)
    except KafkaException as error:
        raise StackError(
            f"connect: its ACLs cannot be created: {error.args[0].str()}", f"see {instance.log('kafka')}"
        ) from error


def _login_flags(instance: Instance) -> list[str]:
    """Write the JAAS file of the REST API; return the JVM flags for it and for the OIDC server."""
    jaas, users = instance.config("connect.jaas"), instance.config(credentials.REST_USERS)
    replace(jaas, f'KafkaConnect {{ {LOGIN_MODULE} required file="{users}"; }};\n')
    return [f"-Djava.security.auth.login.config={jaas}", f"{java.OAUTH_URLS}={oidc.token_url(instance)}"]


def check(instance: Instance, name: str = "connect") -> str:
    """Check that the worker has the Debezium plug-in and has joined its group."""
    plugins = _get(instance, name, "/connector-plugins")
    versions = [plugin["version"] for plugin in plugins if plugin["class"] == PLUGIN]
    if not versions:
        raise NotReady(f"the worker does not have {PLUGIN}")
    _get(instance, name, "/connectors")
    return f"Kafka Connect with Debezium {versions[0]}"


def _connection(instance: Instance, name: str) -> tuple[http.client.HTTPConnection, dict[str, str]]:
    """Return a connection to the REST API and the headers that log in."""
    port = instance.ports[name]
    if not instance.secured:
        return http.client.HTTPConnection(HOST, port, timeout=CHECK_SECONDS), {}
    context = ssl.create_default_context(cafile=instance.tls / "ca.crt")
    login = base64.b64encode(f"{credentials.ADMIN}:{instance.passwords()['rest']}".encode()).decode()
    connection = http.client.HTTPSConnection(HOST, port, timeout=CHECK_SECONDS, context=context)
    return connection, {"Authorization": f"Basic {login}"}


def _get(instance: Instance, name: str, path: str) -> list[dict[str, str]]:
    connection, headers = _connection(instance, name)
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise NotReady(f"GET {path}: {error}") from error
    finally:
        connection.close()
    if response.status != 200:
        raise NotReady(f"GET {path}: {response.status} {body[:100]!r}")
    found: list[dict[str, str]] = json.loads(body)
    return found


SERVICE = Service(
    name="connect",
    ports=("connect",),
    needs=(*BROKERS, "oidc"),
    prepare=prepare,
    check=check,
    failure=("Caused by:", "Exception", "Error", " FATAL ", " ERROR "),
    stop_signal=signal.SIGTERM,
)
FURTHER_WORKERS = tuple(
    dataclasses.replace(
        SERVICE,
        name=name,
        ports=(name,),
        prepare=partial(prepare, name=name),
        check=partial(check, name=name),
    )
    for name in WORKERS[1:]
)
