"""Sample RabbitMQ: the exchange over AMQP, and its queues through the management API if configured."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.shared.clients import secret_reference
from outbox_pipeline.connect.answer_limits import TimedSession, limited_content
from outbox_pipeline.errors import AccessDenied, Unreachable
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.rabbitmq.connecting import ExchangeMissing, QueueUnusable
from outbox_pipeline.servers.rabbitmq.exchange import ExchangeClient
from outbox_pipeline.watch.sources.rabbitmq_sample import BoundQueue, RabbitMQSample


class RabbitMQSource:
    """Samples one RabbitMQ broker, reusing its connections across samples."""

    def __init__(self, broker: RabbitMQ) -> None:
        self._broker = broker
        self._exchange = ExchangeClient(broker)
        self._management = TimedSession()

    def look(self) -> RabbitMQSample:
        """Read the state of the exchange and its queues.

        Raises Unreachable if the AMQP connection fails. A management API error is recorded in `queues_note`.
        """
        try:
            found = RabbitMQSample(blocked=self._exchange.is_blocked())
            self._exchange.require_queues()
        except (ExchangeMissing, QueueUnusable, AccessDenied) as error:
            declarable = isinstance(error, ExchangeMissing) and self._broker.declare
            return RabbitMQSample(
                unwritable=f"{error.where}: {error.problem}", remedy=error.remedy, declarable=declarable
            )
        if not self._broker.management_url:
            note = "the queues of relay.queues exist; to check that they are bound, set relay.management_url"
            return replace(found, queues_note=note if self._broker.queues else "")
        try:
            queues = self._queues()
            unbound = sorted(set(self._broker.queues) - {one.name for one in queues})
            return replace(found, queues=queues, unbound=tuple(unbound))
        except Unreachable as error:
            problem = str(error)
        except OSError as error:  # includes every error of requests
            problem = f"does not answer ({type(error).__name__})"
        except (ValueError, TypeError, KeyError, RecursionError):
            problem = "does not appear to be RabbitMQ's management API"
        return replace(found, queues_note=f"queues are not shown: relay.management_url {problem}")

    def close(self) -> None:
        """Close the connections."""
        self._exchange.close()
        self._management.close()

    def _queues(self) -> tuple[BoundQueue, ...]:
        host = quote(self._broker.virtual_host, safe="")
        bindings = self._get(f"exchanges/{host}/{self._broker.exchange}/bindings/source")
        bound = {one["destination"] for one in bindings if one["destination_type"] == "queue"}
        return tuple(
            BoundQueue(str(one["name"]), _count(one.get("messages")), _count(one.get("consumers")))
            for one in self._get(f"queues/{host}?columns=name,messages,consumers&sort=name")
            if one["name"] in bound
        )

    def _get(self, path: str) -> Any:
        broker = self._broker
        password = secret_reference.resolve(broker.password, os.environ).value
        response = self._management.get(
            f"{broker.management_url}/api/{path}",
            auth=(_as_utf8(broker.user), _as_utf8(password)),
            verify=broker.ca_file or True,
            cert=(broker.cert_file, broker.key_file) if broker.key_file else broker.cert_file or None,
            timeout=time_limits.RABBITMQ_MANAGEMENT,
            stream=True,
        )
        content = limited_content(response)
        if response.status_code != 200:
            remedy = "check the URL, and that the RabbitMQ user has the management tag"
            raise Unreachable(f"answers with HTTP {response.status_code}", remedy=remedy)
        return json.loads(content or b"")


def _as_utf8(text: str) -> str:
    """Re-encode a credential so that `requests`, which encodes it as Latin-1, sends UTF-8 bytes."""
    return text.encode().decode("latin-1")


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and 0 <= value < 2**63 else None
