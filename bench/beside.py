"""What a large cluster pays when operators ask it for something while it serves.

`python -m bench.beside`: three nodes, a million jobs of several kinds that wait, and a worker that
runs others as fast as they come (row P2). Each command has its turns, between some without one. A
loop is held for as long as the CPU time of its thread says, so that a busy machine accuses nobody.

On a shared host the speed of the cores changes by a third from minute to minute, and jobs per
second with it. So two other measures are judged, which both leave out the command's own process
and the children of nodes:

* What the command costs the nodes, told exactly by giving it once more when the load has ended,
  against the CPU time that nodes, worker and submitter use in its turn.
* The worker's part of that CPU time, which falls as P2 would on cores of a steady speed. It also
  shows what a command makes dearer for others, but scatters by some percent from round to round.

Mass actions go at ten times their pace here, so that what they take stands out from that scatter.
It is told as spread over the time that they would have had.

Commands that compute for minutes belong on another machine; here they take a core from the nodes.
So they have the first measure only, and what nodes notice of them is a row of its own.
Ends with 1 if an answer was wrong or a limit was passed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime
from http import HTTPStatus
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import aiohttp

from bench import machine
from bench.beside_commands import MASS, Command, Commands, children_cpu_s, waiting
from bench.flow import SLOTS, Load, Posting
from bench.harness import QUIET, post_batch, replicas_equal
from bench.usage import NOTHING, Usage, usage_of
from chaos.live.processes import ROOT, LocalCluster

PROGRAM = ROOT / "bench" / "watched_node.py"
PRICE = ("--price", "0.12/h")
STEADY = ("--election-min-ms", "5000", "--election-max-ms", "8000")  # on a busy machine, too
# A forecast looks through the jobs that came while its last runs went on.
SCHEDULE = {"id": "often", "name": "noop", "payload": "", "schedule": "*/20 * * * * *"}
HURRY = {"HURRY": "10"}
WATCH_S = 0.05
ENDLESS = 1 << 60
SETTLE_S = 20.0  # until the history is summed up and snapshots come as they will later
ALIKE_S = 30.0  # as long as a command took, but no longer, is what follows it
COMMAND_S_MAX = 600.0
HELD_MS_MAX = 50.0
LEAST_SHARE = 0.97  # of the jobs per CPU second that there are without the command
QUIET_S = 4.0  # until nodes have done what a command has left them


class Held(NamedTuple):
    """The longest time, whose loop it was, and where."""

    ms: float = 0.0
    late_ms: float = 0.0  # by the clock on the wall
    who: str = ""
    place: str = ""


class Turn(NamedTuple):
    """`cpu_s`: of nodes, worker and who submits; `worker_s`: of the worker alone; `asker_s`: of the
    command's own processes. `took_s`: until its answer."""

    seconds: float
    took_s: float
    jobs: int
    cpu_s: float
    worker_s: float
    asker_s: float
    held: Held

    @property
    def per_s(self) -> float:
        return self.jobs / self.seconds

    @property
    def steady(self) -> float:
        """Grows as jobs per CPU second do where the speed of the cores stays."""
        return self.worker_s / self.cpu_s


class Cost(NamedTuple):
    """CPU time of all nodes, and of their children, beyond that of nodes that are asked nothing."""

    nodes_s: float = 0.0
    children_s: float = 0.0


class Row:
    """One command, in all rounds: its turns, and those before and after each."""

    def __init__(self, name: str, *, is_long: bool = False, paced_s: float = 0.0) -> None:
        self.name = name
        self.is_long = is_long
        self._paced_s = paced_s
        self.cost = Cost()
        self.turns: list[Turn] = []
        self.around: list[tuple[Turn, Turn]] = []
        self.is_right = True

    def add(self, turn: Turn, before: Turn, after: Turn) -> None:
        self.turns.append(turn)
        self.around.append((before, after))

    def shares(self, rate: Callable[[Turn], float]) -> list[float]:
        """Of what there is without the command, in each round."""
        pairs = zip(self.turns, self.around, strict=True)
        return [
            1 - (1 - rate(turn) / statistics.mean(map(rate, around))) / self._hurried(turn)
            for turn, around in pairs
        ]

    def _hurried(self, turn: Turn) -> float:
        """So many times faster than it would be."""
        return max(self._paced_s / turn.seconds, 1.0)

    def share(self, rate: Callable[[Turn], float]) -> float:
        return statistics.mean(self.shares(rate))

    def _error(self, rate: Callable[[Turn], float]) -> float:
        """The standard error, where there are rounds to tell it from."""
        shares = self.shares(rate)
        return statistics.stdev(shares) / math.sqrt(len(shares)) if shares[1:] else 0.0

    def _told(self, rate: Callable[[Turn], float]) -> str:
        error = self._error(rate)
        return f"{self.share(rate):.1%}" + (f" ± {error:.1%}" if error else "")

    @property
    def taken(self) -> float:
        """What the nodes spend on the command, of all CPU time in one of its turns."""
        all_s = statistics.median(turn.cpu_s * self._hurried(turn) for turn in self.turns)
        return self.cost.nodes_s / all_s

    @property
    def held(self) -> Held:
        return max(turn.held for turn in self.turns)

    @property
    def holds(self) -> bool:
        if not self.turns:
            return False
        steady = attrgetter("steady")
        may_be_left = self.share(steady) + 2 * self._error(steady)
        is_cheap = self.taken <= 1 - LEAST_SHARE and (self.is_long or may_be_left >= LEAST_SHARE)
        return self.is_right and is_cheap and self.held.ms <= HELD_MS_MAX

    def line(self) -> str:
        if not self.turns:
            return f"| {self.name} | not reached |"
        held = self.held
        took_s = statistics.median(turn.took_s for turn in self.turns)
        asker_s = statistics.median(turn.asker_s for turn in self.turns)
        where = f" ({held.who}: {held.place})" if held.ms > HELD_MS_MAX else ""
        return (
            f"| {self.name} | {'yes' if self.is_right else 'NO'} | {took_s:.1f} s "
            f"| {held.ms:.0f} ms{where} | {held.late_ms:.0f} ms "
            f"| {asker_s:.1f} s | {self.cost.children_s:.1f} s "
            f"| {self.cost.nodes_s:.2f} s, {self.taken:.1%} "
            f"| {self._told(lambda turn: turn.steady)} "
            f"| {self._told(lambda turn: turn.per_s)} |"
        )


