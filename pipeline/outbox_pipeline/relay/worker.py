"""The relay worker, which acquires stripes of the outbox and publishes their rows until stopped.

The main thread owns the PostgreSQL session and makes all decisions. Blocking calls to the broker
run in separate threads, one per batch, so the session stays active even when the broker is slow.

A session that stays idle therefore indicates a frozen process. PostgreSQL ends the idle session,
and other workers can then take over the stripes.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from threading import Event, Thread
from typing import Any, Final

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Unreachable
from outbox_connectors.record import Row
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.escaping import unwrap_lines
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.protocol import BrokenRows, Fault, RefusedBatch, UnconfirmedBatch
from outbox_pipeline.relay import admission, refusals
from outbox_pipeline.relay.health import RelayCounters, WorkerReport
from outbox_pipeline.relay.refusals import TypeRetry
from outbox_pipeline.relay.settings import BYTES_PER_ROW, OnPoison, RelaySettings
from outbox_pipeline.relay.stripes import Batch, OwnedStripe, is_within_budget, moves
from outbox_pipeline.relay.wakeup import PollingDelay, Waiter
from outbox_pipeline.relay.worker_session import RelaySession, only_topic
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.state import publisher

REBALANCE_SECONDS: Final = 2.5  # between two checks of the number of workers
START_SECONDS: Final = 5.0  # startup period in which all configured workers are assumed to be running
GRACE_SECONDS: Final = 15.0  # time allowed to finish in-flight batches at shutdown
HAND_OVER_SECONDS: Final = 5.0  # the same before a stripe goes to another worker
IDLE_PRODUCERS: Final = 2  # per stripe: one for ordinary batches, and one for retries
FIRST_BACKOFF_SECONDS: Final = 0.1
LONGEST_BACKOFF_SECONDS: Final = 10.0
BACKOFF_JITTER: Final = 0.3
RAISE_SECONDS: Final = 1.0  # minimum time between two updates of the scan starts (see `scan_start`)
RAISE_ROWS: Final = 500  # minimum number of rows published between two such updates, unless a type waits
BACKLOG_SECONDS: Final = 0.1  # between two checks whether the backlog is published
QUIET_SECONDS: Final = 5.0  # how long a worker waits for other workers' backlog before logging it


class UnwritableRows(Failed):
    """Some backlog rows were not published because their topics are not writable. Other workers continue."""


class RelayWorker:
    """Publishes the outbox rows of the stripes that it owns. Call `run` only once per instance."""

    def __init__(
        self,
        definition: Definition,
        stripes: int,
        settings: RelaySettings,
        *,
        on_progress: OnProgress,
        waiter: Waiter,
        stop: Event,
        until: int | None = None,  # ignore rows after this position, for `outboxctl switch`
    ) -> None:
        self._until = until
        self.report = WorkerReport()
        self.counters = self.report.counters
        self._definition = definition
        self._stripes = stripes
        self._settings = settings
        self._on_progress = on_progress
        self._waiter = waiter
        self._stop = stop
        self._rng = random.Random()
        self._database: int | None = None  # the id of the latest session's database

        self._mine: dict[int, OwnedStripe] = {}
        self._logged: dict[str, str] = {}  # the current problem of each aggregate type that has one
        self._polling_delay = PollingDelay()

        self._next_rebalance = 0.0
        self._next_read = 0.0
        self._next_raise = 0.0
        self._raise_at = RAISE_ROWS
        self._next_backlog_check = 0.0
        self._announce_wait_at: float | None = None
        self._left_behind: UnwritableRows | None = None

    def run(self) -> RelayCounters:
        """Publish rows until `stop` is set or, with `until_empty`, until the backlog is published.

        Waits while the database or a broker is unavailable. Raises OutboxError on a permanent failure.
        """
        with destination_of(self._definition).open_producers(self._on_progress) as self._producers:
            return self._run()

    def _run(self) -> RelayCounters:
        self._started = time.monotonic()
        failures = 0
        while not self._stop.is_set():
            try:
                session = self._open()
            except (Unreachable, psycopg.Error) as error:
                failures = self._back_off(failures, str(error))
                continue

            if session is None:
                break

            self._database = session.database
            began, done = time.monotonic(), self.counters.batches
            try:
                self._work(session)
                break
            except psycopg.Error as error:
                if postgres.is_refused(error):
                    raise postgres.failure(error) from error
                # A session that published something, or lasted for a while, starts a new series of attempts.
                if self.counters.batches > done or time.monotonic() - began > LONGEST_BACKOFF_SECONDS:
                    failures = 0
                what = "lost the session with" if session.conn.broken else "a statement failed in"
                problem = f"{what} PostgreSQL: {error.diag.message_primary or error}"
            finally:
                self._abandon()
                self.report.database, self.report.stripes = False, 0
                session.close()
            failures = self._back_off(
                failures, f"{problem}; the relay will reconnect and may repeat some events"
            )

        if self._left_behind:
            raise self._left_behind
        return self.counters

    def _open(self) -> RelaySession | None:
        place = (self._definition, self._stripes)
        if self._until is not None:
            # `outboxctl switch` runs this worker while it locks out all others, so it must not register.
            session = RelaySession.open(*place)
            session.until = self._until
            return session

        return admission.open_session(*place, previous=self._database, waiter=self._waiter, stop=self._stop)

    def _back_off(self, failures: int, why: str) -> int:
        # Only the first failure of an outage is reported.
        if failures == 0:
            self._warn(unwrap_lines(why))

        failures += 1
        deadline = time.monotonic() + backoff.delay(
            failures,
            FIRST_BACKOFF_SECONDS,
            LONGEST_BACKOFF_SECONDS,
            jitter=BACKOFF_JITTER,
            random=self._rng.random(),
        )

        while not self._stop.is_set() and (left := deadline - time.monotonic()) > 0:
            # A worker that waits for a server must not look hung to the health check.
            self.report.came_round_at = time.monotonic()
            self._waiter.wait(left)
        return failures

    def _warn(self, problem: str) -> None:
        self._on_progress(f"warning: {problem}")

    def _abandon(self) -> None:
        """Give up all stripes and cancel their broker calls.

        Called when the database session ends, because that releases the stripes' locks.
        """
        self._waiter.watch(None)
        for owned in list(self._mine.values()):
            self._forget(owned)

    def _forget(self, owned: OwnedStripe) -> None:
        del self._mine[owned.stripe]
        for producer in (*owned.idle_producers, *(batch.producer for batch in owned.batches)):
            producer.close()

    # -- the loop ------------------------------------------------------------------------------------

    def _work(self, session: RelaySession) -> None:
        """Run the publishing loop on one database session, and return when the worker should exit."""
        self._waiter.watch(session.conn.fileno())
        self._next_rebalance = self._next_read = 0.0
        is_ending = False
        self._left_behind = None

        while True:
            self.report.came_round_at, self.report.stripes = time.monotonic(), len(self._mine)
            self.report.database, self.report.cut_off = True, self._producers.is_cut_off()

            for owned in self._mine.values():
                for batch in [batch for batch in owned.batches if batch.future.done()]:
                    self._collect(session, owned, batch)

            if not is_ending and (self._stop.is_set() or self._backlog_is_done(session)):
                is_ending = True
                self._release_within(GRACE_SECONDS, *self._mine)
            if time.monotonic() >= self._next_rebalance:
                self._rebalance(session, is_ending)

            if session.take_notifications() or time.monotonic() >= self._next_read:
                self._find_stripes_with_rows(session)
            self._advance(session)
            self._raise_scan_starts(session)

            if is_ending and not self._mine:
                return
            self._waiter.wait(0.0 if session.has_notification else self._idle_seconds(is_ending))

    def _idle_seconds(self, is_ending: bool) -> float:
        now = time.monotonic()
        if is_ending:
            return 0.1

        moments = [self._next_rebalance, self._next_read]
        moments += [self._next_backlog_check] if self._settings.until_empty else []
        for owned in self._mine.values():
            if owned.should_read(now) and is_within_budget(self._mine.values()):
                return 0.0
            pauses = (owned.resume_at, *(retry.at for retry in owned.retries.values()))
            moments += [at for at in pauses if at > now]
        return min(moments) - now

    def _rebalance(self, session: RelaySession, is_ending: bool) -> None:
        now = time.monotonic()
        self._next_rebalance = now + REBALANCE_SECONDS * self._rng.uniform(0.8, 1.0)

        session.set_cut_off(self.report.cut_off)
        seen = session.read_workers()  # also keeps PostgreSQL from terminating the session as idle
        if is_ending:
            return
        if seen.slot and self._until is None:
            publisher.refuse_relay_while_connected(session.conn, self._definition)
        if self.report.cut_off and seen.workers:
            self._release_within(0.0, *self._mine)
            return

        # Just after the start, leave stripes for the configured workers that have not registered yet.
        workers = (
            max(seen.workers, self._settings.workers) if now < self._started + START_SECONDS else seen.workers
        )
        todo = moves(self._stripes, workers, mine=self._mine.keys(), held=seen.held, rng=self._rng)

        self._release_within(HAND_OVER_SECONDS, *todo.release)
        for stripe in todo.take:
            if session.try_lock_stripe(stripe):
                self.counters.taken += 1
                self._mine[stripe] = OwnedStripe(
                    stripe, *session.take_over(stripe), only_topic(self._definition)
                )
                self._send(session, self._mine[stripe], (), 0)  # connects before the first event

        for stripe in self._mine:
            self._producers.write_progress(stripe, session.database, session.description)

    def _release_within(self, seconds: float, *stripes: int) -> None:
        for stripe in stripes:
            owned = self._mine[stripe]
            owned.release_at = min(owned.release_at or math.inf, time.monotonic() + seconds)

    def _run_in_thread(self, function: Callable[..., Sequence[Row]], *args: Any) -> Future[Sequence[Row]]:
        """Run a blocking broker call in a background thread, and return a future for its result.

        The thread is a daemon, so a hung call cannot prevent the process from exiting.
        """
        future: Future[Sequence[Row]] = Future()

        def work(future: Future[Sequence[Row]]) -> None:
            try:
                future.set_result(function(*args))
            except BaseException as error:
                future.set_exception(error)
            del future  # the error refers to this frame, and a cycle would keep the rows in memory
            self._waiter.wake()

        Thread(target=work, args=(future,), daemon=True).start()
        return future

    # -- results from the broker ------------------------------------------------------------------

    def _collect(self, session: RelaySession, owned: OwnedStripe, batch: Batch) -> None:
        producer, error = batch.producer, batch.future.exception()
        owned.published += producer.confirmed
        owned.may_have_rows = True
        batch.confirmed += len(producer.confirmed)
        self.counters.published += len(producer.confirmed)
        self.counters.sent_again += producer.sent_again
        producer.confirmed, producer.sent_again = [], 0

        if error is None and (in_flight := batch.future.result()):
            batch.rows, batch.in_background = in_flight, True
            batch.future = self._run_in_thread(producer.wait)
            return

        owned.batches.remove(batch)
        if isinstance(error, RefusedBatch):
            producer.close()
        else:
            owned.idle_producers.append(producer)
        if len(owned.idle_producers) > IDLE_PRODUCERS:
            owned.idle_producers.pop(0).close()

        if error is not None:
            self._handle_failure(session, owned, error)
        elif batch.confirmed:
            self.counters.batches += 1
            owned.attempts = 0
            if batch.retried_type:
                self._finish_retry(owned, batch.retried_type, batch.confirmed)

    def _handle_failure(self, session: RelaySession, owned: OwnedStripe, error: BaseException) -> None:
        if isinstance(error, BrokenRows | RefusedBatch | UnconfirmedBatch):
            self.counters.refused += 1

        match error:
            case BrokenRows():
                self._add_dead_letters(session, owned, error)
            case RefusedBatch(fault=Fault.ROW, rows=[row]):
                self._add_dead_letters(session, owned, BrokenRows([(row, error.problem)]))
            case RefusedBatch():
                self._plan_retries(owned, error)
            case UnconfirmedBatch():
                owned.attempts = error.attempts_to_count(owned.attempts)
                owned.pause(time.monotonic())
            case Unreachable():
                if not owned.attempts and not self.report.cut_off:
                    self._warn(f"stripe {owned.stripe}: {error}; trying again")
                owned.pause(time.monotonic())
            case _:
                raise error

    def _add_dead_letters(self, session: RelaySession, owned: OwnedStripe, broken: BrokenRows) -> None:
        blocks = self._settings.on_poison is OnPoison.BLOCK_AGGREGATE
        with session.conn.transaction():
            for row, cause in refusals.choose_dead_letters(broken, self._settings.on_poison):
                self.counters.dead_letters += 1
                self._warn(f"dead letter {row.id}: {cause}")
                session.add_dead_letter(row, cause, attempts=owned.attempts + 1, blocks=blocks)
                owned.retries.pop(owned.type_of(row), None)

    def _plan_retries(self, owned: OwnedStripe, error: RefusedBatch) -> None:
        for name, count in Counter(owned.type_of(row) for row in error.rows).items():
            retry = owned.retries.get(name, TypeRetry())
            owned.retries[name] = retry.refused(error.fault, count, time.monotonic())

            is_news = self._logged.get(name) != error.problem and not self.report.cut_off
            if is_news and error.fault is not Fault.ROW:
                self._logged[name] = error.problem
                self._warn(f"{name}: {error.problem}; its rows wait while other rows are published")

    def _finish_retry(self, owned: OwnedStripe, name: str, confirmed: int) -> None:
        if retry := owned.retries.pop(name).confirmed(confirmed, time.monotonic()):
            owned.retries[name] = retry

        is_failing = any(name in other.retries for other in self._mine.values())
        if not is_failing and name in self._logged:
            del self._logged[name]
            self._on_progress(f"{name}: publishing has resumed")

    # -- batches -------------------------------------------------------------------------------------

    def _find_stripes_with_rows(self, session: RelaySession) -> None:
        by_held_types: dict[frozenset[str], list[int]] = {}
        for owned in self._mine.values():
            if owned.can_start_batch(time.monotonic()) and not owned.may_have_rows:
                by_held_types.setdefault(owned.held_types(), []).append(owned.stripe)

        self._polling_delay.missed()
        for held_types, stripes in by_held_types.items():
            for stripe in session.read_waiting_stripes(stripes, held_types):
                self._mine[stripe].may_have_rows = True
                self._polling_delay.found()
        self._next_read = time.monotonic() + self._polling_delay.seconds

    def _advance(self, session: RelaySession) -> None:
        now = time.monotonic()
        # The stripe that has waited longest goes first, because the budget may not suffice for all.
        for owned in sorted(self._mine.values(), key=lambda owned: owned.read_at):
            if owned.should_release(now):
                self._release(session, owned)
            elif owned.should_read(now) and is_within_budget(self._mine.values()):
                owned.read_at = now
                with self._pausing_if_move_fails(owned):
                    self._read(session, owned, now)

    def _release(self, session: RelaySession, owned: OwnedStripe) -> None:
        self._forget(owned)
        of_unfinished = [event_id for batch in owned.batches for event_id in batch.producer.confirmed]
        self.counters.published += len(of_unfinished)
        if published := owned.published + of_unfinished:
            with self._pausing_if_move_fails(owned):
                session.remove(published)
        session.release_stripe(owned.stripe)

    @contextmanager
    def _pausing_if_move_fails(self, owned: OwnedStripe) -> Iterator[None]:
        """Pause the stripe if the history table rejects its rows. The rows are not published again."""
        try:
            yield
        except (psycopg.DataError, psycopg.IntegrityError, psycopg.errors.DatatypeMismatch) as error:
            failure = Failed(
                f"published rows cannot be moved out of the outbox: {error.diag.message_primary}",
                where=f"stripe {owned.stripe}",
                remedy=f"if a column has changed, run {outboxctl('relay --init')} to update the history "
                "table",
            )
            if self._settings.until_empty:
                raise failure from error
            if not owned.move_has_failed:
                self._warn(str(failure))
            owned.move_has_failed = True
            owned.pause(time.monotonic())
        else:
            owned.move_has_failed = False

    def _raise_scan_starts(self, session: RelaySession) -> None:
        now = time.monotonic()
        session.starts.expire(now)
        if now < self._next_raise:
            return

        waiting_types = {stripe: frozenset(owned.retries) for stripe, owned in self._mine.items()}
        if self.counters.published >= self._raise_at or any(waiting_types.values()):
            session.raise_scan_starts(waiting_types, now)
            self._raise_at = self.counters.published + RAISE_ROWS
            self._next_raise = time.monotonic() + RAISE_SECONDS

    def _read(self, session: RelaySession, owned: OwnedStripe, now: float) -> None:
        """Remove the stripe's published rows from the outbox, and start its next batch if it has rows."""
        if owned.inherited:
            # If the previous owner could not move these rows, every restart would publish them once more.
            with session.conn.transaction(force_rollback=True):
                self.counters.sent_again += session.remove(owned.inherited)
            owned.inherited = ()

        due_type = owned.due_type(now)
        rows, size = session.take_next_rows(
            owned.stripe,
            owned.number + 1,
            self._settings.batch,
            published=owned.published,
            held_types=owned.held_types() - {due_type},
        )
        owned.published, owned.may_have_rows = [], bool(rows)

        due_rows = [row for row in rows if owned.type_of(row) == due_type] if due_type else []
        if due_type and not due_rows:
            del owned.retries[due_type]
        if not rows:
            return

        owned.number += 1
        if broken := [(row, cause) for row in rows if (cause := session.row_format.why_undeliverable(row))]:
            self._handle_failure(session, owned, BrokenRows(broken))
        elif due_type and due_rows:
            self._send(session, owned, owned.retries[due_type].select(due_rows), size, due_type)
        else:
            self._send(session, owned, rows, size)

    def _send(
        self,
        session: RelaySession,
        owned: OwnedStripe,
        rows: Sequence[Row],
        size: int,
        retried_type: str | None = None,
    ) -> None:
        # A retry may break its producer, so keep one connected producer for the other types.
        if len(owned.idle_producers) > (1 if retried_type else 0):
            producer = owned.idle_producers.pop()
        else:
            producer = self._producers.create(owned.stripe, session.row_format)

        failures = owned.retries[retried_type].failures if retried_type else 0
        future = self._run_in_thread(producer.send, rows, failures)
        size += BYTES_PER_ROW * len(rows)
        owned.batches.append(Batch(producer, rows, future, size, retried_type, bool(retried_type)))

    def _backlog_is_done(self, session: RelaySession) -> bool:
        """Return whether the worker can exit because `until_empty` is set and the backlog is finished.

        A row leaves the outbox only when it is published or becomes a dead letter. The worker does not wait
        for newer rows. It still publishes them, because no other relay can take its stripes.
        """
        now, end = time.monotonic(), self._settings.backlog_end
        if not self._settings.until_empty or not self._next_rebalance or now < self._next_backlog_check:
            return False
        self._next_backlog_check = now + BACKLOG_SECONDS

        retries = (item for owned in self._mine.values() for item in owned.retries.items())
        unwritable = {name for name, retry in retries if retry.fault is Fault.TOPIC}
        if session.read_waiting_stripes(self._mine, unwritable, end):
            return False

        # A stripe is stuck if its remaining rows all belong to topics that cannot be written.
        waiting = session.read_waiting_stripes(range(self._stripes), unwritable, end)
        stuck = (
            session.read_waiting_stripes(range(self._stripes), (), end) - waiting
            if unwritable
            else frozenset()
        )

        others = session.read_workers().held - self._mine.keys() if stuck else frozenset()
        # Only a stripe's owner can detect that it is stuck, so such owners must not wait for each other.
        if (stuck and not waiting) or (stuck & self._mine.keys() and waiting <= others):
            self._left_behind = UnwritableRows(
                f"rows of {', '.join(sorted(unwritable))} remain unpublished: their topic is not writable",
                remedy="create the topic or grant write access to it, then run the relay again",
            )
            return True

        self._announce_wait_at = self._announce_wait_at or now + QUIET_SECONDS
        if waiting and now >= self._announce_wait_at:
            self._on_progress(
                f"waiting for other workers to publish stripes {', '.join(map(str, sorted(waiting)))}"
            )
            self._announce_wait_at = math.inf
        return not waiting
