"""The `Consumer` class, which configures and runs a consumer application."""

from __future__ import annotations

import logging
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeVar

import psycopg

from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.postgres.drivers import AsyncConnectionOrSession, ConnectionOrSession
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers.errors import UsageError
from outbox_consumers.event import Event
from outbox_consumers.event_ids import IdentityRules
from outbox_consumers.failures.dead_letter import DeadLetterLimiter, DeadLetters
from outbox_consumers.failures.dead_letter_topic import DeadLetterTopic
from outbox_consumers.failures.parked import Parked
from outbox_consumers.failures.process_crashes import ProcessCrashes
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.database import (
    BookkeepingConnection,
    Database,
    Dsn,
    connect,
    explaining_vanished_tables,
    locate_tables,
    outage_as_unreachable,
)
from outbox_consumers.handlers.executor import Executor
from outbox_consumers.handlers.inbox_database import InboxDatabase
from outbox_consumers.handlers.middleware import M
from outbox_consumers.handlers.optional_tracing import trace_handlers
from outbox_consumers.handlers.orm import check_handler, dsn_of, handler_transactions, orm_of, pool_size_of
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import (
    AsyncBatchHandler,
    AsyncHandler,
    BatchHandler,
    Handler,
    OnFailure,
    PayloadVersion,
    Route,
    Routes,
    U,
    refuse_names_of_annotated_classes,
    type_name,
)
from outbox_consumers.handlers.settings import Policies, Timeouts, stall_limit
from outbox_consumers.handlers.transaction import NewTransaction
from outbox_consumers.handlers.watchdog import Watchdog
from outbox_consumers.inbox.claims import DEFAULT_TABLE, Inbox
from outbox_consumers.kafka.kafka_settings import checked, connection_settings, poll_budget
from outbox_consumers.kafka.offsets import OffsetRules, Start
from outbox_consumers.kafka.topic_listing import TopicListing
from outbox_consumers.kafka.topic_patterns import checked_patterns
from outbox_consumers.loop.dispatcher import Dispatcher
from outbox_consumers.loop.embedded import Embedded, Host, HostedPart, StopRequest
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import OPEN_SECONDS, GroupMember
from outbox_consumers.loop.inbox_tables import InboxTables
from outbox_consumers.loop.loop import FINISH_SECONDS, Loop
from outbox_consumers.loop.progress import GroupProgress
from outbox_consumers.loop.unknown_types import UnknownTypes
from outbox_consumers.maintenance import IdRetention, InboxMaintenance
from outbox_consumers.names.application_command import reference_to
from outbox_consumers.names.consumer_name import ConsumerName
from outbox_consumers.names.handled_events import DEFINED_CONSUMERS, HandledEvents
from outbox_consumers.names.handler_history import HistoryRecorder
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.fleet import (
    Address,
    Fleet,
    Role,
    can_fork,
    require_supported_process,
    run_role,
    stopping_within,
    warn_of_single_worker,
)
from outbox_consumers.processes.health import Health, MonitoredConsumer, ProcessState
from outbox_consumers.records.record_layout import RecordLayout, foreign_layout
from outbox_consumers.records.subscription import Interest, Subscription
from outbox_consumers.trial import Result, Trial

log = logging.getLogger("outbox_consumers")

STOP_SECONDS: Final = 30.0  # for workers to finish their current work

H = TypeVar("H", bound=Handler | AsyncHandler)
B = TypeVar("B", bound=BatchHandler | AsyncBatchHandler)