COLUMNS = (
    "command", "right", "took", "loop held", "late", "its own CPU", "of children", "of the nodes",
    "P2 on steady cores", "jobs per second",
)  # fmt: skip
HEAD = f"\n| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|"


class Meter:
    """Measures turns of a cluster under load."""

    def __init__(self, cluster: LocalCluster, posting: Posting, least_s: float) -> None:
        self._cluster = cluster
        self._posting = posting
        self._least_s = least_s

    async def turn(
        self, work: Callable[[], Awaitable[None]] | None = None, least_s: float = 0.0
    ) -> Turn:
        """`work`, if any, and the load alone for the rest of the time."""
        done, (all_s, worker_s), asker_s = self._posting.done, self._used_s(), children_cpu_s()
        began_s = time.monotonic()
        if work is not None:
            await work()
        took_s = time.monotonic() - began_s
        await asyncio.sleep(max(self._least_s - took_s, least_s - took_s, 0))
        ended_s, jobs, after = time.monotonic(), self._posting.done - done, self._used_s()
        if not jobs:
            raise RuntimeError(f"no job was completed in {ended_s - began_s:.1f} s")
        return Turn(
            ended_s - began_s, took_s, jobs, after[0] - all_s, after[1] - worker_s,
            children_cpu_s() - asker_s, self._held(began_s, ended_s),
        )  # fmt: skip

    async def cost(self, work: Callable[[], Awaitable[None]]) -> Cost:
        """When there is no load. For a while the history still has work from that, so what nodes
        use when they are asked nothing is measured just before and after."""
        idle = await self._idle()
        before, began_s = self._of_nodes(), time.monotonic()
        await work()
        await asyncio.sleep(QUIET_S / 2)
        used, took_s = self._of_nodes() - before, time.monotonic() - began_s
        own_s, idle = used.cpu_s - used.children_cpu_s, min(idle, await self._idle())
        return Cost(max(own_s - idle * took_s, 0.0), used.children_cpu_s)

    async def _idle(self) -> float:
        """In cores."""
        before = self._of_nodes()
        await asyncio.sleep(QUIET_S)
        return (self._of_nodes() - before).cpu_s / QUIET_S

    def _of_nodes(self) -> Usage:
        return sum((usage_of(node.pid) for node in self._cluster.nodes), NOTHING)

    def _used_s(self) -> tuple[float, float]:
        """Of all, and of the worker; without children."""
        pids = [self._cluster.workers[-1].pid, os.getpid(), *(n.pid for n in self._cluster.nodes)]
        used_s = [each.loop_cpu_s + each.threads_cpu_s for each in map(usage_of, pids)]
        return sum(used_s), used_s[0]

    def _held(self, since_s: float, until_s: float) -> Held:
        found = [Held()]
        for node in self._cluster.nodes:
            for line in Path(f"{node.data}.held").read_text().splitlines():
                at_s, held_ms, late_ms, place = json.loads(line)
                if since_s <= at_s <= until_s:
                    found.append(Held(held_ms, late_ms, node.name, place))
        return max(found)


@contextlib.asynccontextmanager
async def loaded(cluster: LocalCluster, session: aiohttp.ClientSession) -> AsyncIterator[Posting]:
    """Jobs come and go as fast as the cluster can, until the block ends."""
    leader = await cluster.leader()
    posting = Posting(session, leader.url, Load(ENDLESS), is_held_back=True)

    async def completed() -> int:
        stats = await cluster.get("/v1/stats", leader)
        return int(stats["jobs_by_status"]["completed"])

    before = await completed()

    async def watch() -> None:
        while True:
            posting.done = await completed() - before
            await asyncio.sleep(WATCH_S)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(watch()), group.create_task(posting.run())]
        yield posting
        for task in tasks:
            task.cancel()


