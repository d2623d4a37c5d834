"""`write-off`: accept the losses that are recorded in the database, and the gaps stored on this machine."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import chain

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.recovery.missing_rows import WriteOff
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.servers.state.scope import LossKind, ScopePart
from outbox_pipeline.watch.past.gap_files import GapFiles


@dataclass(frozen=True, slots=True)
class WriteOffRequest:
    """The losses to write off. Without `scope`, `ids` and `only_unknown`, these are all."""

    reason: str
    scope: Sequence[ScopePart] = ()
    ids: Sequence[str] = ()
    only_unknown: bool = False


class SelectedLosses:
    """The losses of a request, divided between the database and this machine.

    `open_pipeline` is None if the pipeline is only observed, so that nothing is written to its database.
    Raises Refused if the request's scope is out of date.
    """

    def __init__(
        self,
        request: WriteOffRequest,
        definition: Definition,
        open_pipeline: Callable[[], AbstractContextManager[Pipeline]] | None,
    ) -> None:
        self._request, self._definition, self._open_pipeline = request, definition, open_pipeline
        self._gaps_by_folder = self._read_local_gaps()
        self.local_gaps = tuple(chain.from_iterable(self._gaps_by_folder.values()))

        # Tables in the scope belong to the local gaps. Without such gaps, the scope is out of date.
        self.tables = [part for part in request.scope if part.kind is LossKind.TABLE and self.local_gaps]
        local_parts = {*self.tables, *(gap.scope for gap in self.local_gaps)}
        self._database_scope = [part for part in request.scope if part not in local_parts]
        if open_pipeline is None and self._database_scope:
            raise missing_rows.out_of_date()

    def preview(self) -> WriteOff:
        """Return the losses in the database. This waits for the pipeline's lock, and may read all rows."""
        return self._in_database(dry_run=True)

    def write_off(self, shown: WriteOff | None = None) -> WriteOff:
        """Write off the losses in the database, and then the `local_gaps`, which the result does not list.

        `shown` is a preview that the user has confirmed. Raises Refused if the losses have changed since.
        """
        if shown is not None and self._gaps_by_folder != self._read_local_gaps():
            raise missing_rows.out_of_date()

        done = self._in_database(dry_run=False, shown=shown)
        newer_here = self._write_off_here()
        return replace(done, newer_gaps=(*done.newer_gaps, *newer_here))

    def _read_local_gaps(self) -> dict[GapFiles, tuple[Gap, ...]]:
        """Return the locally stored gaps that the request selects, grouped by folder.

        Gaps that require a recovery are omitted, unless the pipeline is only observed. Raises UnknownFormat
        if the file of a selected gap has a different format version.
        """
        if self._request.ids or self._request.only_unknown:
            return {}

        scope, gaps_by_folder = self._request.scope, {}
        for shard in self._definition.shards:
            files = GapFiles.of(os.environ, shard)
            gaps = (gap for gap in files.read() if shard.observed or not gap.needs_repair)
            gaps_by_folder[files] = tuple(gap for gap in gaps if not scope or gap.scope in scope)
            for gap in gaps_by_folder[files]:
                files.check_format(gap)  # before anything is written off in the database
        return {files: gaps for files, gaps in gaps_by_folder.items() if gaps}

    def _write_off_here(self) -> list[Gap]:
        """Log the write-off in each local folder and remove the gaps. Raises Failed on a file error.

        A gap that has recurred since it was read stays open. Returns those open gaps.
        """
        newer_gaps: list[Gap] = []
        for files, gaps in self._gaps_by_folder.items():
            try:
                newer_gaps += files.write_off(gaps, self._request.reason, self.tables)
            except OSError as error:
                remedy = f"run this as the same user as {outboxctl('watch')}, with the same XDG_STATE_HOME"
                raise Failed(
                    f"cannot be written: {error.strerror}", where=str(files.folder), remedy=remedy
                ) from error
        return newer_gaps

    def _in_database(self, *, dry_run: bool, shown: WriteOff | None = None) -> WriteOff:
        request = self._request
        if self._open_pipeline is None or (request.scope and not self._database_scope):
            return WriteOff()
        with self._open_pipeline() as pipeline:
            return missing_rows.write_off(
                pipeline,
                request.reason,
                ids=request.ids,
                only_unknown=request.only_unknown,
                scope=self._database_scope,
                shown=shown,
                dry_run=dry_run,
            )
