"""Random releases, rollbacks, restores and other environments, compared with a model of the effects.

The model knows only the documented rules. Each handler has one effect with a unique name. An effect is due
for the events that its consumer had not read when the handler was added, wherever the handler goes later.
Events that the consumer has read while their type was unknown count as unread.
"""

from __future__ import annotations

import logging
import random
from collections import defaultdict
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field, fields, replace
from functools import partial
from itertools import count
from typing import Final, TypeAlias

import pytest

from fixtures.consumer import Bench, running
from outbox_consumers import GroupInUse
from support.backups import Backups
from support.named_application import ApplicationCommands
from support.releases import TOPICS, Code, Effect, Shop
from support.run_length import SEED, sized, soak_timeout
from support.waiting import until

Release: TypeAlias = dict[str, Code]
Step: TypeAlias = Callable[["Model"], None]

log = logging.getLogger(__name__)  # pytest shows the steps of a sequence that fails

STEPS: Final = sized(10, 25)
MAX_CONSUMERS: Final = 4


def with_handlers(release: Release, name: str, handlers: list[str]) -> Release:
    """Return a release in which a consumer has these handlers. Without any, the consumer is retired."""
    others = {other: code for other, code in release.items() if other != name}
    code = replace(release.get(name, Code(name, "")), handlers=" ".join(handlers))
    return others | {name: code} if handlers else others


@dataclass(slots=True)
class Model:
    """Deploys releases, and predicts their effects. A position is an index into the events that were sent."""

    shop: Shop
    backups: Backups
    chance: random.Random
    release: Release = field(default_factory=dict)
    numbers: count[int] = field(default_factory=count)
    positions: dict[tuple[str, str], int] = field(default_factory=dict)  # by consumer and topic
    has_handled: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    # Consumers and topics with offsets and ids from `inbox rename`, until the consumer reads the topic.
    inherited: set[tuple[str, str]] = field(default_factory=set)
    allowed_from: dict[str, int] = field(default_factory=dict)  # by effect
    started_at: dict[str, int] = field(default_factory=dict)
    due_from: dict[str, int] = field(default_factory=dict)
    due: set[Effect] = field(default_factory=set)

    def run(self, name: str, release: Release | None = None) -> None:
        """Let a consumer catch up. It must start, apply what is due, and apply nothing twice or too early."""
        release = release or self.release
        code = release[name]
        log.warning("after %d events, run %s", len(self.shop.sent), code)
        self.shop.run(code, program=list(release.values()))

        end = len(self.shop.sent)
        self.has_handled[name] |= code.types
        self.positions |= {(name, topic): end for topic in code.topics}
        self.inherited -= {(name, topic) for topic in code.topics}
        for _, effect in code.effects:
            self.due |= self.shop.expected([Code(name, effect)], self.due_from[effect])
            self.due_from[effect] = end

        effects = self.shop.effects()
        allowed = set().union(
            *(self.shop.expected([Code("", one)], at) for one, at in self.allowed_from.items())
        )
        assert self.due <= effects.keys() <= allowed
        assert set(effects.values()) == {1}

    def take_over(self, release: Release, taker: str, giver: str, *, split: bool) -> None:
        """Run `inbox rename`. The code must be rejected before, unless it gets no new type."""
        program = list(release.values())
        step = f"inbox rename billing:app --from {giver}" + " --split" * split
        log.warning("%s, with %s", step, release[taker])
        if release[taker].types - self.has_handled[taker]:
            self.shop.rejection(release[taker], program)
        self.shop.command(self.shop.build(release[taker], program), f"{step} --yes")

        moved = release[taker].types - (self.release[taker].types if taker in self.release else set())
        self.has_handled[taker] |= moved if split else self.has_handled[giver]
        self.has_handled[giver] -= moved if split else set(TOPICS)
        self.inherited |= {(taker, TOPICS[event_type]) for event_type in (moved if split else TOPICS)}
        self.release = release

    def catch_up_if_needed(self, *names: str) -> None:
        """Follow the guide: a consumer must not be behind the start of a handler that it joins."""
        codes = [self.release[name] for name in names if name in self.release]
        for code in codes:
            starts = [
                (TOPICS[kind], self.started_at[effect]) for one in codes for kind, effect in one.effects
            ]
            if any(
                self.positions[code.name, topic] < start for topic, start in starts if topic in code.topics
            ):
                self.run(code.name)

    def some_name(self, *, may_be_new: bool = False) -> str:
        if not self.release or (
            may_be_new and len(self.release) < MAX_CONSUMERS and self.chance.random() < 0.4
        ):
            return f"consumer{next(self.numbers)}"
        return self.chance.choice(sorted(self.release))

    def handlers_of(self, name: str) -> list[str]:
        return self.release[name].handlers.split() if name in self.release else []


def add_handler(model: Model, *, writer_is_first: bool = False) -> None:
    name = model.some_name(may_be_new=not writer_is_first)
    code = model.release.get(name) or Code(name, "", start=model.chance.choice(["earliest", "latest"]))
    if not (missing := sorted(TOPICS.keys() - code.types)):
        return

    event_type = model.chance.choice(missing)
    effect, topic, end = f"{event_type}:{next(model.numbers)}", TOPICS[event_type], len(model.shop.sent)
    retired = [
        other
        for other, types in model.has_handled.items()
        if event_type in types
        and (other not in model.release or event_type not in model.release[other].types)
    ]
    starts_at_end = name not in model.release and code.start == "latest"
    first = end if starts_at_end else model.positions.get((name, topic), 0)
    is_inherited = (name, topic) in model.inherited and topic not in code.topics
    # A handler that is added again cannot be told from one that was rolled back, so a move fills the gap.
    model.allowed_from[effect] = 0 if is_inherited or event_type in model.has_handled[name] else first
    model.started_at[effect] = end if is_inherited else first
    model.due_from[effect] = end if is_inherited else first

    for _ in range(model.chance.randint(1, 2) if writer_is_first else 0):
        model.run(name, model.release | {name: replace(code, unknown=[event_type])})

    declared = replace(code, distinct_from={**code.distinct_from, event_type: retired})
    model.release = with_handlers(model.release | {name: declared}, name, [*model.handlers_of(name), effect])
    model.run(name)
    model.release[name] = replace(model.release[name], distinct_from={})  # needed only for the first start