class Bench:
    """`ends_s`: by the monotonic clock; no round begins after it."""

    def __init__(self, meter: Meter, commands: list[Command], ends_s: float) -> None:
        self._meter = meter
        self._commands = commands
        self._ends_s = ends_s
        self._before: Turn | None = None
        self.alone = Row("none")
        self.rows = [
            Row(each.name, is_long=each.is_long, paced_s=each.paced_s) for each in commands
        ]

    async def run(self, rounds: int, long_rounds: int) -> None:
        """As far as there is time."""
        for number in range(max(rounds, long_rounds)):
            if time.monotonic() > self._ends_s:
                return
            for command, row in zip(self._commands, self.rows, strict=True):
                if number < (long_rounds if command.is_long else rounds):
                    await self._one(command, row)

    async def run_alone(self) -> None:
        """Each command once more, after the load."""
        await asyncio.sleep(SETTLE_S)
        for command, row in zip(self._commands, self.rows, strict=True):
            row.cost = await self._meter.cost(await self._prepared(command, row))
            _tell(row.line())

    async def _prepared(self, command: Command, row: Row) -> Callable[[], Awaitable[None]]:
        async def work() -> None:
            row.is_right &= await self._is_right(command.name, command.run)

        if command.before is not None:
            await self._is_right(command.name, command.before)
        return work

    async def _one(self, command: Command, row: Row) -> None:
        before = self._before or await self._meter.turn()
        turn = await self._meter.turn(await self._prepared(command, row))
        # What nodes do now and then, such as their own snapshots, belongs into what a long command
        # is compared with.
        after = self._before = await self._meter.turn(least_s=min(turn.took_s, ALIKE_S))
        row.add(turn, before, after)
        self.alone.add(after, before, before)
        _tell(row.line())

    async def _is_right(self, name: str, run: Callable[[], Awaitable[bool | None]]) -> bool:
        try:
            async with asyncio.timeout(COMMAND_S_MAX):
                return bool(await run())
        except Exception as error:  # the others are measured all the same
            _tell(f"{name}: {error!r}")
            return False


async def measure(folder: Path, options: argparse.Namespace) -> tuple[list[Row], bool]:
    """The rows, and whether all nodes came to the same state."""
    ends_s = time.monotonic() + 60 * options.minutes
    connector = aiohttp.TCPConnector(limit=0)
    async with (
        LocalCluster(folder, flags=(*QUIET, *STEADY), env=HURRY, program=PROGRAM) as cluster,
        aiohttp.ClientSession(connector=connector) as session,
    ):
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS, flags=PRICE)
        leader = await cluster.leader()
        for body in waiting(options.jobs, options.mass):
            await post_batch(session, leader.url, body)
        status, told = await cluster.request("POST", "/v1/schedules", json=SCHEDULE)
        if status != HTTPStatus.CREATED:
            raise RuntimeError(f"the schedule was refused: {told}")
        _tell(f"{options.jobs:,} jobs wait")
        commands = [
            each
            for each in Commands(cluster, options.jobs, folder, options.mass).all()
            if not options.only or any(text in each.name for text in options.only)
        ]
        async with loaded(cluster, session) as posting:

            async def is_past() -> bool:
                return posting.done >= int(options.finished)

            await cluster.until(is_past, f"{options.finished:,} finished jobs")
            _tell(f"{posting.done:,} are finished")
            if not options.price:  # they are in the report, and P2 is of a worker without one
                await cluster.workers[0].stop()
                await cluster.worker("w2", "bench.tasks:app", slots=SLOTS)
            await asyncio.sleep(SETTLE_S)
            bench = Bench(Meter(cluster, posting, options.seconds), commands, ends_s)
            await bench.run(options.rounds, options.long_rounds)
        await bench.run_alone()
        return [bench.alone, *bench.rows], await replicas_equal(cluster)


def _tell(what: str) -> None:
    print(f"{datetime.now():%H:%M:%S} {what}", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.beside", description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="that wait")
    parser.add_argument("--finished", type=int, default=200_000, help="before it begins")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--mass", type=int, default=MASS, help="that are purged, or cancelled")
    parser.add_argument("--price", action="store_true", help="the worker keeps its price")
    parser.add_argument("--long-rounds", type=int, default=1, help="of commands that take minutes")
    parser.add_argument("--minutes", type=float, default=30.0, help="no round begins later")
    parser.add_argument("--seconds", type=float, default=10.0, help="of a turn, at least")
    parser.add_argument("--only", nargs="+", default=[], help="commands with one of these texts")
    options = parser.parse_args()
    conditions, before = machine.description(), machine.weather()
    with tempfile.TemporaryDirectory(prefix="quorate-beside-") as folder:
        rows, are_equal = asyncio.run(measure(Path(folder), options))
    print(f"{conditions}\n{machine.between(before, machine.weather())}")
    print(HEAD, *(row.line() for row in rows), sep="\n")
    print(f"\nall nodes have the same state: {'yes' if are_equal else 'NO'}")
    return 0 if are_equal and all(row.holds for row in rows[1:]) else 1


if __name__ == "__main__":
    sys.exit(main())
