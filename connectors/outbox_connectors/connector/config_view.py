"""Read a connector's properties, evaluate its Java regular expressions, and describe its table."""

from __future__ import annotations

import json
import math
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from outbox_connectors.connector.heartbeat_query import TableWrite, writes_of
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES, ROUTER
from outbox_connectors.connector.versions import MODES_WITHOUT_SNAPSHOT, Version
from outbox_connectors.definition import HEARTBEAT_SUFFIX
from outbox_connectors.shared.text.masking import holds_reference, is_secret

# The conventional name of a heartbeat table. The table that `doctor` recommends adds the slot's name to it.
DEBEZIUM_HEARTBEAT: Final = "public.debezium_heartbeat"
_LONGEST_NAME: Final = 63  # PostgreSQL truncates a longer identifier
_HEARTBEAT_IN_PATTERN: Final = re.compile(rf"\w+\.\w+{HEARTBEAT_SUFFIX}\b")
# The values of offset.mismatch.strategy with which a connector starts from a slot that is past its offset.
FOLLOW_THE_SLOT: Final = ("trust_slot", "trust_greater_lsn")
FILTER_LISTS: Final = (
    "schema.include.list",
    "schema.exclude.list",
    "table.include.list",
    "table.exclude.list",
)
INTEGER_TYPES: Final = ("smallint", "integer", "bigint")  # from the narrowest to the widest


@dataclass(frozen=True, slots=True)
class TableColumn:
    """A column of the live table. `sql_type` is its type as `format_type` prints it."""

    name: str
    sql_type: str
    nullable: bool
    default: str = ""
    generated: bool = False  # computed from other columns, so it cannot be inserted

    @property
    def base_type(self) -> str:
        """The type without its length or precision."""
        before, _, rest = self.sql_type.partition("(")
        return before + rest.partition(")")[2]


@dataclass(frozen=True, slots=True)
class CapturedTable:
    """A description of the outbox table as it exists in the database, for the configuration checks."""

    columns: tuple[TableColumn, ...]
    has_row_trigger: bool = True
    partitioned: bool = False
    publishes_via_root: bool = True
    partitions: tuple[str, ...] = ()  # those that hold rows, as schema.table
    name: str = ""  # as schema.table

    def column(self, name: str) -> TableColumn | None:
        return next((column for column in self.columns if column.name == name), None)


