"""Store gaps in local files when they cannot be stored in the database.

A gap's file is removed when the gap is written off. `run.gap_memory` also removes the file once the gap is in
the gap table or no longer applies.

Each gap has a separate file, so `watch`, `status` and `write-off` can run concurrently without a lock. A
gap's id is the time at which its cause last appeared, in epoch milliseconds.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

from outbox_connectors.definition import Definition
from outbox_connectors.errors import UsageError
from outbox_pipeline.servers.state import format_number, local_state, scope
from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.servers.state.scope import ScopePart

FORMAT = 1
_WRITE_OFFS = "write-offs.log"


@dataclass(frozen=True, slots=True)
class GapFiles:
    """The folder that stores the open gaps of one definition file, connector or slot."""

    folder: Path

    @classmethod
    def of(cls, environ: Mapping[str, str], definition: Definition) -> Self:
        """Return the gap folder for a definition or for one of its shards."""
        prefix = f"gaps-{definition.shard.suffix}" if definition.shard else "gaps"
        return cls(local_state.path_of(environ, prefix, os.path.abspath(definition.source)))

    def read(self) -> tuple[Gap, ...]:
        """Return the open gaps, oldest first. An unreadable file is also reported as a gap."""
        try:
            paths = list(self.folder.glob("*.json"))
        except OSError:
            return ()
        return tuple(sorted(filter(None, map(_read, paths)), key=lambda gap: gap.seen_at or 0.0))

    def check_format(self, gap: Gap) -> None:
        """Raise UnknownFormat if the gap's file has a different format number. Damaged files are ignored."""
        format_number.check_file(self._path(gap), FORMAT)

    def record(self, gap: Gap) -> None:
        """Store a gap, replacing any gap with the same code. Raises OSError or UnknownFormat."""
        self.check_format(gap)

        document: dict[str, object] = {
            "format": FORMAT,
            "cause": gap.cause,
            "seen_at": gap.seen_at,
            "position": gap.position,
            "id": gap.id,
            "server": gap.server,
        }
        if gap.causes:
            document["causes"] = gap.causes
        local_state.write(self._path(gap), json.dumps(document))

    def remove(self, gap: Gap) -> Gap | None:
        """Remove a gap's file. If the file now holds a newer gap, keep the file and return that gap.

        Raises OSError or UnknownFormat.
        """
        self.check_format(gap)
        stored = _read(self._path(gap))
        if stored is not None and stored.id != gap.id:
            return stored
        self._path(gap).unlink(missing_ok=True)
        return None

    def write_off(self, gaps: tuple[Gap, ...], reason: str, tables: Sequence[ScopePart] = ()) -> list[Gap]:
        """Record the gaps and the reason in the write-off log, and remove the gaps' files. Raises OSError.

        `tables` identifies the undelivered table changes that were reported together with the gaps. The watch
        reads the log to avoid reporting these losses again. If a gap's file has an unknown format,
        UnknownFormat is raised after the log has been written.

        If a gap was recorded again after it was read, it stays open, because the operator has not seen the
        new loss. Returns the gaps that stayed open.
        """
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        entry = {
            "at": datetime.now(UTC).isoformat(),
            "reason": reason,
            "gaps": [str(gap) for gap in gaps],
            "codes": [gap.code for gap in gaps],
            "scope": ",".join(map(str, (*(gap.scope for gap in gaps), *tables))),
        }
        with (self.folder / _WRITE_OFFS).open("a", encoding="utf-8") as log:
            log.write(json.dumps(entry) + "\n")

        return list(filter(None, map(self.remove, gaps)))

    def read_written_off(self) -> list[ScopePart]:
        """Return the scopes that were written off on this machine, skipping unreadable lines of the log."""
        parts: list[ScopePart] = []
        for line in self._read_log():
            with suppress(ValueError, TypeError, KeyError, UsageError):
                parts += scope.parse(str(json.loads(line)["scope"]))
        return parts

    def read_closed(self) -> list[Gap]:
        """Return the gaps that were written off on this machine. Only their codes are filled in."""
        gaps: list[Gap] = []
        for line in self._read_log():
            with suppress(ValueError, TypeError, KeyError):
                gaps += [Gap(str(code), cause="") for code in json.loads(line)["codes"]]
        return gaps

    def _read_log(self) -> list[bytes]:
        try:
            return (self.folder / _WRITE_OFFS).read_bytes().splitlines()
        except OSError:
            return []

    def _path(self, gap: Gap) -> Path:
        return self.folder / f"{gap.code}.json"


def _read(path: Path) -> Gap | None:
    """Read a gap from a file. Return None if the file is gone, and a placeholder gap if it is unreadable."""
    try:
        document = json.loads(path.read_text("utf-8"))
        format_number.check(document, FORMAT, str(path))

        seen_at = datetime.fromtimestamp(document["seen_at"], UTC).timestamp()
        position = None if document["position"] is None else int(document["position"])
        gap_id = abs(int(document["id"] or 0))
        causes = tuple(map(str, document.get("causes", ())))
        return Gap(path.stem, str(document["cause"]), seen_at, position, gap_id, document["server"], causes)
    except UnknownFormat as error:
        return Gap(path.stem, f"a loss is recorded in {error}")
    except FileNotFoundError:  # written off just now
        return None
    except (OSError, ValueError, TypeError, KeyError, OverflowError):
        return Gap(path.stem, f"a loss is recorded in {path}, which cannot be read")
