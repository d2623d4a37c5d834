"""`scripts/bench`: run the selected parts, and print their figures and the verdicts on their goals."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from importlib import import_module
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
from confluent_kafka import KafkaException

from benchmarks import page
from benchmarks.figures import Figure, Goal, Run, tables, with_revisions
from benchmarks.product import WORKING_TREE, Code, ProgramFailed, extracted, git
from benchmarks.rounds import Bench
from benchmarks.servers import ROOT, started
from local_stack.java import FLAGS_VARIABLE

# The parts of the page's full table. The first three warm the servers up for the others.
DEFAULT = (
    "connector",
    "relay",
    "effect",
    "writer",
    "orm-writes",
    "consumers",
    "steady",
    "concurrency",
    "jobs",
    "durable",
    "orm",
    "peers",
    "mixed-types",
    "failures",
    "restart",
)
OTHERS = ("audit", "webhooks", "faststream", "exactly-once", "growth", "timers")
# The arguments of `scripts/stack up` and its environment, for parts that do not run on the usual stack.
OWN_STACKS: dict[str, tuple[tuple[str, ...], dict[str, str]]] = {
    "rabbitmq": (("postgres", "rabbitmq"), {}),
    "shards": (("--workers=4",), {FLAGS_VARIABLE: "-XX:TieredStopAtLevel=1"}),
}
PARTS = (*DEFAULT, *OTHERS, *OWN_STACKS)
ERRORS = (subprocess.SubprocessError, psycopg.Error, KafkaException, ProgramFailed, OSError)
EPILOG = """\
Starts a stack of its own and deletes it at the end. A whole run of the default parts, with three rounds or
more, replaces their figures on the page on performance and in the README, and keeps those of other parts.
Exit code: 0 measured, even if a goal was missed; 1 a part failed, and the figures of the others were printed
and saved; 2 wrong usage."""


def main(argv: Sequence[str] = sys.argv[1:]) -> None:
    options, began = _parser().parse_args(argv), time.monotonic()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that servers and programs are ended
    figures, goals, failures = list[Figure](), list[Goal](), list[str]()
    try:
        if options.page is not None:
            page.regenerate(options.page)
            return
        commit = git("describe", "--always", "--dirty", "--exclude=*")
        with TemporaryDirectory() as folder:
            earlier = [extracted(revision, Path(folder)) for revision in options.against]
            for part, bench in _benches(options, [WORKING_TREE, *earlier], began):
                module = import_module(f"benchmarks.{part.replace('-', '_')}")
                bench.log(part)
                try:
                    figures += module.measure(bench)
                    goals += with_revisions(module.GOALS, [code.name for code in earlier])
                except ERRORS as error:
                    failures.append(f"{part}: {error}")
                    bench.log(failures[-1])
    except (*ERRORS, ValueError, KeyboardInterrupt) as error:
        failures.append(str(error) or "interrupted")
    if figures:
        today, cores = datetime.now(UTC).date().isoformat(), len(os.sched_getaffinity(0))
        run = Run(_command(options), commit, today, cores, options.scale, tuple(figures), tuple(goals))
        print(f"\n{commit}, {cores} cores, {time.monotonic() - began:.0f} s\n\n{tables(run)}")
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(asdict(run)))
        if (options.update_page or not options.only) and not (failures or run.is_trial):
            page.update(run)
            print(f"\nupdated {page.PAGE.relative_to(ROOT)}")
    if failures:
        sys.exit(f"bench: {'; '.join(failures)}")


def _benches(options: argparse.Namespace, codes: Sequence[Code], began: float) -> Iterator[tuple[str, Bench]]:
    def log(text: str) -> None:
        print(f"bench {time.monotonic() - began:4.0f} s  {text}", file=sys.stderr, flush=True)

    chosen = [part for part in PARTS if part in (options.only or DEFAULT)]
    needs_kafka = not set(chosen) <= {"jobs", "timers"}
    usual = () if needs_kafka else ("postgres",)
    for (words, environ), parts in groupby(chosen, lambda part: OWN_STACKS.get(part, (usual, {}))):
        with started(options.name, words, environ) as servers:
            bench = Bench(servers, codes, log, options.scale, options.rounds, options.warm_up)
            yield from ((part, bench) for part in parts)


def _command(options: argparse.Namespace) -> str:
    """Return the command line, without the options that do not change the figures of the page."""
    words = [f"--only={part}" for part in options.only]
    for name in ("rounds", "scale", "warm_up"):
        if (given := getattr(options, name)) != _parser().get_default(name):
            words.append(f"--{name.replace('_', '-')}={given:g}")
    return f"make bench ARGS={shlex.quote(' '.join(words))}" if words else "make bench"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Measure the product beside bare clients, its peers and earlier commits.",
        epilog=EPILOG,
    )
    add = parser.add_argument
    parts = f"by default {', '.join(DEFAULT)}; others: {', '.join(PARTS[len(DEFAULT) :])}"
    add("--only", action="append", default=[], choices=PARTS, metavar="PART", help=f"repeatable; {parts}")
    add("--update-page", action="store_true", help="with --only: replace these parts' figures on the page")
    add("--against", action="append", default=[], metavar="REV", help="also run this commit; repeatable")
    add("--rounds", type=int, help="instead of each part's own number; fewer than 3 decide nothing")
    add("--scale", type=float, default=1.0, help="multiply amounts and durations (default: 1)")
    add("--warm-up", type=float, default=120.0, metavar="SECONDS", help="at most, each time (default: 120)")
    add("--json", type=Path, default=Path(".stack/bench.json"), metavar="FILE", help="default: %(default)s")
    add("--name", default="bench", help="the stack, whose data is deleted first (default: bench)")
    add(
        "--page",
        nargs="*",
        type=Path,
        metavar="FILE",
        help="only regenerate the page, with these runs if any",
    )
    return parser
