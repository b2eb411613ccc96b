"""Random durable functions whose code varies in structure, and the ledger that each must write.

`random_functions.py` varies the logic of races, whose outcome depends on timing. These programs
have one outcome. They run in *rounds*: in each round, a function works until all of its branches
wait at *gates*. The next round opens some gates, or cancels the job. So every run of a program must
have the same effects in the same rounds, whichever `code_forms` it uses and whatever disturbs it.

A node is a list `[kind, name, form, *children]`. `expected` runs a program on plain asyncio.
"""

import asyncio
import sys
import sysconfig
import types
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import code_forms
from random_functions import RETRY, Node

from quorate import Context, Scheduler, SyncContext

ROUNDS = 4
ROUND_SECONDS = 900
GATES = ("event", "message", "long_step")
PLAIN_LEAVES = ("step", "step", "sleep", "event", "message")
LEAVES = (*PLAIN_LEAVES, "event", "long_step", "call", "poll", "contend", "ids", "read", "anyio")


def _load_as(name: str, file: str) -> types.ModuleType:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(Path(code_forms.__file__).read_text(), file, "exec"), vars(module))
    return module


HOMES = {
    "local": code_forms,
    "installed": _load_as("installed_forms", f"{sysconfig.get_path('purelib')}/installed_forms.py"),
    "frozen": _load_as("frozen_forms", "<frozen forms>"),
}


class Case(NamedTuple):
    """A program, and what happens to its job. `end` is "", "cancel" or "deadline"."""

    program: Node
    is_plain: bool
    swallows: bool  # The function catches its cancellation and returns.
    opens: dict[str, int]  # the round in which each gate opens
    end: str
    end_round: int


def case_of(seed: int) -> Case:
    rng, opens = Random(f"structure {seed}"), dict[str, int]()
    is_plain = rng.random() < 0.15

    def node(name: str, depth: int) -> Node:
        if not depth or (name != "n" and rng.random() < 0.3):
            kind = rng.choice(PLAIN_LEAVES if is_plain else LEAVES)
            if kind in GATES:
                opens[name] = rng.randrange(1, ROUNDS)
            return [kind, name, rng.choice((0, 0, 0.3, 1.2, 3))]
        kinds = ["guard", "sequence"] * 2 + ([] if is_plain else ["parallel", "parallel", "pool"])
        kind = rng.choice(kinds)
        table = "plain guard" if is_plain and kind == "guard" else kind
        form = [rng.choice([*HOMES]), rng.choice([*code_forms.FORMS[table]])]
        count = {"guard": 1, "pool": 3}.get(kind) or rng.randint(2, 3)
        return [kind, name, form, *(node(f"{name}{n}", depth - 1) for n in range(count))]

    program, end = node("n", 3), rng.choice(("", "", "cancel", "cancel", "deadline"))
    return Case(program, is_plain, rng.random() < 0.2, opens, end, rng.randrange(1, ROUNDS))


def simplest(node: Node) -> Node:
    """Returns the same program with the first form of each table."""
    kind, name, _, *children = node
    if not children:
        return node
    return [kind, name, ["local", next(iter(code_forms.FORMS[kind]))], *map(simplest, children)]


def smaller(node: Node) -> Iterator[Node]:
    """Yields the programs that lack one part of this one."""
    children = node[3:]
    yield from children
    for number, child in enumerate(children, 3):
        if len(children) > 2:
            yield [*node[:number], *node[number + 1 :]]
        for other in smaller(child):
            yield [*node[:number], other, *node[number + 1 :]]


def nodes_of(node: Node) -> Iterator[Node]:
    yield node
    for child in node[3:]:
        yield from nodes_of(child)


# -- the outside world -----------------------------------------------------------------------------