class Consumer:
    """A consumer application that applies the effects of each event exactly once, in your PostgreSQL.

        app = Consumer("billing", kafka={"bootstrap.servers": "..."}, dsn="...", topics=["orders"])

        @app.handler("OrderPlaced")
        def placed(conn, event):
            conn.execute("INSERT INTO invoice VALUES (%s, %s)", (event.key, event.data["total"]))

        app.run()

    An event is done when its handler returns. If the handler raises an exception, the event is retried later.
    Until then its partition is blocked, while other partitions continue. A handler raises `Reject` to make
    the event a dead letter at once, and `Skip` to finish it without an error.

    Run at most one process per partition. Several consumers may handle the same events. Import all of them in
    each process, because a consumer does not start with a new handler that could have been moved from
    another.

    :param name: Identifies the consumer, and is the default `group.id`. An event that was handled once is a
        duplicate for every consumer with that name, even in another consumer group. Run
        `outboxctl inbox rename` if you rename, split or merge consumers, or move a handler.
    :param kafka: librdkafka properties. Values that would lose events are rejected.
    :param topics: Names, or regular expressions that begin with `^`, such as `^outbox[.]event[.]`. New topics
        that match are found within seconds.
    :param dsn: A libpq connection string. If it is empty, the PG* environment variables apply. For passwords
        that rotate, pass a function that returns the string. It is called for each new connection, from
        several threads. If it raises an exception, the database is treated as unreachable.
    :param sessions: Runs handlers in your ORM's transaction. Pass `sessionmaker(engine)`,
        `async_sessionmaker(engine)`, a scoped session such as Flask-SQLAlchemy's `db.session`, or
        `django.db.connection`. A handler then receives a new session or Django's connection, and `dsn` can be
        left out. The consumer opens one psycopg connection in addition to the ORM's.
    :param retry: The delays and attempts for a failed event.
    :param batch_size: The maximum number of records per fetch.
    :param concurrency: The number of handlers that run at once. Useful if they wait, as for HTTP.
        Asynchronous handlers share one event loop, and synchronous handlers run on threads. Events with the
        same key still run one at a time and in order. A failing event holds up only its key.
    :param pool_size: Limits the connections that these handlers share (10 by default), including those of a
        SQLAlchemy engine. A handler holds a connection from its first statement until its commit. Django uses
        one connection per thread, so with Django this must be at least `concurrency`.
    :param table: The inbox table, as `table` or `schema.table`.
    :param id_retention: A timedelta or "forever", to keep ids longer. By default, a running consumer removes
        an id from the inbox once Kafka can no longer deliver the event.
    :param start: Where a new consumer group starts reading, "earliest" or "latest". It applies only to the
        first start. Partitions and topics that are added or recreated later are read from the beginning.
    :param record: The format of a third-party outbox's records: a RecordLayout or the name of a predefined
        one ("debezium", "cloudevents-binary", "cloudevents-structured").
    :param id_scope: The scope within which a non-UUID id, such as 42, is unique. By default each topic is its
        own scope. "shop" puts all topics in one scope, and `{"orders": "shop", "payments": "shop"}` only
        those two.
    :param dead_letter: A topic that receives a copy of each dead letter. The dead letter itself is stored in
        a table next to the inbox.
    :param policies: How to treat unknown or missing event types, events that are too old, and expired
        records. Use `ignore` for types that are meant for other consumers.
    :param timeouts: The time limits for handlers, lock waits, idle transactions and offset commits.
    :param pooler: Set this if `dsn` points to a transaction pooler, such as PgBouncer with
        pool_mode=transaction. The consumer then keeps no state in the session. As a result, it cannot
        identify an event that crashes its process, because that needs a session-level lock.
    """

    def __init__(
        self,
        name: str,
        *,
        kafka: Mapping[str, Any],
        topics: Sequence[str],
        dsn: Dsn = "",
        sessions: object = None,
        retry: RetryStrategy | None = None,
        batch_size: int = 1000,
        concurrency: int = 1,
        pool_size: int | None = None,
        table: str = DEFAULT_TABLE,
        id_retention: IdRetention = None,
        start: Start = "earliest",
        record: RecordLayout | str = "outbox",
        id_scope: str | Mapping[str, str] | None = None,
        dead_letter: str | None = None,
        policies: Policies | None = None,
        timeouts: Timeouts | None = None,
        pooler: bool = False,
    ) -> None:
        if not name or "\0" in name:
            raise UsageError("a consumer needs a name", remedy='for example, Consumer("billing", ...)')
        if isinstance(topics, str) or not topics:
            raise UsageError("topics must be a list of topic names", where=f"Consumer({name!r})")
        if batch_size < 1:
            raise UsageError(f"batch_size={batch_size}: must be at least 1")

        policies = policies or Policies()
        timeouts = timeouts or Timeouts()
        self.name = name
        self._concurrency = concurrency
        self._orm = orm_of(sessions)
        self._pool_size = pool_size_of(pool_size, concurrency, self._orm)
        self.topics = tuple(topics)
        self.counters = ConsumerCounters()

        patterns = bool(checked_patterns(topics))
        self._settings = checked(kafka, name=name, batch_size=batch_size, patterns=patterns)
        self._offset_rules = OffsetRules(start, policies.expired)
        self._database = Database(
            dsn_of(dsn, self._orm), name, table, timeouts.lock, timeouts.idle, pooler=pooler
        )

        self._batch_size = batch_size
        self._retry = retry or RetryStrategy()
        self._routes = Routes(policies)
        self._id_rules = IdentityRules({} if id_scope is None else id_scope)
        self._layout = foreign_layout(record)
        self._commit_timeout = timeouts.commit
        self._limit = policies.dead_letter_limit
        self._dead_letter_topic = dead_letter
        self._maintenance = InboxMaintenance(name, self._settings, self.topics, id_retention)

        self._sends_webhooks = False
        self._define(self, self._routes)

        self._stop = StopRequest()
        self._watchdog = Watchdog(stall_limit(timeouts, 3 * poll_budget(self._settings)), timeouts.handler)
        self._state = ProcessState(watchdog=self._watchdog)

    def __repr__(self) -> str:
        return f"<Consumer {self.name} of {', '.join(self.topics)}>"

    def _define(self, application: object, routes: Routes) -> None:
        """Make the handlers known to the other consumers in this process.

        If this consumer only stores events as jobs, the job application calls this again with its handlers.
        """
        self._application = application
        self._handled = HandledEvents(frozenset(self.topics), routes)
        DEFINED_CONSUMERS[self.name, self._handled.topics] = self._handled

    def handler(
        self,
        event_type: str | type,
        *,
        on_failure: OnFailure = "block",
        version: PayloadVersion = None,
        distinct_from: Collection[str] = (),
    ) -> Callable[[H], H]:
        """Register a function `(conn, event)` as the handler for an event type.

        Each event is handled in a separate transaction, which starts with the handler's first statement and
        also records the event in the inbox. The handler runs in a fresh copy of the `contextvars` context in
        which the consumer was started. An asynchronous handler runs as a task, and its `conn` is an
        AsyncConnection. Tasks that it leaves unfinished cannot use `conn`.

        :param event_type: A name, or a dataclass, pydantic model or msgspec struct with that name. If a class
            is given here or in an annotation such as `Event[OrderPlaced]`, `event.data` is an instance of
            that class. If the payload does not match the class, the handler is not called. The event is then
            treated like one with another `version`, and its error identifies the invalid field.
        :param on_failure: What happens to an event whose handler raises an exception:

            - "block": the event is retried forever, and its partition waits.
            - "park": the event is moved to a table and retried from there. Only later events with its key
              wait. It becomes a dead letter after the RetryStrategy's `max_attempts`, if that is set.
            - "dead_letter": the event is retried while its partition waits. It becomes a dead letter after
              the RetryStrategy's `max_attempts` (5 if not set).
            - "stop": like "dead_letter", but the consumer stops after the last attempt.

        :param version: The version of `event.data` that the handler expects. The default is 1, or the version
            that the functions registered with `upcast` reach. They convert older payloads. An event with any
            other version is parked with its key until a release can read it. With on_failure="dead_letter" or
            "stop", that policy applies at once instead. Pass "any" if the handler checks `event.version`
            itself.
        :param distinct_from: Other consumers of this inbox that have handled the same events with a different
            effect. It is needed for those that are retired or belong to another program. Do not use it for a
            handler that was moved, which would then apply old events again.
        """
        name = type_name(event_type)

        def register(function: H) -> H:
            check_handler(self._orm, function)
            route = Route(name, function, on_failure=on_failure, version=version, distinct_from=distinct_from)
            self._routes.add(route, event_type)
            return function

        return register

    def batch_handler(
        self,
        event_type: str | type | Sequence[str | type],
        *,
        max_size: int = 1000,
        on_failure: OnFailure = "block",
        version: PayloadVersion = None,
        distinct_from: Collection[str] = (),
    ) -> Callable[[B], B]:
        """Register a function `(conn, events)` that gets several events in one call.

        The events share one transaction and its locks. Batching is many times faster if the function writes
        all events with one statement. If the function raises any exception, including `Skip`, its writes are
        rolled back and the events are retried one at a time.

        :param event_type: One type, or a list of types. The function gets the events of all these types in
            one list, in their order. The options apply to each type.
        :param max_size: The maximum number of events.

        See `handler` for other parameters.
        """
        is_list = isinstance(event_type, list | tuple)
        declared: Any = event_type if is_list else [event_type]
        names = [type_name(one) for one in declared]
        if not names:
            raise UsageError("batch_handler() was given an empty list", remedy="list at least one event type")
        if len(set(names)) < len(names):
            raise UsageError("batch_handler() was given an event type twice", remedy="list each type once")

        def register(function: B) -> B:
            if max_size < 1:
                raise UsageError(f"max_size={max_size}: must be at least 1")
            check_handler(self._orm, function)

            first = Route(names[0], function, max_size, on_failure, version, distinct_from=distinct_from)
            for name, one in zip(names, declared, strict=True):
                self._routes.add(replace(first, event_type=name), one)
            if len(names) > 1:
                refuse_names_of_annotated_classes(function, declared)
            return function

        return register

    def middleware(self, function: M) -> M:
        """Register a generator function `(attempt)` that wraps every call of a handler.

        The function must yield exactly once. The handler runs and commits at the `yield`, and any exception
        is raised there. The first middleware registered is the outermost. A `def` middleware works with all
        handlers, and an `async def` middleware works only with asynchronous handlers.

        An exception raised before `yield`, including `Skip` and `Reject`, is treated as if the handler had
        raised it. After `yield`, the outcome is fixed. Catching the handler's exception does not mark the
        event as done, and a new exception is only logged. The one special case is `Reject`, which turns the
        failed event into a dead letter unless the failure was temporary.

        Raises UsageError for any other kind of function. See `Attempt`.
        """
        self._routes.add_middleware(function)
        return function

    def ignore(self, *event_types: str | type) -> None:
        """Declare the event types that this consumer should ignore, by name or by class.

        Events of these types are skipped without a warning, regardless of the `unknown` policy, and are not
        owed to a later handler. Raises UsageError for a type that has a handler.
        """
        self._routes.ignore(event_types)

    def upcast(self, event_type: str | type, *, from_version: int) -> Callable[[U], U]:
        """Return a decorator that registers a function to upgrade old payloads of `event_type`.

        The function takes a payload of version `from_version` and returns the payload of the next version.
        These functions are chained: a version 1 payload is upgraded to version 2, then to 3, and so on.
        The original Kafka record is not changed.
        """
        return self._routes.upcast(event_type, from_version)

    def run(self, workers: int = 1, listen: Address | None = None) -> None:
        """Consume events until SIGTERM, SIGINT or a call to `stop`.

        On shutdown, the consumer finishes its current transaction and leaves the group. If that has not
        happened 45 seconds after a signal, the process exits with code 70.

        :param workers: If more than 1, each worker is a forked process that is restarted if it exits. Workers
            beyond the number of partitions stay idle. A group.instance.id gets the suffix ".1", ".2" and so
            on. On macOS, where forking is not safe, there is only one worker.
        :param listen: The host and port on which the first worker serves health and metrics. The other
            workers use the following ports.

        Raises Unreachable, InboxUnusable, ReadOnlyDatabase, RenamedConsumer, GroupInUse or Failed if the
        consumer cannot start, and FencedConsumer if Kafka removes it from the group permanently. If the
        database becomes unreachable after startup, the consumer waits for it. After a failover or a restore,
        it applies the events again whose effects the database has lost.
        """
        self._check()
        if workers < 1:
            raise UsageError(f"workers={workers}: at least one worker is needed")

        with self._stop.run():
            if workers == 1 or not can_fork():
                warn_of_single_worker(workers)
                run_role(self._role(), self.name, listen)
                return

            Fleet(self._prepare_fork(workers), STOP_SECONDS, listen).run(self._stop)

    async def run_async(self) -> None:
        """Consume events until `stop` is called or this task is cancelled. Installs no signal handlers.

        Asynchronous handlers run in the caller's event loop. Kafka's client and synchronous handlers run on
        threads. After `stop`, running handlers have 20 seconds to finish. A cancellation cancels them at
        once: their writes are rolled back and their events are delivered again.

        If a server or topic is unavailable, the consumer keeps retrying, and `health` reports the reason. For
        other failures, it raises the same errors as `run`.
        """
        await self._embedded().run()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Consume events during an `async with` block, such as a web application's lifespan.

        Entering the block takes at most three seconds and does not require Kafka or the database to be
        available. It raises an error only if the configuration is invalid. Leaving the block stops the
        consumer, as `stop` does. If the consumer fails while the block is running, the error is logged, the
        block is cancelled as in an asyncio.TaskGroup, and `async with` raises the error. See `run_async`.
        """
        async with self._embedded().running():
            yield

    def _prepare_fork(self, workers: int) -> dict[str, Role]:
        """Return the role of each process, by a name for the logs."""
        if self._orm is not None:
            self._orm.before_fork()
        return {f"{self.name}-{number}": self._role(number) for number in range(1, workers + 1)}

    def _role(self, worker: int | None = None) -> Role:
        """Return what a process runs. `worker` is the number of a forked worker."""

        def run(name: str) -> None:
            if worker and self._settings.get("group.instance.id"):  # members with one id fence each other
                self._settings["group.instance.id"] = f"{self._settings['group.instance.id']}.{worker}"
            self._consume_alone(self._stop)

        return Role(run, self.stop, self._monitored())

    def _check(self) -> None:
        require_supported_process()
        if not self._routes.by_type:
            raise UsageError(f"{self!r} has no handlers", remedy='add one with @app.handler("OrderPlaced")')

    def _embedded(self) -> Embedded:
        self._check()
        return Embedded(self.name, [HostedPart(self._consume, self._state)], self._stop, FINISH_SECONDS)

    def _consume_alone(self, stop: StopRequest) -> None:
        """Run the consumer as the main program, and stop it on SIGTERM or SIGINT.

        If the consumer does not stop in time after a signal, the process exits.
        """
        with stopping_within(STOP_SECONDS, stop.set), self._state.run():
            self._consume(Host(stop.is_set))

    def _consume(self, host: Host) -> None:
        """Connect, join the group, and run the loop on this thread until `host.stopping()` is true.

        The group's starting position in new topics is stored in the database. In the background, one thread
        deletes expired ids from the inbox, and another enforces the handlers' time limit.
        """
        database = locate_tables(self._database)
        crashes = ProcessCrashes(
            self.name, database.table, uuid.uuid4(), self._batch_size, disabled=database.pooler
        )

        with outage_as_unreachable(), ExitStack() as stack:
            # On each new connection, `crashes.join` records in the database that this process is running.
            bookkeeping = stack.enter_context(closing(BookkeepingConnection(database, crashes.join)))
            bookkeeping.open()
            history = HistoryRecorder(self._consumer_name(database.table), bookkeeping)
            topic_ids, ignored = self._id_rules.topic_ids, self._routes.ignored
            progress = GroupProgress(
                self._offset_rules, bookkeeping, history, self.counters, topic_ids, ignored
            )
            member = GroupMember(self._settings, self.topics, self.counters, progress, self._commit_timeout)

            new_connection = partial(connect, database, "outbox consumer")
            pool = stack.enter_context(closing(Pool(new_connection, self._pool_size)))
            executor = stack.enter_context(closing(host.executor(self._concurrency)))

            try:
                transactions = stack.enter_context(
                    handler_transactions(self._orm, bookkeeping, pool, executor)
                )
                trace_handlers(self._routes, self.name, str(self._settings["group.id"]))
                loop = self._build_loop(member, crashes, executor, transactions)

                if host.waiting is not None:  # this host waits for an absent broker instead of failing
                    member.check_settings()
                    TopicListing(self._settings, OPEN_SECONDS).wait_for_broker(host.stopping, host.waiting)
                if topic := self._dead_letter_topic:
                    TopicListing(self._settings, OPEN_SECONDS).require_dead_letter_topic(topic)
                member.open()
            except BaseException:
                # A failed start is not a crash, so the next process must not search for the event at fault.
                with suppress(psycopg.Error):
                    crashes.leave(bookkeeping.connection())
                raise

            log.info("%s: consuming %s", self.name, ", ".join(self.topics))
            stack.enter_context(self._maintenance.run_in_background(database))
            stack.enter_context(
                self._watchdog.run_in_background(database, loop.backlog, lambda: [bookkeeping.current])
            )

            host.started()
            with explaining_vanished_tables():
                loop.run(host.stopping)
        log.info("%s: stopped, %s", self.name, self.counters)

    def _build_loop(
        self,
        member: GroupMember,
        crashes: ProcessCrashes,
        executor: Executor,
        transactions: NewTransaction,
    ) -> Loop:
        name = self.name
        progress = member.progress
        bookkeeping = progress.bookkeeping
        table = bookkeeping.database.table
        group = str(self._settings["group.id"])

        copies = None
        if self._dead_letter_topic:
            copies = DeadLetterTopic(connection_settings(self._settings), self._dead_letter_topic, group)

        reader = EventReader(self._routes, self._id_rules, self.counters, self._layout)
        inbox = Inbox(name, table)
        tables = InboxTables(
            bookkeeping,
            inbox,
            Parked(name, table, self._id_rules, self._layout, handler_limit=self._watchdog.handler_limit),
            DeadLetters(name, table, DeadLetterLimiter(self._limit), copies, self.counters),
            progress.run,
            UnknownTypes(progress, inbox, group, self._routes, reader.identify),
            progress.history,
            self.counters,
            reader.accepts_stale,
        )

        database = bookkeeping.database
        attempts = Attempts(
            transactions, executor, InboxDatabase.of(database), self._watchdog, database.schemas
        )
        dispatcher = Dispatcher(
            tables, executor, attempts, crashes, self._routes, self._retry, self._batch_size
        )
        self._watchdog.on_stall = dispatcher.excuse_stalled

        budget = poll_budget(self._settings)
        return Loop(member, reader, dispatcher, self._state, batch_size=self._batch_size, poll_budget=budget)

    def test(self, events: Iterable[Event | OutboxEvent], conn: ConnectionOrSession | None = None) -> Result:
        """Run events through the handlers in a test's transaction, without Kafka, commits or retries.

        A transaction must be open, and the inbox table must exist. Afterwards, the test can query the
        handlers' writes and roll them back.

        :param events: Each gets one attempt, in a savepoint.
        :param conn: A psycopg connection or, with `sessions`, the test's SQLAlchemy session. Omit with
            Django.
        """
        return Trial(self._routes, self.name, self.table, self._orm).run(conn, events)

    async def test_async(
        self, events: Iterable[Event | OutboxEvent], session: AsyncConnectionOrSession
    ) -> Result:
        """Asynchronous version of `test`. Uses the test's AsyncSession and event loop."""
        return await Trial(self._routes, self.name, self.table, self._orm).run_async(session, events)

    def health(self) -> Health:
        """Report whether the consumer is alive, and whether it can handle events. Thread-safe."""
        return self._monitored().health()

    def _monitored(self) -> MonitoredConsumer:
        limit = 3 * poll_budget(self._settings)  # max.poll.interval.ms, in seconds
        return MonitoredConsumer(self.name, self.counters, self._state, limit)

    def _read_id_window(self, requested: timedelta | None = None) -> timedelta | None:
        """Return how long the inbox must keep event ids, or None if it must keep them forever.

        An id is needed for as long as Kafka can redeliver its event, so the retention of the topics sets a
        minimum. A longer time can be set with `requested`, which defaults to `id_retention`. Raises
        RefusedWindow if `requested` is below the minimum, and Unreachable if no broker responds.
        """
        return self._maintenance.read_window(requested)

    def _consumer_name(self, table: str) -> ConsumerName:
        reference = partial(reference_to, self._application)
        return ConsumerName(self.name, table, self._handled, self._sends_webhooks, reference)

    def _subscription(self) -> Subscription:
        routes = self._routes
        handles_all = routes.fallback in routes.by_type.values()
        skips_untyped = routes.untyped is None and not routes.stops_untyped
        return Subscription(
            self.topics,
            frozenset(routes.by_type),
            self._id_rules,
            self._layout,
            ignored=routes.ignored,
            other_types=Interest.HANDLED if handles_all else Interest.UNKNOWN,
            untyped=Interest.NONE if skips_untyped else Interest.UNKNOWN,
            has_all_topics=True,
        )

    @property
    def dsn(self) -> Secret:
        """The connection string of the consumer's database."""
        return self._database.dsn

    @property
    def table(self) -> str:
        """The name of the inbox table."""
        return self._database.table

    def stop(self) -> None:
        """Ask the consumer to stop. If it is not running, its next run returns immediately.

        May be called from any thread and from a signal handler.
        """
        self._stop.set()