@dataclass(frozen=True, slots=True)
class View:
    """The input to the checks: a connector's configuration, the server versions and the outbox table.

    The versions and the table are None if unknown.
    """

    config: Mapping[str, str]
    debezium: Version | None = None
    postgres_major: int | None = None
    table: CapturedTable | None = None
    routers: tuple[str, ...] = field(init=False)  # the aliases of the transformations that are an EventRouter

    def __post_init__(self) -> None:
        routers = (name for name in self.names("transforms") if self.get(f"transforms.{name}.type") == ROUTER)
        object.__setattr__(self, "routers", tuple(routers))

    def get(self, key: str, default: str = "") -> str:
        """Return a property's value without surrounding whitespace.

        Returns an empty string if the value contains a `${provider:...}` reference, because only a Connect
        worker can resolve it.
        """
        value = self.config.get(key, default).strip()
        return "" if holds_reference(value) else value

    def option(self, alias: str, name: str) -> str:
        """Return an option of the transformation `alias`."""
        return self.get(f"transforms.{alias}.{name}")

    def number(self, key: str, default: int) -> int:
        """Return a property as an integer, or the default if it is absent or not a number."""
        try:
            return int(self.get(key) or default)
        except ValueError:
            return default

    def true(self, key: str, *, default: bool = False) -> bool:
        """Return whether a property is `true`, ignoring case. A reference is treated as false."""
        return self.get(key, str(default)).lower() == "true"

    def names(self, key: str) -> tuple[str, ...]:
        """Split a comma-separated property. An unset property or a reference gives an empty tuple."""
        return _entries(self.config.get(key, ""))

    def older_than(self, version: Version) -> bool:
        """Return whether the Debezium version is known and older than `version`."""
        return self.debezium is not None and self.debezium < version

    @property
    def reads_postgres(self) -> bool:
        """Whether this is Debezium's connector for PostgreSQL, by its class or one of Connect's aliases."""
        return self.get("connector.class") in (DEBEZIUM_POSTGRES, "PostgresConnector", "Postgres")

    @property
    def creates_topics(self) -> bool:
        """Whether Kafka Connect creates the connector's topics. That requires topic.creation.default.*."""
        return any(key.startswith("topic.creation.default.") for key in self.config)

    @property
    def autocreate_mode(self) -> str:
        """The value of publication.autocreate.mode, or its default; empty if it is a reference."""
        return self.get("publication.autocreate.mode", "all_tables").lower()

    @property
    def lists_tables(self) -> bool:
        """Whether table.include.list selects tables. The pattern `.*` is the same as no list."""
        return self.get("table.include.list") not in ("", ".*")

    @property
    def has_include_list(self) -> bool:
        return self.lists_tables or bool(self.get("schema.include.list"))

    @property
    def streams(self) -> bool:
        """Whether the connector streams from a slot instead of stopping after its snapshot."""
        mode = self.get("snapshot.mode").lower()
        if mode == "configuration_based":
            return self.true("snapshot.mode.configuration.based.start.stream")
        return mode != "initial_only"

    def takes_snapshot(self, *, has_offset: bool) -> bool:
        """Return whether the connector may take a snapshot of its tables when its task starts."""
        mode = self.get("snapshot.mode", "initial").lower()
        if mode == "configuration_based":
            return self.true("snapshot.mode.configuration.based.snapshot.data")
        return mode == "always" or (mode not in MODES_WITHOUT_SNAPSHOT and not has_offset)

    @property
    def is_for_outbox(self) -> bool:
        """Whether the connector is meant for an outbox, even if its Event Router is missing or misnamed."""
        hints = (text for key, text in self.config.items() if key.startswith(("transforms", "table.include")))
        return any("outbox" in text.lower() or "EventRouter" in text for text in hints)

    @property
    def is_for_messages(self) -> bool:
        """Whether the connector is meant to publish logical messages, and so need not capture a table."""
        if self.get("message.prefix.exclude.list") == ".*":
            return False

        types = (self.option(alias, "type") for alias in self.names("transforms"))
        decodes = any(name.endswith(".DecodeLogicalDecodingMessageContent") for name in types)
        # A connector of tables may list the prefix of its own heartbeat.
        query = self.get("heartbeat.action.query")
        selects = any(prefix not in query for prefix in self.names("message.prefix.include.list"))
        excludes_tables = ".*" in (self.get("table.exclude.list"), self.get("schema.exclude.list"))
        return decodes or selects or excludes_tables

    @property
    def references(self) -> tuple[str, ...]:
        """The names of the non-secret properties whose value contains a `${provider:...}` reference."""
        return tuple(key for key, text in self.config.items() if holds_reference(text) and not is_secret(key))

    @property
    def heartbeats(self) -> bool:
        """Whether Debezium's built-in heartbeats are enabled."""
        return self.number("heartbeat.interval.ms", 0) > 0

    @property
    def advised_heartbeat_table(self) -> str:
        """The heartbeat table that `doctor` recommends, as schema.table.

        It is named after the slot, because the conventional name is often taken by a table that has
        different columns or belongs to another connector.
        """
        slot = re.sub(r"[^a-z0-9_]", "_", self.get("slot.name") or "debezium")
        return f"{DEBEZIUM_HEARTBEAT}_{slot}"[: len("public.") + _LONGEST_NAME]

    def is_heartbeat_table(self, table: str) -> bool:
        """Return whether `schema.table` is known to be written only to advance the slot.

        The word "heartbeat" in a name is no evidence, because applications use it for their own data.
        """
        is_advised = table in (DEBEZIUM_HEARTBEAT, self.advised_heartbeat_table)
        return is_advised or self.is_heartbeat_target(table) or self.is_outbox_heartbeat(table)

    def is_heartbeat_target(self, table: str) -> bool:
        """Return whether the heartbeat query is known to write to `schema.table`."""
        return any(write.is_to(table) for write in _writes(self.get("heartbeat.action.query")))

    def may_be_heartbeat_target(self, table: str) -> bool:
        """Like `is_heartbeat_target`, but also true if a query without a known write mentions the name.

        Such a query may call a function that writes to the table, or contain a `${provider:...}` reference.
        """
        if _writes(self.get("heartbeat.action.query")):
            return self.is_heartbeat_target(table)
        return table.partition(".")[2] in self.config.get("heartbeat.action.query", "")

    def is_outbox_heartbeat(self, table: str) -> bool:
        """Return whether `schema.table` is the heartbeat table that `apply` adds to a captured outbox."""
        outbox = table.removesuffix(HEARTBEAT_SUFFIX)
        return outbox != table and self.is_for_outbox and passes_filters(self.config, outbox)

    @property
    def tables(self) -> tuple[str, ...]:
        """The entries of table.include.list, except those of heartbeat tables."""
        # The suffix is required too, because a heartbeat query may write to the outbox itself.
        heartbeats = {name for name in self.heartbeat_tables if name.endswith(HEARTBEAT_SUFFIX)}
        entries = self.names("table.include.list")
        return tuple(entry for entry in entries if entry.replace("\\", "") not in heartbeats)

    @property
    def heartbeat_tables(self) -> tuple[str, ...]:
        """The heartbeat tables that the include list or a predicate refers to."""
        names = [entry.replace("\\", "") for entry in self.names("table.include.list")]
        for alias in self.names("predicates"):
            names += _HEARTBEAT_IN_PATTERN.findall(self.get(f"predicates.{alias}.pattern").replace("\\", ""))
        return tuple(filter(self.is_heartbeat_table, names))


