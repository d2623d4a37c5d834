"""The relay beside faststream-outbox, which is installed from the package index for this part only."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

from benchmarks import load, relay
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import ROOT, TIMEOUT_SECONDS

PEER = "faststream-outbox"
BACKLOG = Work("relay: a backlog, beside a peer", "events/s")
GOALS = (Goal(BACKLOG, PEER, at_least=10),)
PACKAGES = ("faststream-outbox[asyncpg]==0.19.0", "faststream[confluent]==0.7.8")


def measure(bench: Bench) -> list[Figure]:
    folder, e = ROOT / ".stack" / "bench-peer", bench.servers.environ
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    subprocess.run([folder / "bin" / "pip", "install", "--quiet", *PACKAGES], check=True, stdout=sys.stderr)
    # -P: this folder has a module with the name of the peer's package.
    command = [str(folder / "bin" / "python"), "-P", str(ROOT / "scripts" / "benchmarks" / "peer_relay.py")]
    command += ["postgresql+asyncpg:///shop", e["OUTBOX_KAFKA_BOOTSTRAP"], load.new_topic(bench.servers)]
    command += [str(bench.events(5000))]

    def peer() -> Measured:
        output = subprocess.check_output(command, env=dict(e), timeout=TIMEOUT_SECONDS)
        return {BACKLOG: float(output.split()[-1])}

    with relay.initialized(bench.servers) as pipeline, ExitStack() as stack:
        ours = relay.backlog_trial(stack, pipeline, bench.events(50_000))
        return bench.alternate({OURS: lambda: {BACKLOG: ours()[relay.BACKLOG]}, PEER: peer}, 3)
