"""How long the pipeline waits for PostgreSQL, Kafka and Kafka Connect, in seconds.

All limits of the same kind are here, so that different values for different callers can be compared. Pauses
between two attempts and limits of a single algorithm are in the modules that use them.
"""

from __future__ import annotations

from typing import Final

# PostgreSQL
POSTGRES_CONNECT: Final = 5  # to connect to one address, unless conninfo or PGCONNECT_TIMEOUT set it
SLOT_RELEASE: Final = 30.0  # until a process that reads a slot has released it, before the slot is dropped
SLOT_DETACH: Final = 180.0  # until a stopped connector has ended its task and released its slot
PEEK_FIRST: Final = 5.0  # to decode the first transaction of a slot
PEEK_LARGEST: Final = 20.0  # to find the largest logical message in a slot
PEEK_ALL: Final = 60.0  # to decode all transactions of a slot

# Kafka
KAFKA_ADMIN: Final = 10.0  # for an answer to an administrator's request about topics
KAFKA_LOGIN: Final = 1.5  # until a new reader looks whether it was rejected; it waits on if it was not
KAFKA_OFFSETS: Final = 5.0  # for offsets of a group or of partitions; the watch reads them at each sample
KAFKA_NEW_LEADER: Final = 2.0  # until a new topic, or a topic whose broker has stopped, has a leader
READER_METADATA: Final = 10.0  # for metadata, if a person is waiting for records
ID_READER_METADATA: Final = 30.0  # for metadata, if all topics are read
ID_READER_SILENCE: Final = 60.0  # reading fails after this time without a record or the end of a partition
TOPIC_KNOWN: Final = 60.0  # for which a topic that was seen is not looked up again

# Kafka Connect: for one answer, and in total while workers rebalance or start
CONNECT_TCP: Final = 5.0  # to open a connection to a worker
CONNECT_ANSWER: Final = 30.0
CONNECT_CHANGE: Final = 100.0  # for a change: validation queries the database, the worker ends it after 90 s
CONNECT_REBALANCE: Final = 60.0
CONNECT_VISIBLE: Final = 15.0  # until a change is known to every worker
PLAN_ANSWER: Final = 15.0  # for plan; a worker without its Kafka gives no answer for 90 s
PLAN_REBALANCE: Final = 10.0
REPLAY_ANSWER: Final = 15.0  # for replay, which only reads the connector's configuration; also the total
DIAGNOSIS_ANSWER: Final = 10.0  # to find out why a canary did not arrive; also the total
MESSAGE_CHECK_ANSWER: Final = 5.0  # for the check before each tick; also for Kafka's answer
MESSAGE_CHECK_REBALANCE: Final = 2.0
SAMPLE_ANSWER: Final = 3.0  # for a sample of the watch
SAMPLE_REBALANCE: Final = 1.0  # a longer rebalance makes Connect's part of the sample fail

# RabbitMQ
RABBITMQ_CONNECT: Final = 10.0  # to connect and log in
RABBITMQ_ANSWER: Final = 15.0  # for an answer about the exchange
RABBITMQ_HEARTBEAT: Final = 15  # a silent connection is given up after two to three times this
RABBITMQ_MANAGEMENT: Final = 1.0  # for an answer of the management API; status waits for two
RABBITMQ_CONFIRM: Final = 60.0  # for the next confirm, unless an alarm blocks the connection

# Delivery
CANARY_AFTER_APPLY: Final = 60.0  # for a canary through a connector that has been running for a while
CANARY_AFTER_START: Final = 180.0  # for a canary through a connector that has just been started