def remove_handler(model: Model) -> None:
    if len(model.release) < 2:
        return
    name = model.some_name()
    model.release = with_handlers(model.release, name, model.handlers_of(name)[1:])
    if name in model.release:
        model.run(name)


def move_handler(model: Model) -> None:
    giver, taker = model.some_name(), model.some_name(may_be_new=True)
    effect = model.chance.choice(model.handlers_of(giver))
    if taker in model.release and effect.partition(":")[0] in model.release[taker].types:
        return

    before = model.release
    model.catch_up_if_needed(giver, taker)
    after = with_handlers(before, giver, [one for one in model.handlers_of(giver) if one != effect])
    after = with_handlers(after, taker, [*model.handlers_of(taker), effect])
    if giver in after and model.chance.random() < 0.3:  # it is deployed before the command, and skips events
        model.run(giver, after)

    model.take_over(after, taker, giver, split=True)
    finish_or_roll_back(model, before, taker, giver)


def rename_or_merge(model: Model) -> None:
    giver, taker = model.some_name(), model.some_name(may_be_new=True)
    if taker in model.release and model.release[taker].types & model.release[giver].types:
        return

    before = model.release
    model.catch_up_if_needed(giver, taker)
    handlers = [*model.handlers_of(taker), *model.handlers_of(giver)]
    model.take_over(
        with_handlers(with_handlers(before, giver, []), taker, handlers), taker, giver, split=False
    )
    finish_or_roll_back(model, before, taker, giver)


def finish_or_roll_back(model: Model, before: Release, taker: str, giver: str) -> None:
    is_rolled_back = model.chance.random() < 0.4
    has_started = not is_rolled_back or model.chance.random() < 0.7
    if has_started:
        model.run(taker)
    if not is_rolled_back:
        return

    if has_started and taker in before and model.chance.random() < 0.5:  # its old code skips events
        model.run(taker, before)
    model.take_over(before, giver, taker, split=taker in before)
    for name in sorted(before.keys() & {giver, taker}):
        model.run(name)


def run_some_consumer(model: Model) -> None:
    model.run(model.some_name())


def write_new_version_first(model: Model) -> None:
    name, shop = model.some_name(), model.shop
    shop.written_version += 1
    log.warning("the writer sends version %d to %s", shop.written_version, model.release[name])
    shop.run(model.release[name], program=list(model.release.values()))
    shop.handled_version += 1
    model.run(name)


def restore_backup(model: Model) -> None:
    """Go back to an earlier database and to its release. The events since then are due again."""
    kept = {"shop", "backups", "chance", "numbers"}
    backup = model.backups.take()
    state = {one.name: deepcopy(getattr(model, one.name)) for one in fields(model) if one.name not in kept}
    log.warning("take %s", backup)
    for step in [run_some_consumer, *random_steps(model.chance, 2, without=restore_backup)]:
        step(model)

    log.warning("restore %s", backup)
    model.backups.restore(backup)
    for name, value in state.items():
        setattr(model, name, value)
    run_some_consumer(model)


def start_second_environment(model: Model) -> None:
    """Let a consumer with a copy of the database, or with an empty one, read events in the same group."""
    code, program = model.release[model.some_name()], list(model.release.values())
    staging, is_empty = model.shop.with_database(model.backups.take()), model.chance.random() < 0.5
    log.warning("run %s with %s database", code, "an empty" if is_empty else "a copied")
    if is_empty:
        staging.bench.run("TRUNCATE inbox, inbox_group, inbox_position")
        with running(model.shop.build(code, program)):
            until(lambda: model.shop.has_members(code))
            with pytest.raises(GroupInUse):
                staging.build(code, program).run()
        model.run(code.name)
    staging.run(code, program=program)


def random_steps(chance: random.Random, count: int, without: Step | None = None) -> list[Step]:
    weights = {step: weight for step, weight in WEIGHTS.items() if step is not without}
    return chance.choices(list(weights), list(weights.values()), k=count)


add_handler_after_its_writer: Final = partial(add_handler, writer_is_first=True)
WEIGHTS: Final[dict[Step, int]] = {
    add_handler: 4,
    remove_handler: 1,
    move_handler: 4,
    rename_or_merge: 2,
    run_some_consumer: 2,
    add_handler_after_its_writer: 2,
    write_new_version_first: 1,
    restore_backup: 1,
    start_second_environment: 2,
}


@pytest.mark.slow
@soak_timeout(1800)
@pytest.mark.parametrize("seed", range(SEED, SEED + sized(3, 20)))
def test_random_releases_restores_and_other_environments_apply_each_event_once(
    bench: Bench, backups: Backups, on_app: ApplicationCommands, seed: int
) -> None:
    model = Model(Shop.on(bench, on_app), backups, random.Random(seed))
    steps = random_steps(model.chance, STEPS)
    steps += [step for step in WEIGHTS if step not in steps]
    model.chance.shuffle(steps)
    for step in [add_handler] * 3 + steps:
        step(model)

    for name in sorted(model.release):
        model.run(name)
