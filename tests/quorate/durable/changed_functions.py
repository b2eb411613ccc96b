"""Pairs of random durable functions: one release, and a second one with a single change.

A function is a head, a pause and a tail. The head and the tail have plain steps between the nodes
of `random_functions`. Each job reaches its pause on the old release. Its *ledger* is the sequence
of the effects of its plain steps, which a rename does not change.
"""

import asyncio
from contextvars import Context as Variables
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

import random_functions as functions
from random_functions import AsyncRun, Generator, Node, _all_nodes

from quorate import BeginAgain, Context, NonRetryable, current

AT_THE_START = ("return", "begin again", "no context")  # The new release makes no durable call.
RENAMES = ("rename", "added and rename", "rename with heartbeat")
UNDECLARED = ("add", "remove", "type", "error", "reword", *RENAMES, *AT_THE_START)
DECLARED = ("added", "removed", "renamed", "patched", "reorder", "default", "topic", "name")
PAUSES = ("receive", "receive", "question", "failure")
EXCLUDED = {"crash", "listen", "patched", "guarded"}  # They need a storm, or further senders.


@dataclass
class Receipt:
    label: str


@dataclass
class WithDefault(Receipt):
    carrier: str = ""


@dataclass
class WithRequired(Receipt):
    carrier: str


class Pair(NamedTuple):
    old: list[Node]
    new: list[Node]
    change: str
    pause: str
    stops: bool  # The new release cannot continue a job at its pause.
    ledgers: list[list[str]]  # The right outcomes. The last is that of a job that moves at once.


def pair_of(seed: int) -> Pair:
    rng = Random(f"pair {seed}")
    change = rng.choice((*UNDECLARED, *DECLARED))
    pause = {"topic": "receive", "reword": "question", "name": "question"}.get(change)
    pause = pause or rng.choice(PAUSES)
    nodes = Generator(seed, is_async=True, scale=0.02).program()
    others = [node for node in nodes if EXCLUDED.isdisjoint(each[0] for each in _all_nodes([node]))]
    undo_share = 0 if pause == "failure" else 0.3  # A dead letter has no effects to undo.
    steps: list[Node] = [["plain", f"s{n}", f"s{n}", rng.random() < undo_share] for n in range(5)]
    paused = {"question": ["question", "Pay?", None], "receive": ["receive", "go", ["go"]]}
    old = [*steps[:3], paused.get(pause, ["failure", "fails"]), *steps[3:]]
    for node in others:
        old.insert(rng.randint(0, len(old)), node)
    # Only these changes are wrong or right regardless of whether the job has passed them.
    target = rng.choice(steps[:3] if change in ("type", "error", "reorder") else steps)
    is_in_head = target in steps[:3] or change in ("reword", "name", "topic", *AT_THE_START)
    if change == "rename with heartbeat":
        old.insert(0, ["heartbeat", "heartbeat", rng.choice(("sleep", "io"))])
    new = _changed(old, target, change, steps)
    moved = _ledger(old if is_in_head else new)
    if change.startswith("added") and is_in_head:
        moved.insert(3, "new")
    if change == "topic":
        moved[3] = "got cancel"
    ledgers = [_ledger(old), _ledger(new), moved]
    return Pair(old, new, change, pause, change in UNDECLARED and is_in_head, ledgers)


