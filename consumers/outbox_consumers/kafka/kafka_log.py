"""Log a consumer's problems with Kafka without flooding the log.

librdkafka logs every failed connection attempt, which is about 19 lines a second while no broker is up.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final

from outbox_connectors.shared.kafka.kafka_refusals import Bootstrap, failed_advertised_address
from outbox_connectors.shared.text.formatting import duration

log = logging.getLogger("outbox_consumers")

REPEAT_SECONDS: Final = 60.0
_CONNECTION_FAILURE: Final = "FAIL"  # librdkafka's facility for a connection that has failed or was closed


class KafkaLog:
    """Logs Kafka outages, and serves as the Kafka client's `logger`.

    An outage is logged when it starts, once a minute, and when it ends. Any other kind of message is logged
    at most once a minute. Repetitions are logged at DEBUG level.
    """

    def __init__(self, where: Bootstrap, clock: Callable[[], float]) -> None:
        self._where = where
        self._clock = clock
        self._logged_at: dict[tuple[int, str], float] = {}  # by level and kind of message
        self._failed_checks = 0  # in a row
        self._failing_since = 0.0
        self._next_outage_report = -inf
        self._connection_failure = ""  # the latest failure since a broker last responded

    @property
    def in_outage(self) -> bool:
        """Whether the last two checks of the brokers have failed."""
        return self._failed_checks >= 2

    def log(self, level: int, template: str, facility: str, client: str, text: str) -> None:
        """Log a message from librdkafka. confluent-kafka calls this as if it were `Logger.log`."""
        if facility == _CONNECTION_FAILURE:
            if error := failed_advertised_address(text, self._where):
                text = f"{error.problem}; {error.remedy}"
            self._connection_failure = text
            if self.in_outage:
                level = logging.DEBUG  # the report of the outage includes it
        self.report(level, facility, template % (facility, client, text))

    def report(self, level: int, kind: str, message: str) -> None:
        """Log a message. Use DEBUG level if the same kind and level were logged in the last minute."""
        now = self._clock()
        if now - self._logged_at.get((level, kind), -inf) < REPEAT_SECONDS:
            level = logging.DEBUG
        else:
            self._logged_at[level, kind] = now
        log.log(level, "%s", message)

    def note_failed_check(self, reason: str) -> None:
        """Count a failed broker check, and log the outage if a report is due."""
        now = self._clock()
        self._failed_checks += 1
        if self._failed_checks == 1:
            self._failing_since = now
            self.report(logging.INFO, "check", f"cannot check topics and offsets now: {reason}")
        elif now >= self._next_outage_report:
            self._next_outage_report = now + REPEAT_SECONDS
            log.error(
                "%s has been unavailable for %s, and the consumer keeps trying: %s",
                self._where,
                duration(now - self._failing_since),
                self._connection_failure or reason,
            )

    def note_response(self) -> None:
        """Note that a broker has responded, and report the end of an outage."""
        if self.in_outage:
            lasted = duration(self._clock() - self._failing_since)
            log.warning("%s is available again after %s", self._where, lasted)
        self._failed_checks = 0
        self._next_outage_report = -inf
        self._connection_failure = ""