class Ledger:
    """What one job has done. `place` returns the current worker."""

    def __init__(self, place: Callable[[], str] = str) -> None:
        self.round = 0
        self.effects: dict[str, int] = {}  # the round of each effect, in their order
        self.starts = defaultdict[str, list[str]](list)  # the workers on which each step began
        self.values = defaultdict[str, set[str]](set)
        self.gates = defaultdict[str, asyncio.Event](asyncio.Event)
        self.has_new_step = False  # A deploy has added a step at the top of the function.
        self._first_polls: dict[str, int] = {}
        self._place = place

    async def work(self, name: str, seconds: float | None) -> None:
        self.starts[name].append(self._place())
        await (self.gates[name].wait() if seconds is None else asyncio.sleep(seconds))
        self.effects.setdefault(name, self.round)

    async def poll(self, name: str) -> bool:
        """Succeeds only in later rounds than its first, so only in a replay that polls again."""
        await asyncio.sleep(1.2)
        return self._first_polls.setdefault(name, self.round) < self.round


ledgers: dict[int, Ledger] = {}
app = Scheduler(name="shop")  # A false alarm of the replay check stops its job.


# -- the functions ---------------------------------------------------------------------------------


class Run:
    def __init__(self, ctx: Any, job: int) -> None:
        self.ctx, self.job, self.ledger = ctx, job, ledgers[job]

    async def node(self, node: Node) -> None:
        kind, name, form, *children = node
        if not children:
            await getattr(self, kind)(name, form)
            return
        function = HOMES[form[0]].FORMS[kind][form[1]]
        if kind == "guard":
            await function(partial(self.charge, name, children[0]), partial(self.refund, name))
        else:
            await function([partial(self.node, child) for child in children])

    async def charge(self, name: str, body: Node) -> None:
        await self.step(f"{name} charge", 0.3)
        await self.node(body)

    async def refund(self, name: str) -> None:
        await self.step(f"{name} release", 0.3 * int(name[1:][-1:] or 1))
        await self.step(f"{name} refund", 0)

    async def step(self, name: str, seconds: float | None) -> None:
        await self.ctx.run(name, self.ledger.work, name, seconds)

    async def long_step(self, name: str, seconds: float) -> None:
        await self.step(name, None)

    async def sleep(self, name: str, seconds: float) -> None:
        await self.ctx.sleep((name, "nap"), 25 * seconds)
        await self.step(name, 0)

    async def event(self, name: str, seconds: float) -> None:
        await self.ctx.event((name, "gate"), f"{self.job}:{name}", timeout="9d")
        await self.step(name, seconds)

    async def message(self, name: str, seconds: float) -> None:
        await self.ctx.receive((name, "gate"), topic=name, timeout="9d")
        await self.step(name, seconds)

    async def call(self, name: str, seconds: float) -> None:
        await self.ctx.call(name, child, self.job, name, seconds)

    async def read(self, name: str, seconds: float) -> None:
        """Does I/O between steps."""
        await asyncio.to_thread(int)
        await self.step(name, seconds)

    async def poll(self, name: str, seconds: float) -> None:
        try:
            async with asyncio.timeout(7.9 + seconds):  # It expires in a pause or in a step.
                turn = 0
                while not await self.ctx.run((name, turn), self.ledger.poll, name):
                    turn += 1
                    await asyncio.sleep(4)
        except TimeoutError:
            await self.step(f"{name} give up", 0)
        else:
            await self.step(f"{name} ship", 0)

    async def contend(self, name: str, seconds: float) -> None:
        """Only the first of three payments gets the lock in time."""
        lock = asyncio.Lock()

        async def pay(number: int) -> None:
            with suppress(TimeoutError):
                await asyncio.wait_for(lock.acquire(), 2)
                await self.step(f"{name} pay {number}", 3 + seconds)
                lock.release()

        await asyncio.gather(*map(pay, range(3)))

    async def ids(self, name: str, seconds: float) -> None:
        async def pay(number: int) -> None:
            self.ledger.values[f"{name} {number}"].add(str(await self.ctx.uuid()))
            await self.step(f"{name} {number}", seconds)

        for payment in asyncio.as_completed([pay(number) for number in range(3)]):
            await payment

    async def anyio(self, name: str, seconds: float) -> None:
        """The tasks of a group make the calls themselves, and a cancel scope ends one."""
        if (anyio := vars(code_forms)["anyio"]) is None:
            return

        async def give_up() -> None:
            with anyio.move_on_after(2):
                await self.event(f"{name}x", 0)
            await self.step(f"{name} give up", 0)

        async with anyio.create_task_group() as group:
            group.start_soon(self.sleep, name, seconds)
            group.start_soon(give_up)


