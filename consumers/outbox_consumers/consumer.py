"""The consumer application: its settings, its handlers, and how it runs."""

from __future__ import annotations

import logging
import math
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from datetime import timedelta
from typing import Any, Final, TypeVar

import psycopg

from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.service.signals import Stopping
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers.errors import UsageError
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import DeadLetterLimit, DeadLetterLimiter, DeadLetters
from outbox_consumers.failures.dead_letter_topic import DeadLetterTopic
from outbox_consumers.failures.parked import Parked
from outbox_consumers.failures.process_crashes import ProcessCrashes
from outbox_consumers.handlers.optional_tracing import trace_handlers
from outbox_consumers.handlers.orm import check_handler, dsn_of, handler_session, orm_of
from outbox_consumers.handlers.pool import Pool, PooledSession
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import (
    AsyncBatchHandler,
    AsyncHandler,
    BatchHandler,
    Handler,
    OnFailure,
    Route,
    Routes,
    Stale,
    U,
    Unknown,
    Untyped,
    type_name,
)
from outbox_consumers.handlers.runner import SharedLoop, loop_in_thread
from outbox_consumers.handlers.session import ConsumerSession, Database, located
from outbox_consumers.handlers.transaction import Session
from outbox_consumers.identity import IdentityRules
from outbox_consumers.inbox.claims import DEFAULT_TABLE, Inbox
from outbox_consumers.loop import trial
from outbox_consumers.loop.batches import Batches
from outbox_consumers.loop.concurrent_loop import FINISH_SECONDS, ConcurrentLoop, Lanes
from outbox_consumers.loop.embedded import Embedded, Host, StopRequest
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import OPEN_SECONDS, GroupMember
from outbox_consumers.loop.kafka_settings import checked, connection_settings, poll_budget
from outbox_consumers.loop.loop import Lane, Loop, LoopParts, LoopSettings
from outbox_consumers.loop.maintenance import InboxMaintenance, KeepIds
from outbox_consumers.loop.offsets import Expired, OffsetRules, Offsets, Start
from outbox_consumers.loop.topic_listing import TopicListing
from outbox_consumers.loop.transaction import EventTransaction
from outbox_consumers.loop.trial import Result
from outbox_consumers.loop.unpark import Unparker
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.fleet import (
    Address,
    Fleet,
    Role,
    fill,
    rare_collections,
    require_real_threads,
)
from outbox_consumers.processes.health import Health, MonitoredConsumer, ProcessState
from outbox_consumers.records.record_layout import RecordLayout, foreign_layout
from outbox_consumers.records.subscription import Subscription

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

    Events are deduplicated by `name`: an event that was handled once is a duplicate for every consumer of
    that name, even in another consumer group. Run at most one process per partition.

    Connections:

    - `kafka` takes librdkafka properties. Values that would lose events are refused.
    - `topics` lists names, or regular expressions that begin with `^`, such as `^outbox[.]event[.]`. New
      topics that match are found within seconds.
    - `start` sets where a new consumer group starts reading, once. Partitions and topics that come later,
      and recreated topics, are read from their beginning.
    - `expired` applies when Kafka has deleted records that the group has not read: "stop" or "continue".
    - `dsn` is a libpq connection string. If it is empty, the PG* environment variables apply.
    - `sessions` puts handlers into the transaction of your ORM: `sessionmaker(engine)`,
      `async_sessionmaker(engine)` or `django.db.connection`. A handler then receives a new session, or that
      connection, and `dsn` can be left out. The consumer opens one psycopg connection beside the ORM's.
    - Set `pooler` if `dsn` points to a transaction pooler, such as PgBouncer with pool_mode=transaction. The
      consumer then keeps no state in the session. As a result, it cannot identify an event that crashes its
      process, because that needs a session-level lock.

    Handlers that wait, for example for HTTP:

    - `concurrency` is how many handlers run at once: asynchronous ones in one event loop, others on threads.
      Events with the same key still run one at a time and in order. Each event has a transaction of its own,
      and a failing event holds up only its key.
    - `pool_size` limits the connections that these handlers share. A handler holds one from its first
      statement to its commit.

    Events that cannot be handled normally:

    - `ignore` lists the event types, by name or class, that are not meant for this consumer.
    - `unknown` applies to any other type without a handler: "skip" (with one warning for each type),
      "dead_letter" or "fail".
    - `stale` applies to an event so old that the inbox no longer remembers its id: "dead_letter", "process"
      or "skip".
    - `untyped` applies to a record without a type: "stop", "skip" or "dead_letter". With "stop", the consumer
      stops if no record so far has had a type, because the name of the type header is probably wrong. Once a
      record has had a type, or if `unknown` is not "skip", `unknown` applies instead.
    - `dead_letter` names a topic that gets a copy of each dead letter. The dead letter itself is stored in a
      table next to the inbox.

    While it runs, the consumer removes the ids from the inbox whose events Kafka can no longer deliver.
    `keep_ids` asks to keep them longer: at least for that timedelta, or "forever".

    Records of a third-party outbox:

    - `record` describes their format. It is a RecordLayout or the name of a predefined one ("debezium",
      "cloudevents-binary", "cloudevents-structured").
    - `id_scope` says where an id that is not a UUID, such as 42, is unique. By default each topic is its own
      scope. "shop" puts all topics in one scope, and `{"orders": "shop", "payments": "shop"}` only those two.

    Time-outs, in seconds:

    - `lock_timeout` limits the wait for another transaction's claim or row.
    - `idle_timeout` limits how long a frozen process may keep its transaction open.
    - `commit_timeout` applies only with group.protocol=consumer. If Kafka accepts no offset commit for that
      long, the consumer pauses fetching. Set it to the group's session time-out on the broker (45 by
      default).
    """

    def __init__(
        self,
        name: str,
        *,
        kafka: Mapping[str, Any],
        topics: Sequence[str],
        dsn: str | Secret = "",
        sessions: object = None,
        retry: RetryStrategy | None = None,
        batch_size: int = 1000,
        concurrency: int = 1,
        pool_size: int = 10,
        table: str = DEFAULT_TABLE,
        keep_ids: KeepIds = None,
        start: Start = "earliest",
        expired: Expired = "stop",
        ignore: Sequence[str | type] = (),
        unknown: Unknown = "skip",
        stale: Stale = "dead_letter",
        untyped: Untyped = "stop",
        record: RecordLayout | str = "outbox",
        id_scope: str | Mapping[str, str] | None = None,
        dead_letter: str | None = None,
        dead_letter_limit: DeadLetterLimit | None = None,
        lock_timeout: float = 10.0,
        idle_timeout: float = 60.0,
        commit_timeout: float = 45.0,
        pooler: bool = False,
    ) -> None:
        if not name or "\0" in name:
            raise UsageError("a consumer needs a name", remedy='write Consumer("billing", ...)')
        if isinstance(topics, str) or not topics:
            raise UsageError("topics must be a list of topic names", where=f"Consumer({name!r})")
        if batch_size < 1:
            raise UsageError(f"batch_size={batch_size}: a batch holds at least one event")
        if concurrency < 1 or pool_size < 1:
            raise UsageError(f"concurrency={concurrency}, pool_size={pool_size}: both must be at least 1")
        self.name = name
        self._concurrency, self._pool_size = concurrency, pool_size
        self.topics = tuple(topics)
        self.counters = ConsumerCounters()
        patterns = any(topic.startswith("^") for topic in topics)
        self._settings = checked(kafka, name=name, batch_size=batch_size, patterns=patterns)
        self._offset_rules = OffsetRules(start, expired)
        self._orm = orm_of(sessions)
        self._database = Database(
            dsn_of(dsn, self._orm), name, table, lock_timeout, idle_timeout, pooler=pooler
        )
        budget = min(poll_budget(self._settings), (idle_timeout or math.inf) / 4)
        self._loop_settings = LoopSettings(batch_size, budget, retry or RetryStrategy())
        self._routes = Routes(unknown, stale, untyped, ignore)
        self._naming = IdentityRules({} if id_scope is None else id_scope)
        self._layout = foreign_layout(record)
        self._commit_timeout = commit_timeout
        self._limit = dead_letter_limit or DeadLetterLimit()
        self._dead_letter_topic = dead_letter
        self._maintenance = InboxMaintenance(name, self._settings, self.topics, keep_ids)
        self._stop = StopRequest()
        self._state = ProcessState()

    def __repr__(self) -> str:
        return f"<Consumer {self.name} of {', '.join(self.topics)}>"

    def handler(
        self,
        event_type: str | type,
        *,
        on_failure: OnFailure = "block",
        pipeline: bool = False,
        version: int | None = None,
    ) -> Callable[[H], H]:
        """Register a function `(conn, event)` as the handler for an event type.

        `event_type` is a name, or a dataclass, pydantic model or msgspec struct of that name. With such a
        class, given here or in the annotation `Event[OrderPlaced]`, `event.data` is an instance of it. A
        payload that does not fit becomes a dead letter that names the field, and the handler is not called.

        The handler's writes through `conn` are committed in the same transaction that records the event in
        the inbox. It behaves as it would alone in that transaction, although events may share one. If it
        returns an awaitable, that is awaited, and `conn` is an AsyncConnection meanwhile. Tasks that it
        leaves unfinished cannot use `conn`, and are cancelled if no other code shares the event loop.

        `on_failure` decides what happens to an event whose handler raises an exception:

        - "block": the event is retried forever, and its partition waits.
        - "park": the event is moved to a table and retried from there. Only later events with its key wait.
        - "dead_letter": the event is retried while its partition waits. It becomes a dead letter after the
          RetryStrategy's `max_attempts` (5 if not set).
        - "stop": like "dead_letter", but the consumer stops after the last attempt.

        `version` is the version of `event.data` that the handler expects. Older payloads are converted by
        the functions registered with `upcast`. A payload that cannot be converted is rejected. Without
        `version`, all registered conversions are applied.

        `pipeline=True` sends the statements of a batch without waiting for their results (psycopg's pipeline
        mode). Reading a result waits for it. A database error is raised at a later statement; the batch is
        then rolled back, and its events are handled one by one without pipeline mode.
        """
        name = type_name(event_type)

        def register(function: H) -> H:
            check_handler(self._orm, function, pipeline=pipeline)
            route = Route(name, function, 0, pipeline, on_failure, version)
            self._routes.add(route, event_type)
            return function

        return register

    def batch_handler(
        self,
        event_type: str | type,
        *,
        max_size: int = 1000,
        on_failure: OnFailure = "block",
        version: int | None = None,
    ) -> Callable[[B], B]:
        """Register a function `(conn, events)` that gets up to `max_size` events of a type in one call.

        This is five to ten times faster than one call per event if the function writes all events with one
        statement. If it raises an exception, even `Skip`, its writes are rolled back and it is called with
        each event alone. `on_failure` and `version` have the same meaning as in `handler`.
        """
        name = type_name(event_type)

        def register(function: B) -> B:
            if max_size < 1:
                raise UsageError(f"max_size={max_size}: a batch holds at least one event")
            check_handler(self._orm, function)
            route = Route(name, function, max_size, False, on_failure, version=version)
            self._routes.add(route, event_type)
            return function

        return register

    def upcast(self, event_type: str | type, *, from_version: int) -> Callable[[U], U]:
        """Return a decorator that registers a function to upgrade old payloads of `event_type`.

        The function takes a payload of version `from_version` and returns the payload of the next version.
        These functions are chained: a version 1 payload is upgraded to version 2, then to 3, and so on.
        The original Kafka record is not changed.
        """
        return self._routes.upcast(event_type, from_version)

    def run(self, workers: int = 1, listen: Address | None = None) -> None:
        """Consume events until SIGTERM, SIGINT or a call to `stop`.

        On shutdown, the consumer finishes its current transaction and leaves the group.

        If `workers` is more than 1, each worker is a child process that is restarted if it exits. Workers
        beyond the number of partitions stay idle. With `listen` (host and port), the first worker serves
        health and metrics on that port, and the other workers use the following ports.

        Raises Unreachable, InboxUnusable, ReadOnlyDatabase or Failed if the consumer cannot start, and
        FencedConsumer if Kafka removes it from the group permanently. If the database becomes unreachable
        after startup, the consumer waits for it.
        """
        self._check()
        if workers < 1:
            raise UsageError(f"workers={workers}: at least one worker is needed")
        with self._stop.run():
            if workers == 1:
                fill(self.role(), self.name, listen)
                return
            if self._orm is not None:
                self._orm.before_fork()
            roles = {f"{self.name}-{number}": self.role() for number in range(1, workers + 1)}
            Fleet(roles, lambda name: None, STOP_SECONDS, listen).run(self._stop)

    async def run_async(self) -> None:
        """Consume events until `stop` is called or this task is cancelled. Takes no signal handlers.

        Asynchronous handlers run in the caller's event loop. Kafka's client and synchronous handlers run on
        threads. After `stop`, running handlers have 20 seconds to finish. A cancellation cancels them at
        once: their writes are rolled back and their events are delivered again. Raises the errors of `run`.
        """
        await self._embedded().run()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Consume events during an `async with` block, such as a web application's lifespan.

        Entering raises if the consumer cannot start. Leaving stops it as `stop` does. If it fails in between,
        the error is logged, the block is cancelled as in an asyncio.TaskGroup, and `async with` raises the
        error. See `run_async`.
        """
        async with self._embedded().running():
            yield

    def role(self) -> Role:
        """Describe how a worker process runs, stops and monitors this consumer."""
        return Role(lambda name: self._consume_alone(self._stop), self.stop, self.watched)

    def _check(self) -> None:
        require_real_threads()
        if not self._routes.by_type:
            raise UsageError(f"{self!r} has no handlers", remedy='add one with @app.handler("OrderPlaced")')

    def _embedded(self) -> Embedded:
        self._check()
        return Embedded(self.name, [self._consume], self._stop, FINISH_SECONDS)

    def _consume_alone(self, stop: StopRequest) -> None:
        with Stopping(stop.set), rare_collections(20 * self._loop_settings.batch_size):
            self._consume(Host(None, stop.is_set))

    def _consume(self, host: Host) -> None:
        database = located(self._database)
        crashes = ProcessCrashes(
            self.name, database.table, uuid.uuid4(), self._loop_settings.batch_size, disabled=database.pooler
        )
        with ExitStack() as stack:
            runner = host.runner
            if runner is None and self._concurrency > 1:
                runner = stack.enter_context(loop_in_thread())
            session = ConsumerSession(database, crashes.join, runner=runner)
            stack.enter_context(closing(session)).open()
            source = self._source(database, session)
            pool = stack.enter_context(closing(Pool(database, self._pool_size)))
            try:
                handlers = stack.enter_context(
                    handler_session(self._orm, session, own_loop=host.runner is None)
                )
                loop = self._loop(source, session, handlers, crashes, pool, runner)
                if topic := self._dead_letter_topic:
                    TopicListing(self._settings, OPEN_SECONDS).require_dead_letter_topic(topic)
                source.open()
            except BaseException:
                with suppress(psycopg.Error):
                    crashes.leave(session.connection())
                raise
            log.info("%s: consuming %s", self.name, ", ".join(self.topics))
            stack.enter_context(self._maintenance.running(database))
            host.started()
            loop.run(host.stopping)
        log.info("%s: stopped, %s", self.name, self.counters)

    @contextmanager
    def batches(self, *, max_size: int = 1000, wait: float = 0.0) -> Iterator[Batches]:
        """Read batches of events in your own loop, as an alternative to registering handlers.

            with app.batches(max_size=500) as batches:
                for batch in batches:
                    with batch.transaction() as (conn, events):
                        ...

        `wait` is how many seconds to wait for a batch to fill. The loop ends after `stop` is called.
        This method installs no signal handlers. It raises the same errors as `run`.

        By default, `batch.transaction` raises Stopped for a stale event. To continue instead, create the
        consumer with stale="process" or stale="skip".
        """
        if self._orm is not None:
            raise UsageError("batches() yields no session of an ORM", remedy="use @app.batch_handler")
        with self._stop.run(), ExitStack() as stack:
            database = located(self._database)
            session = stack.enter_context(closing(ConsumerSession(database)))
            source, reader = stack.enter_context(closing(self._source(database, session))), self._reader()
            stack.callback(session.rollback)
            session.open()
            source.open()
            yield Batches(
                source,
                session,
                Inbox(self.name, database.table, reader.keep_stale),
                reader,
                self.counters,
                max_size=max_size,
                wait=wait,
                stopping=self._stop.is_set,
            )

    def _source(self, database: Database, session: ConsumerSession) -> GroupMember:
        offsets = Offsets(self._offset_rules, database, session, self.counters, self._naming.topic_ids)
        return GroupMember(self._settings, self.topics, self.counters, offsets, self._commit_timeout)

    def _reader(self) -> EventReader:
        return EventReader(self._routes, self._naming, self.counters, self._layout)

    def _loop(
        self,
        source: GroupMember,
        session: ConsumerSession,
        handlers: Session,
        crashes: ProcessCrashes,
        pool: Pool,
        runner: SharedLoop | None,
    ) -> Loop:
        database = pool.database
        name, table = self.name, database.table
        copies = None
        if self._dead_letter_topic:
            copies = DeadLetterTopic(
                connection_settings(self._settings), self._dead_letter_topic, str(self._settings["group.id"])
            )
        letters = DeadLetters(name, table, DeadLetterLimiter(self._limit), copies, self.counters)
        trace_handlers(self._routes, self.name, str(self._settings["group.id"]))
        reader = self._reader()
        settings, concurrent = self._loop_settings, self._concurrency > 1

        def lane_on(session: ConsumerSession, handlers: Session) -> Lane:
            parked = Parked(name, table, self._naming, self._layout, pooled=concurrent)
            claims = Inbox(name, table, reader.keep_stale)
            transaction = EventTransaction(session, handlers, claims, letters, parked, self.counters)
            return Lane(transaction, Unparker(transaction, self._routes, settings.retry))

        @contextmanager
        def open_lane(cancelled: Callable[[], bool]) -> Iterator[Lane]:
            assert runner is not None
            with closing(PooledSession(pool, runner.also_cancelled_by(cancelled))) as pooled:
                handlers = pooled if self._orm is None else self._orm.session(database, pooled.runner)
                with closing(handlers):
                    yield lane_on(pooled, handlers)

        parts = LoopParts(source, reader, lane_on(session, handlers), crashes, settings, self._state)
        return ConcurrentLoop(parts, Lanes(self._concurrency, open_lane)) if concurrent else Loop(parts)

    def test(self, events: Iterable[Event | OutboxEvent], conn: object = None) -> Result:
        """Run events through the handlers in a test's transaction, without Kafka, commits or retries.

        `conn` is a psycopg connection or, with `sessions`, the test's SQLAlchemy session; Django needs none.
        Needs an open transaction and the inbox table. Each event gets one attempt, in a savepoint. The test
        can then query the handlers' writes and roll them back.
        """
        return trial.run(self._routes, self.name, self._database.table, self._orm, conn, events)

    async def test_async(self, events: Iterable[Event | OutboxEvent], session: Any) -> Result:
        """Do what `test` does, with the test's AsyncSession and in its event loop."""
        if not hasattr(session, "run_sync"):
            raise UsageError("test_async() needs the test's AsyncSession", remedy="otherwise call test()")
        result: Result = await session.run_sync(lambda held: self.test(events, held))
        return result

    def health(self) -> Health:
        """Report whether `run` is polling Kafka and can reach the database. Safe to call from any thread."""
        return self.watched.health()

    @property
    def watched(self) -> MonitoredConsumer:
        """The object from which the HTTP health server reads this consumer's health and metrics."""
        limit = 3 * poll_budget(self._settings)
        return MonitoredConsumer(self.name, self.counters, self._state, limit)

    def window(self, keep: timedelta | None = None) -> timedelta | None:
        """Return how long the inbox must keep event ids, or None if it must keep them forever.

        An id is needed for as long as Kafka can redeliver its event, so the retention of the topics sets a
        minimum. `keep`, or else `keep_ids`, asks for a longer time. Raises RefusedWindow if `keep` is below
        the minimum, and Unreachable if no broker responds.
        """
        return self._maintenance.window(keep)

    def subscription(self) -> Subscription:
        """Return this consumer's topics, its event types, and its rules for deriving event ids.

        A consumer that reads events with `batches` has no handlers. Its subscription covers all event
        types.
        """
        types = frozenset(self._routes.by_type if self._routes.fallback is None else ())
        return Subscription(self.topics, types, self._naming, self._layout, ignored=self._routes.ignored)

    @property
    def dsn(self) -> Secret:
        """The connection string of the consumer's database."""
        return self._database.dsn

    @property
    def table(self) -> str:
        """The name of the inbox table."""
        return self._database.table

    def stop(self) -> None:
        """Ask the consumer to stop. If it is not running, its next run ends at once.

        May be called from any thread and from a signal handler.
        """
        self._stop.set()
