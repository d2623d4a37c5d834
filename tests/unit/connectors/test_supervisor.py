"""Processes under one parent, whatever they are: messages, restarts, and a stop that always ends."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import multiprocessing, os, signal, sys, threading, time
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service.supervisor import Supervisor

def works(place, channel):
    channel.send("started")
    channel.recv()
    channel.send("last")

def frozen(place, channel):
    channel.send("started")
    os.kill(os.getpid(), signal.SIGSTOP)

def crashes(place, channel):
    channel.send("started")
    os.kill(os.getpid(), signal.SIGKILL)

def done(place, channel):
    channel.send("started")

def fails(place, channel):
    channel.send(OutboxError("no table"))

class Work:
    def __init__(self):
        self.messages, self.exits = [], []
    def target(self, place, channel):
        return globals()[place], (place, channel)
    def ask_to_stop(self, process, channel):
        if channel is not None:
            channel.send("stop")
    def receive(self, place, message):
        if isinstance(message, OutboxError):
            raise message
        self.messages.append(f"{place} {message}")
    def handle_exit(self, ended):
        self.exits.append((ended.place, ended.code, ended.stopping))
        return ended.code != 0
    def report(self, place, text):
        print(place, text)

work = Work()
supervisor = Supervisor(
    sys.argv[1].split(","), work, multiprocessing.get_context("fork"), blocked=(signal.SIGINT,), grace=1.0,
    first_pause=0.01, longest_pause=0.02,
)
wanted = int(sys.argv[2])
try:
    supervisor.run(lambda: len(work.messages) >= wanted)
except OutboxError as error:
    print("raised", error)
print(sorted(set(work.messages)), sorted(set(work.exits)))
assert not multiprocessing.active_children()
"""


@pytest.mark.parametrize(
    ("places", "messages", "printed"),
    [
        ("works", 1, "['works last', 'works started'] [('works', 0, True)]"),
        ("done", 100, "['done started'] [('done', 0, False)]"),
        (
            "crashes,works",
            4,
            "['crashes started', 'works last', 'works started']",
        ),
        (
            "frozen,works",
            2,
            "frozen did not finish within 1 s; killing it\n"
            "['frozen started', 'works last', 'works started'] [('frozen', -9, True), ('works', 0, True)]",
        ),
        ("fails,works", 100, "raised no table\n['works last', 'works started']"),
    ],
)
def test_supervisor_restarts_crashed_processes_and_stops_all_on_shutdown(
    places: str, messages: int, printed: str
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, places, str(messages)],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(printed), done.stdout