def _changed(old: list[Node], target: Node, change: str, steps: list[Node]) -> list[Node]:
    _, name, label, has_undo = target
    added, renamed = ["plain", "new", "new", False], ["plain", "other", label, has_undo]
    if change in AT_THE_START:
        return [[change, change], *old]
    if change == "reorder":
        swapped = {"s0": steps[2], "s2": steps[0]}
        return [swapped.get(node[1], node) for node in old]
    if change in ("topic", "reword", "name"):
        target = next(node for node in old if node[0] in PAUSES)
    instead: dict[str, list[Node]] = {
        "add": [added, target],
        "added": [["declare", "added", "new"], added, target],
        "patched": [["if_patched", "fix", [added]], target],
        "remove": [],
        "removed": [["declare", "removed", name]],
        "rename": [renamed],
        "added and rename": [["declare", "added", "new"], added, renamed],
        "rename with heartbeat": [renamed],
        "renamed": [["declare", "renamed", name, "other"], renamed],
        "type": [[*target, WithRequired]],
        "default": [[*target, WithDefault]],
        "error": [["typo", "typo"], target],
        "topic": [["receive", "go", ["go", "cancel"]]],
        "reword": [["question", "Pay now?", None]],
        "name": [["question", "Pay now?", "Pay?"]],
    }
    return [each for node in old for each in (instead[change] if node is target else [node])]


def _ledger(nodes: list[Node]) -> list[str]:
    ledger = list[str]()
    for kind, _, *arguments in nodes:
        if kind == "plain":
            ledger.append(arguments[0])
        elif kind == "if_patched":
            ledger += _ledger(arguments[0])
        elif kind in PAUSES:
            ledger.append("got go")
    return ledger


async def beat(seconds: float, how: str = "sleep") -> None:
    for _ in range(1_000):
        await (do_io if how == "io" else asyncio.sleep)(seconds)


async def do_io(seconds: float) -> None:
    """Waits for something that the worker does not track, as for a thread or a socket."""
    work = asyncio.get_running_loop().create_task(asyncio.sleep(seconds), context=Variables())
    await work


class ChangedRun(AsyncRun):
    """Interprets a release. Any error would run the handler, which has an effect too."""

    def __init__(self, ctx: Context, job: int, ledger: list[str]) -> None:
        super().__init__(ctx, job)
        self.ledger = ledger
        self.heartbeats: list[asyncio.Task[None]] = []

    async def release(self, nodes: list[Node]) -> None:
        if nodes[0][0] == "return":
            return
        if nodes[0][0] == "begin again":
            raise BeginAgain(self.job)
        try:
            await self.block(nodes)
        except NonRetryable as error:
            if str(error) != "broken":
                await self.plain("handler", "handler", False)
            raise
        except Exception:
            await self.plain("handler", "handler", False)
            raise
        finally:
            for task in self.heartbeats:
                task.cancel()

    async def heartbeat(self, name: str, how: str) -> None:
        self.heartbeats.append(asyncio.create_task(beat(1, how)))

    async def plain(self, name: str, label: str, has_undo: bool, returns: Any = Receipt) -> None:
        async def effect() -> Any:
            self.ledger.append(label)
            return returns(label)

        async def undo(_: Any) -> None:
            self.ledger.append(f"undo {label}")

        effect.__annotations__["return"] = returns
        try:
            async with asyncio.timeout(3):
                await self.ctx.with_options(undo=undo if has_undo else None).run(name, effect)
        except TimeoutError:
            self.ledger.append("timed out")
            raise

    async def declare(self, verb: str, *names: str) -> None:
        getattr(self.ctx, verb)(*names)

    async def if_patched(self, name: str, nodes: list[Node]) -> None:
        if await self.ctx.patched(name):
            await self.block(nodes)

    async def typo(self, name: str) -> None:
        raise NameError(name)

    async def receive(self, name: str, topics: list[str]) -> None:
        message = await self.ctx.receive(name, topic=topics, timeout="1d")
        await self.plain("got", f"got {message and message.topic}", False)

    async def question(self, text: str, name: str | None) -> None:
        is_approved = await self.ctx.confirm(text, timeout="1d", name=name)
        await self.plain("got", "got go" if is_approved else "rejected", False)

    async def failure(self, name: str) -> None:
        """Makes a dead letter. Its retry must have the same idempotency key."""

        async def fail_once() -> None:
            if functions.outside.is_first_time(self.job, current().step_key):
                raise NonRetryable("broken")
            self.ledger.append("got go")

        await self.ctx.run(name, fail_once)
