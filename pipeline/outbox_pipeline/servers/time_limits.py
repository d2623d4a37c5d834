"""Time-outs for PostgreSQL, Kafka, Kafka Connect and RabbitMQ, in seconds.

They are kept together so that the values used by different callers are easy to compare. Retry delays and
limits specific to one algorithm are defined in the modules that use them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from outbox_connectors.shared.service import backoff

# PostgreSQL
POSTGRES_CONNECT: Final = 5  # to connect to one address, unless conninfo or PGCONNECT_TIMEOUT set it
POSTGRES_FIRST_ANSWER: Final = 10.0  # for each answer while a session is set up, or a connector is looked up
POSTGRES_SAMPLE: Final = 30.0  # for a response to the watch, whose statement_timeout is much shorter
LOCK_WAIT: Final = 3.0  # for a lock, unless the session waits on purpose; longer than a quick migration
FOREIGN_ANSWER: Final = 600.0  # for any other response from a database specified by a connector
FLEET_LOOKUP: Final = 30.0  # --url gives up on the remaining connectors if none is found for this long
NAME_LOOKUP: Final = 1.0  # for the addresses of a host that a connector names
SLOT_RELEASE: Final = 30.0  # for a slot's reader to release it before the slot is dropped
SLOT_DETACH: Final = 180.0  # for a stopped connector to shut down its task and release its slot
PEEK_FIRST: Final = 5.0  # to decode the first changes of a slot
PEEK_SAMPLE: Final = 1.5  # the same in a connector's checks; status gives up on a server after 2.5 s
PEEK_ALL: Final = 60.0  # to decode all transactions of a slot

# Kafka
KAFKA_ADMIN: Final = 10.0  # for an answer to an administrator's request about topics
KAFKA_TOPIC_READY: Final = 60.0  # until brokers list a new topic, which takes longer after a restart
KAFKA_LOGIN: Final = 1.5  # before a new reader checks for a rejected login; otherwise it keeps waiting
KAFKA_OFFSETS: Final = 5.0  # for offsets of a group or of partitions; the watch reads them at each sample
KAFKA_NEW_LEADER: Final = 2.0  # until a new topic, or a topic whose broker has stopped, has a leader
READER_METADATA: Final = 10.0  # for topic metadata in interactive commands
ID_READER_SILENCE: Final = 60.0  # reading fails after this time without a record or the end of a partition
TOPIC_KNOWN: Final = 60.0  # how long a topic's existence is cached

# Kafka Connect: *_ANSWER limits one request, *_REBALANCE the total wait while workers rebalance or start
CONNECT_TCP: Final = 5.0  # to open a connection to a worker
CONNECT_ANSWER: Final = 30.0
CONNECT_CHANGE: Final = 100.0  # for a change; the worker allows 90 s to validate it against the database
CONNECT_REBALANCE: Final = 60.0
CONNECT_VISIBLE: Final = 15.0  # until a change is known to every worker
PLAN_ANSWER: Final = 15.0  # for plan; a worker that cannot reach Kafka hangs for 90 s
PLAN_REBALANCE: Final = 10.0
REPLAY_ANSWER: Final = 15.0  # for replay, to read the connector's configuration, including retries
DIAGNOSIS_ANSWER: Final = 10.0  # to find out why a canary did not arrive, including retries
HEARTBEAT_CHECK_ANSWER: Final = 5.0  # for the check before each heartbeat; also for Kafka's answer
HEARTBEAT_CHECK_REBALANCE: Final = 2.0
SAMPLE_ANSWER: Final = 3.0  # for a sample of the watch
SAMPLE_REBALANCE: Final = 1.0  # a longer rebalance makes Connect's part of the sample fail

# RabbitMQ
RABBITMQ_CONNECT: Final = 10.0  # to connect and log in
RABBITMQ_ANSWER: Final = 15.0  # for an answer about the exchange
RABBITMQ_HEARTBEAT: Final = 15  # a silent connection is dropped after two to three of these intervals
RABBITMQ_MANAGEMENT: Final = 1.0  # for one management API request; status makes two
RABBITMQ_CONFIRM: Final = 60.0  # for the next confirm, unless an alarm blocks the connection

# Delivery
CANARY_AFTER_APPLY: Final = 60.0  # for a canary through a connector that has been running for a while
CANARY_AFTER_START: Final = 180.0  # for a canary through a connector that has just been started

# Progress
FIRST_LINE: Final = 3.0  # a longer wait prints a progress message
NEXT_LINE: Final = 30.0


def poll(
    seconds: float,
    pause: float,
    awaited: str,
    on_progress: Callable[[str], None],
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Yield immediately, and then every `pause` seconds until `seconds` have passed.

    The loop ends without an error when the time is up. A progress message is reported after FIRST_LINE
    seconds, and then every NEXT_LINE seconds.
    """
    began = clock()
    next_line = FIRST_LINE
    for _ in backoff.pace_attempts(seconds, pause, clock=clock, sleep=sleep):
        waited = clock() - began
        if next_line <= waited < seconds:
            on_progress(f"waiting for {awaited}: {waited:.0f} s of at most {seconds:.0f}")
            next_line = waited + NEXT_LINE
        yield