@lru_cache(maxsize=16)  # the query is compared with every table
def _writes(query: str) -> tuple[TableWrite, ...]:
    return tuple(writes_of(query))


@lru_cache(maxsize=16)  # the checks look up one list while they iterate over another
def _entries(text: str) -> tuple[str, ...]:
    return () if holds_reference(text) else tuple(name.strip() for name in text.split(",") if name.strip())


def passes_filters(config: Mapping[str, str], table: str) -> bool:
    """Return whether `table` (as `schema.table`) passes a connector's include and exclude lists.

    An entry must match the whole name, ignoring case (Debezium documentation).
    """
    for kind, name in (("schema", table.partition(".")[0]), ("table", table)):
        for key, must_be_listed in ((f"{kind}.include.list", True), (f"{kind}.exclude.list", False)):
            text = config.get(key, "")
            if _entries(text) and _is_listed(text, name) != must_be_listed:
                return False
    return True


def is_plain_name(entry: str) -> bool:
    """Return whether a list entry contains no regular expression syntax other than dots."""
    return re.fullmatch(r"[\w.]+", entry.replace("\\.", "."), re.ASCII) is not None


def _is_listed(text: str, name: str) -> bool:
    """Return whether an entry of the comma-separated list `text` matches all of `name`, ignoring case.

    An entry that `matches` cannot evaluate is treated as not matching.
    """
    plain_by_ending, patterns = _split_list(text)

    # A dot matches any character, so only the entries that end as the name does need to be tried.
    lower = name.lower()
    for ending in (lower[start:] for start in range(len(lower) + 1)):
        for entry in plain_by_ending.get(ending, ()):
            if entry.replace("\\.", ".").lower() == lower or matches(f"(?i){entry}", name):
                return True
    return any(matches(f"(?i){entry}", name) for entry in patterns)


@lru_cache(maxsize=16)
def _split_list(text: str) -> tuple[Mapping[str, list[str]], list[str]]:
    """Split a comma-separated list into its plain names and its regular expressions.

    There may be thousands of plain names, so they are grouped by their last component, in lower case.
    """
    plain: dict[str, list[str]] = {}
    for entry in filter(is_plain_name, _entries(text)):
        plain.setdefault(entry.rpartition(".")[2].lower(), []).append(entry)
    return plain, [entry for entry in _entries(text) if not is_plain_name(entry)]


def understands_filters(config: Mapping[str, str]) -> bool:
    """Return whether `passes_filters` can evaluate all of the connector's include and exclude lists."""
    return not unevaluated_filter(config)


