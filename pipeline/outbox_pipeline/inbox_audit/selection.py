"""Say which consumer and which inbox a command acts on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_connectors.shared.text.masking import Secret
from outbox_consumers.records.subscription import Subscription

if TYPE_CHECKING:
    from outbox_consumers.names.consumer_name import ConsumerName


@dataclass(frozen=True, slots=True)
class AuditedConsumer:
    """The consumer being audited: the location of its inbox, and the events that the inbox must contain.

    Several consumers can share an inbox table, and `name` selects one of them. If `name` is None, every
    consumer that reads an event's topic is checked, and the most serious state is reported.
    """

    dsn: Secret
    table: str
    name: str | None
    subscription: Subscription
    given_dsn: str = ""  # the connection string or @FILE, as the user has typed it
    # The remaining fields are set only if an application was given.
    reference: str | None = None  # MODULE:APP
    group: str | None = None
    jobs_name: str | None = None  # the consumer name in the job table, which differs for webhooks
    consumer_name: ConsumerName | None = None

    @property
    def is_job_queue(self) -> bool:
        """Whether this is an application that reads no topics."""
        return self.reference is not None and self.group is None

    @property
    def names(self) -> list[str]:
        """The consumer names to filter rows by. An empty list selects all rows."""
        return [name for name in (self.name, self.jobs_name) if name]


@dataclass(frozen=True, slots=True)
class InboxOptions:
    """The arguments that select an inbox in a suggested command. They contain no secrets."""

    arguments: tuple[str, ...] = ()
    lacks_password: bool = False
    has_application: bool = False  # they start with MODULE:APP, which also selects the consumer
