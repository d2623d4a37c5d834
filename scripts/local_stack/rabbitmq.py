"""RabbitMQ: one node from the system's package, with the management API and a second port for TLS."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

from local_stack import certificates
from local_stack.errors import NotReady, StackError
from local_stack.instance import Instance
from local_stack.ports import HOST, RABBITMQ_PORTS, is_open
from local_stack.processes import Launch, replace
from local_stack.programs import OnProgress
from local_stack.service import CHECK_SECONDS, Service

USER = "outbox"
# Debian's /usr/sbin/rabbitmq-server is a wrapper that switches to the system's user and folders.
_SEARCH_PATH = os.pathsep.join(("/usr/lib/rabbitmq/bin", os.environ.get("PATH", os.defpath)))
PROGRAM = shutil.which("rabbitmq-server", path=_SEARCH_PATH)
# Erlang would start epmd as a daemon that outlives the stack. As a child it ends with the server.
_WITH_EPMD = """
epmd & epmd=$!
"$0" & server=$!
trap 'kill $server; wait $server' TERM
wait $server
kill $epmd; wait
"""
_ERLANG_FLAGS = (
    "+sbwt none +sbwtdcpu none +sbwtdio none"  # idle schedulers sleep instead of spinning
    " -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"
)


def require_usable(instance: Instance) -> str:
    """Return the server's program. Raises StackError if it is missing or the stack is secured."""
    if PROGRAM is None:
        raise StackError("RabbitMQ is not installed", "install the package rabbitmq-server")
    if instance.secured:
        raise StackError("a secured stack has no RabbitMQ", "take another --name; it always has a TLS port")
    return PROGRAM


def prepare(instance: Instance, announce: OnProgress) -> Launch:
    program, data = require_usable(instance), instance.data("rabbitmq")
    data.mkdir(mode=0o700, exist_ok=True)
    password, tls = instance.passwords()["app"], _tls(instance)
    if not (tls / f"{USER}.pk8").exists():
        tls.mkdir(exist_ok=True)
        certificates.create_authority(tls)
        certificates.issue_server(tls, password)
        certificates.issue_client(tls, USER)
    instance.render("rabbitmq.conf", "rabbitmq.conf", user=USER, password=password, tls=tls)
    replace(instance.config("rabbitmq.plugins"), "[rabbitmq_management,rabbitmq_auth_mechanism_ssl].\n")
    return Launch(("sh", "-c", _WITH_EPMD, program), environment(instance), data, instance.log("rabbitmq"))


def _tls(instance: Instance) -> Path:
    return instance.data("rabbitmq") / "tls"


def environment(instance: Instance) -> dict[str, str]:
    """Return the environment of the server and of rabbitmqctl. Neither reads the system's configuration."""
    data = instance.data("rabbitmq")
    return {
        "PATH": _SEARCH_PATH,
        "LANG": "C.UTF-8",
        "HOME": str(data),  # for the Erlang cookie
        "ERL_FLAGS": _ERLANG_FLAGS,
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(instance.ports["epmd"]),
        "RABBITMQ_NODENAME": "rabbit@localhost",
        "RABBITMQ_DIST_PORT": str(instance.ports["rabbitmq_node"]),
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",  # the cores are shared with other servers
        "RABBITMQ_CONFIG_FILE": str(instance.config("rabbitmq.conf")),
        "RABBITMQ_CONF_ENV_FILE": str(instance.config("rabbitmq-env.conf")),
        "RABBITMQ_ADVANCED_CONFIG_FILE": str(instance.config("rabbitmq-advanced.config")),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(instance.config("rabbitmq.plugins")),
        "RABBITMQ_MNESIA_BASE": str(data),
        "RABBITMQ_LOG_BASE": str(data),
        "RABBITMQ_LOGS": "-",
    }


def variables(instance: Instance) -> dict[str, str]:
    """Return the variables that describe the server; none if the stack has never had one."""
    ports = instance.ports
    if "rabbitmq" not in ports:
        return {}
    return {
        "OUTBOX_RABBITMQ_URL": f"amqp://{USER}@{HOST}:{ports['rabbitmq']}/",
        "OUTBOX_RABBITMQ_PASSWORD": instance.passwords()["app"],
        "OUTBOX_RABBITMQ_MANAGEMENT_URL": f"http://{HOST}:{ports['rabbitmq_management']}",
        "OUTBOX_RABBITMQ_TLS_URL": f"amqps://{HOST}:{ports['rabbitmq_tls']}/",
        "OUTBOX_RABBITMQ_TLS": str(_tls(instance)),
    }


def check(instance: Instance) -> str:
    """Check that a client can log in."""
    import pika  # only stacks with RabbitMQ pay for the import

    for name in ("rabbitmq", "rabbitmq_tls", "rabbitmq_management"):
        if not is_open(instance.ports[name]):
            raise NotReady(f"nothing listens on port {instance.ports[name]}")
    login = pika.PlainCredentials(USER, instance.passwords()["app"])
    where = pika.ConnectionParameters(HOST, instance.ports["rabbitmq"], "/", login)
    where.stack_timeout = CHECK_SECONDS
    try:
        pika.Connection(where).close()
    except Exception as error:  # pika's errors while connecting have no common base class
        raise NotReady(repr(error)) from error
    return "RabbitMQ"


SERVICE = Service(
    name="rabbitmq",
    ports=RABBITMQ_PORTS,
    needs=(),
    prepare=prepare,
    check=check,
    failure=("Error during startup", "ERROR", "[error]"),
    stop_signal=signal.SIGTERM,
)