def unevaluated_filter(config: Mapping[str, str]) -> str:
    """Describe the first list or entry that `passes_filters` cannot evaluate, or return "" if there is none.

    References, Java-only syntax and commas inside braces cannot be evaluated.
    """
    for key in FILTER_LISTS:
        if holds_reference(config.get(key, "")):
            return key

        _, patterns = _split_list(config.get(key, ""))
        for entry in patterns:
            if "&&" in entry or entry.count("{") != entry.count("}") or matches(f"(?i){entry}", "") is None:
                return f"{entry} in {key}"
    return ""


_QUOTED: Final = re.compile(r"\\Q(.*?)(?:\\E|$)")  # literal text, as Java's Pattern.quote writes it
_MAX_STEPS: Final = 1_000_000
# Matches repeated groups and back references, whose cost has no simple bound, and syntax that triggers a
# warning.
_UNUSUAL = re.compile(r"\)[*+{]|\\\d|\(\?\w*[x#(]|\[\[|--|&&|~~|\|\|")
_SET_OPERATION: Final = re.compile(r"\[[^\]]*\[|--|&&|~~|\|\|")  # Python interprets these differently
_MISTAKES_IN_BOTH: Final = (
    "missing ), unterminated subpattern",
    "missing >, unterminated name",
    "unbalanced parenthesis",
    "unterminated character set",
    "bad escape (end of pattern)",
    "min repeat greater than max repeat",
)
# `re` has no time limit, and a thread cannot be killed. The kernel kills this script after 0.5 s of CPU time.
# Backtracking can also use gigabytes, so its memory is limited to 128 MB.
_LIMITED_MATCH: Final = """
import json, re, signal, sys
signal.setitimer(signal.ITIMER_PROF, 0.5)
if sys.platform == "linux":
    import resource
    resource.setrlimit(resource.RLIMIT_DATA, (2**27, 2**27))
print(re.fullmatch(*json.load(sys.stdin)) is not None)
"""


def matches(pattern: str, text: str) -> bool | None:
    """Return whether a Java regular expression matches the whole text.

    Returns None if Python cannot compile the pattern or the match times out. Patterns that could backtrack
    heavily run in a child process with a time limit. All other patterns run in this process.
    """
    pattern = in_python(pattern)
    if not is_cheap(pattern, len(text)):
        return _run_match_in_child(pattern, text)
    try:
        return re.fullmatch(pattern, text) is not None
    except (re.error, ValueError, OverflowError, RecursionError):
        return None


def is_invalid_pattern(pattern: str) -> bool:
    """Return whether Java is known to reject a regular expression.

    Java has syntax that Python lacks, so only errors that both languages reject are detected.
    """
    if _SET_OPERATION.search(pattern):
        return False
    try:
        re.compile(in_python(pattern))
    except re.error as error:
        return error.msg.startswith(_MISTAKES_IN_BOTH) or pattern.startswith(("*", "+", "?"))
    except (ValueError, OverflowError, RecursionError):
        pass
    return False


def in_python(pattern: str) -> str:
    """Translate the quoted text and the named groups of a Java regular expression into Python's syntax."""
    pattern = _QUOTED.sub(lambda quoted: re.escape(quoted[1]), pattern)
    # Java writes named groups without the P.
    return re.sub(r"\(\?<(?![=!])", "(?P<", pattern)


def is_cheap(pattern: str, length: int) -> bool:
    """Return whether matching the pattern against a text of this length needs only limited backtracking."""
    repeats = sum(map(pattern.count, "*+{"))
    choices = sum(map(pattern.count, "?|"))
    if repeats > 20 or _UNUSUAL.search(pattern):
        return False

    # Estimate the steps: count the ways to divide the text among the repeats, and double that per choice.
    return math.comb(length + repeats, repeats) << choices <= _MAX_STEPS


@lru_cache(maxsize=256)
def _run_match_in_child(pattern: str, text: str) -> bool | None:
    """Match in a child process and wait for it. Return None if the pattern is invalid or takes too long."""
    command = [sys.executable, "-I", "-S", "-c", _LIMITED_MATCH]
    done = subprocess.run(
        command, input=json.dumps([pattern, text]), capture_output=True, text=True, check=False
    )
    return {"True": True, "False": False}.get(done.stdout.strip())
