"""Determine the free space on the disk that holds the WAL."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Final

import psycopg

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_pipeline import sql
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.watch.sources.sample import DiskSample, PostgresSample

# To compute the data size, the server checks every file, which takes seconds if there are very many.
MEASURING_SHARE: Final = 0.02  # the fraction of time that may be spent measuring
LONGEST_PAUSE_SECONDS: Final = 120.0
UNPACED: Final = 2  # initial measurements without a pause, so that one `status` run sees growth
REFRESH_SECONDS: Final = 1.0  # how long a sample waits for a new measurement if it has an older one


def measure_path(path: str, seen: PostgresSample | None) -> DiskSample:
    """Measure the local file system that contains `path`. Errors are returned in the `problem` field."""
    try:
        usage = shutil.disk_usage(path)
    except OSError as error:
        return DiskSample(problem=f"watch.disk.free_from: {path} cannot be measured: {error.strerror}")
    wal_bytes = seen.server.wal_dir_bytes if seen else None
    return DiskSample(usage.free, None if wal_bytes is None else usage.used - wal_bytes)


def of_size(size_bytes: int, data_bytes: int, seen: PostgresSample) -> DiskSample:
    """Compute the free space by subtracting data, spill files and WAL from the disk size. Performs no I/O.

    If the role cannot list pg_wal, only the WAL that is still needed is subtracted. That is sufficient,
    because PostgreSQL reuses the remaining segments first.
    """
    server = seen.server
    data_bytes += server.spill_file_bytes or 0
    wal_bytes = server.wal_dir_bytes
    if wal_bytes is None:
        wal_bytes = seen.needed_wal_bytes + server.settings.segment_bytes
    free_bytes = size_bytes - data_bytes - wal_bytes
    if free_bytes >= 0:
        return DiskSample(free_bytes, data_bytes)
    problem = (
        "the databases and the WAL use more space than the configured disk size, so the disk is treated as "
        "full. Correct --disk-size or watch.disk.size"
    )
    return DiskSample(0, data_bytes, problem)


class SizedDisk:
    """Estimates the free space on a disk of known size, by querying the size of the data on it.

    The query runs in a separate session and thread. This class is not thread-safe.
    """

    def __init__(self, size_bytes: int, connect: Callable[[], Connection]) -> None:
        self._size_bytes = size_bytes
        self._connect = connect
        self._conn: Connection | None = None
        self._measuring: Future[None] | None = None
        self._due_at = -inf
        self._measurements = 0
        self._data_bytes: int | None = None
        self._is_fresh = False  # measured since the last sample began
        self._problem = "the server is still calculating the size of its databases"

    def begin(self) -> None:
        """Start measuring the size of the data if a measurement is due."""
        self._is_fresh = False
        if (self._measuring is None or self._measuring.done()) and time.monotonic() >= self._due_at:
            self._measuring = background_thread.start(self._measure)

    def await_result(self, seen: PostgresSample, seconds: float) -> DiskSample:
        """Wait for the current measurement, and return the free disk space.

        The wait is at most `seconds` for the first measurement, and at most REFRESH_SECONDS for a later one.
        """
        if self._measuring is not None:
            with suppress(TimeoutError):
                self._measuring.result(min(seconds, REFRESH_SECONDS) if self._measurements else seconds)

        if self._data_bytes is None:
            return DiskSample(problem=f"the free disk space is not known: {self._problem}")
        disk = of_size(self._size_bytes, self._data_bytes, seen)
        return disk if self._is_fresh else replace(disk, data_bytes=None)  # a stale size would hide growth

    def close(self) -> None:
        """Close the session after any running measurement has finished."""
        if self._measuring is not None:
            self._measuring.add_done_callback(lambda _: self._disconnect())

    def _measure(self) -> None:
        """Query the size of the server's data, and schedule the next measurement.

        If the query fails, the size becomes unknown, and the error is stored in `_problem` instead of being
        raised.
        """
        try:
            self._conn = self._conn or self._connect()
            began = time.monotonic()
            ((self._data_bytes,),) = self._conn.execute(sql.get("watch_data_size")).fetchall()
            self._is_fresh = True

            if self._measurements + 1 >= UNPACED:
                pause = (time.monotonic() - began) / MEASURING_SHARE
                self._due_at = began + min(LONGEST_PAUSE_SECONDS, pause)

            # This is shown only if the statement has returned NULL.
            self._problem = (
                "the current role is not allowed to read the size of every tablespace. "
                "Grant pg_monitor to the role"
            )
        except (OutboxError, psycopg.Error) as error:
            self._disconnect()
            self._data_bytes = None
            self._problem = (error if isinstance(error, OutboxError) else postgres.failure(error)).problem
        self._measurements += 1

    def _disconnect(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn = None