@app.task(**RETRY)
async def child(job: int, name: str, seconds: float) -> None:
    await ledgers[job].work(name, seconds)


@app.task(timeout="1d", **RETRY)
async def run_async(job: int, program: list[Any], swallows: bool, ctx: Context) -> None:
    if ledgers[job].has_new_step:
        ctx.added("started")
        await ctx.now("started")
    with suppress(*[asyncio.CancelledError] * swallows):
        await Run(ctx, job).node(program)


@app.task(timeout="1d", **RETRY)
def run_plain(job: int, program: list[Any], swallows: bool, ctx: SyncContext) -> None:
    def step(name: str, seconds: float = 0) -> None:
        ctx.run(name, ledgers[job].work, name, seconds)

    def run(node: Node) -> None:
        kind, name, form, *children = node
        if kind == "guard":
            HOMES[form[0]].FORMS["plain guard"][form[1]](
                lambda: [*map(run, (["step", f"{name} charge", 0.3], *children))],
                lambda: [*map(step, (f"{name} release", f"{name} refund"))],
            )
        elif kind == "sequence":
            for each in children:
                run(each)
        elif kind == "sleep":
            ctx.sleep((name, "nap"), 25 * form)
        elif kind == "event":
            ctx.event((name, "gate"), f"{job}:{name}", timeout="9d")
        elif kind == "message":
            ctx.receive((name, "gate"), topic=name, timeout="9d")
        if not children:
            step(name, form)

    if ledgers[job].has_new_step:
        ctx.added("started")
        ctx.now("started")
    with suppress(*[BaseException] * swallows):
        run(program)


# -- the oracle ------------------------------------------------------------------------------------


class PlainAsyncio:
    """The calls of a `Context`, without any durability."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    async def run(self, name: Any, function: Any, *arguments: Any) -> Any:
        return await function(*arguments)

    async def call(self, name: Any, task: Any, *arguments: Any) -> None:
        await task.function(*arguments)

    async def sleep(self, name: Any, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def event(self, name: Any, *events: str, **options: Any) -> None:
        await self._ledger.gates[name[0]].wait()

    receive = event

    async def uuid(self) -> None: ...


async def expected(case: Case) -> tuple[str, dict[str, int]]:
    """Returns the job's status and effects. Run it in virtual time."""
    ledger = ledgers[-1] = Ledger()
    task = asyncio.create_task(Run(PlainAsyncio(ledger), -1).node(case.program))
    for ledger.round in range(ROUNDS):
        if case.end and ledger.round == case.end_round:
            task.cancel()
        for name in gates_of(case, ledger.round):
            ledger.gates[name].set()
        await asyncio.sleep(ROUND_SECONDS)
    if task.cancelled():
        return "cancelled" if case.end == "cancel" else "failed", ledger.effects
    task.result()
    return "completed", ledger.effects


def gates_of(case: Case, number: int) -> dict[str, str]:
    """Returns the kind of each gate that opens in this round."""
    if case.end and number >= case.end_round:
        return {}
    return {
        name: kind for kind, name, *_ in nodes_of(case.program) if case.opens.get(name) == number
    }


def faults_of(case: Case, ledger: Ledger, effects: dict[str, int], dead: set[str]) -> Iterator[str]:
    """Compares a ledger with the expected effects. `dead` are the workers that were stopped."""
    for name in effects | ledger.effects:
        if (found := ledger.effects.get(name)) != (wanted := effects.get(name)):
            yield f"{name} had its effect in round {found}, not {wanted}"
    for name, starts in ledger.starts.items():
        # A deadline interrupts the attempt. An unfinished step in a background task starts once
        # more if the clean-up does not cancel that task at once.
        places = starts[:-1] if case.end == "deadline" and name not in effects else starts
        if {*places[:-1]} - dead or len({*places}) < len(places):
            yield f"{name} ran again although its worker lived"
    for name, values in ledger.values.items():
        if len(values) > 1:
            yield f"{name} got different values"
    released = set[str]()
    for node, _, what in (name.partition(" ") for name in ledger.effects):
        if what == "release":
            released.add(node)
        elif what != "refund" and node.startswith(tuple(released)):
            yield f"{node} {what} had its effect after the clean-up had begun"
