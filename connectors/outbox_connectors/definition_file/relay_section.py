"""Read the `relay` section of a definition file, which says where the relay sends events."""

from __future__ import annotations

import re
from urllib.parse import SplitResult, unquote, urlsplit

from outbox_connectors import value_types
from outbox_connectors.definition import DestinationSettings, RabbitMQ
from outbox_connectors.definition_file.keys import SECTIONS
from outbox_connectors.definition_file.nodes import Section
from outbox_connectors.shared.clients import secret_reference
from outbox_connectors.shared.text.masking import Secret, refers_to_provider

_PORTS = {"amqp": 5672, "amqps": 5671}
_MAX_NAME_BYTES = 255


def other_destination(section: Section) -> DestinationSettings | None:
    """Return the settings from the `relay` section, or None if the destination is Kafka.

    Raises DefinitionError for invalid settings.
    """
    if not section.has("destination") and any(map(section.has, SECTIONS[section.path])):
        raise section.fault("destination", "is missing", "add destination: rabbitmq")
    read = {RabbitMQ.name: _rabbitmq}.get(section.text("destination"))
    return read(section) if read else None


def _rabbitmq(section: Section) -> RabbitMQ:
    url = _url(section)
    found = RabbitMQ(
        host=url.hostname or "",
        port=url.port or _PORTS[url.scheme],
        virtual_host=unquote(url.path[1:]) or "/",
        user=unquote(url.username or ""),
        password=section.secret("password") or Secret(unquote(url.password or "")),
        tls=url.scheme == "amqps",
        ca_file=section.text("ca_file"),
        cert_file=section.text("cert_file"),
        key_file=section.text("key_file"),
        exchange=section.text("exchange"),
        exchange_type=section.text("exchange_type"),
        routing_key=section.text("routing_key"),
        declare=section.flag("declare"),
        management_url=section.text("management_url").rstrip("/"),
        queues=section.texts("queues"),
    )
    if any(len(name.encode()) > _MAX_NAME_BYTES for name in found.queues):
        raise section.fault("queues", "has a name that is too long", f"AMQP allows {_MAX_NAME_BYTES} bytes")
    _check_login(section, found)
    _check_management(section, found)
    return found


def _url(section: Section) -> SplitResult:
    """Parse `relay.url`. Error messages omit the URL because it may contain a password."""
    text = section.text("url")
    try:
        url = urlsplit(text)
        host = (url.hostname or "").encode("idna")
        if re.fullmatch(value_types.AMQP_URL_PATTERN, text) and host and url.port != 0:
            return url
    except ValueError:
        pass
    remedy = "write amqp://user@host:5672/vhost or amqps://user@host/vhost, without a query"
    raise section.fault("url", "is not usable" if text else "is missing", remedy)


def _check_login(section: Section, found: RabbitMQ) -> None:
    password = found.password.value
    if not found.user and (password or not found.cert_file):
        raise section.fault("url", "names no user", "write amqp://user@host, or log in with cert_file alone")
    if refers_to_provider(password) and not secret_reference.REFERENCE.fullmatch(password):
        raise section.fault("password", "cannot be resolved", f"write {secret_reference.FORMS}")
    if found.key_file and not found.cert_file:
        raise section.fault("key_file", "is given alone", "give cert_file too")
    if not found.tls and (found.ca_file or found.cert_file):
        raise section.fault("url", "does not use TLS, although certificates are set", "write amqps://")


def _check_management(section: Section, found: RabbitMQ) -> None:
    url = found.management_url
    if url and ("@" in url or value_types.is_base_url(url)):
        raise section.fault("management_url", "is not usable", "write http://host:15672, without a login")
    if url and not found.user:
        raise section.fault("management_url", "needs a login", "put a user name in url, and set a password")
