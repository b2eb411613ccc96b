"""Measures what operator commands cost a large cluster that is under load.

`python -m bench.beside` runs three nodes with a million pending jobs of several kinds, and a worker
that runs other jobs at full speed (row P2). Turns with a command alternate with turns without one.
Event loop stalls are measured in thread CPU time, so that a busy machine causes no false alarms.

On a shared host, the speed of the cores varies by a third from minute to minute, and so does the
throughput. Two other measures are therefore checked. Both exclude the command's own process and the
nodes' child processes:

* The command's CPU cost on the nodes, relative to the CPU time that the nodes, the worker and the
  submitter use during its turn. The cost is measured by repeating the command after the load ends.
* The worker's share of that CPU time, which falls as P2 would on cores of constant speed. It also
  shows indirect costs of a command, but varies by a few percent from round to round.

Bulk actions run at ten times their normal pace, so that their cost stands out from that noise. The
reported cost is spread over the time that they would normally take.

Commands that compute for minutes should run on another machine, but here they take a core from the
nodes. So only the first measure applies to them, and their load on the nodes has its own row.

The exit code is 1 if a response was wrong or a limit was exceeded.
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
from bench.harness import QUIET, post_batch, replicas_equal
from bench.throughput import SLOTS, Load, Posting
from bench.usage import NOTHING, Usage, usage_of
from chaos.live.processes import ROOT, LocalCluster

PROGRAM = ROOT / "bench" / "watched_node.py"
PRICE = ("--price", "0.12/h")
STEADY = ("--election-min-ms", "5000", "--election-max-ms", "8000")  # No needless elections.
# A forecast scans the jobs that were submitted during a schedule's latest runs.
SCHEDULE = {"id": "often", "name": "noop", "payload": "", "schedule": "*/20 * * * * *"}
HURRY = {"HURRY": "10"}
WATCH_S = 0.05
ENDLESS = 1 << 60
SETTLE_S = 20.0  # Time for the history's totals and the snapshots to reach a steady state.
ALIKE_S = 30.0  # The turn after a command lasts as long as the command did, up to this limit.
COMMAND_S_MAX = 600.0
HELD_MS_MAX = 50.0
LEAST_SHARE = 0.97  # Of the jobs per CPU second without the command.
QUIET_S = 4.0  # Time for the nodes to finish a command's leftover work.


class Held(NamedTuple):
    """The longest stall of an event loop, with its node (`who`) and code location (`place`)."""

    ms: float = 0.0
    late_ms: float = 0.0  # In wall-clock time.
    who: str = ""
    place: str = ""


class Turn(NamedTuple):
    """One measured interval. `cpu_s` covers the nodes, worker and submitter, `worker_s` the worker,
    and `asker_s` the command's own processes. `took_s` is the command's response time."""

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
        """The worker's share of CPU time: it tracks jobs per CPU second at a fixed core speed."""
        return self.worker_s / self.cpu_s


class Cost(NamedTuple):
    """The CPU time of all nodes beyond their idle usage, and that of their child processes."""

    nodes_s: float = 0.0
    children_s: float = 0.0


class Row:
    """The results of one command: its turn in each round, and the turns before and after."""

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
        """Return each round's `rate` with the command, as a share of the rate without it."""
        pairs = zip(self.turns, self.around, strict=True)
        return [
            1 - (1 - rate(turn) / statistics.mean(map(rate, around))) / self._hurried(turn)
            for turn, around in pairs
        ]

    def _hurried(self, turn: Turn) -> float:
        """Return the factor by which the command ran faster than its normal pace."""
        return max(self._paced_s / turn.seconds, 1.0)

    def share(self, rate: Callable[[Turn], float]) -> float:
        return statistics.mean(self.shares(rate))

    def _error(self, rate: Callable[[Turn], float]) -> float:
        """Return the standard error, or 0 if there is only one round."""
        shares = self.shares(rate)
        return statistics.stdev(shares) / math.sqrt(len(shares)) if shares[1:] else 0.0

    def _told(self, rate: Callable[[Turn], float]) -> str:
        error = self._error(rate)
        return f"{self.share(rate):.1%}" + (f" ± {error:.1%}" if error else "")

    @property
    def taken(self) -> float:
        """The nodes' CPU time for the command, as a share of all CPU time in its turn."""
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
        """Measure one turn: run `work`, if any, then let the load run for the remaining time."""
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
        """Measure the CPU cost of `work` without load. The history stays busy for a while after the
        load, so the nodes' idle usage is measured just before and after, and subtracted."""
        idle = await self._idle()
        before, began_s = self._of_nodes(), time.monotonic()
        await work()
        await asyncio.sleep(QUIET_S / 2)
        used, took_s = self._of_nodes() - before, time.monotonic() - began_s
        own_s, idle = used.cpu_s - used.children_cpu_s, min(idle, await self._idle())
        return Cost(max(own_s - idle * took_s, 0.0), used.children_cpu_s)

    async def _idle(self) -> float:
        """Return the nodes' idle CPU usage, in cores."""
        before = self._of_nodes()
        await asyncio.sleep(QUIET_S)
        return (self._of_nodes() - before).cpu_s / QUIET_S

    def _of_nodes(self) -> Usage:
        return sum((usage_of(node.pid) for node in self._cluster.nodes), NOTHING)

    def _used_s(self) -> tuple[float, float]:
        """Return the CPU time of all processes and of the worker, excluding their children."""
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
    """Submit and run jobs at the cluster's full speed during the block."""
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
    """Runs the commands in rounds. No round starts after the monotonic time `ends_s`."""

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
        """Run the rounds until they are done or the time is up."""
        for number in range(max(rounds, long_rounds)):
            if time.monotonic() > self._ends_s:
                return
            for command, row in zip(self._commands, self.rows, strict=True):
                if number < (long_rounds if command.is_long else rounds):
                    await self._one(command, row)

    async def run_alone(self) -> None:
        """Run each command once more without load, to measure its CPU cost."""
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
        # The baseline for a long command must also be long, to include the nodes' periodic work
        # such as snapshots.
        after = self._before = await self._meter.turn(least_s=min(turn.took_s, ALIKE_S))
        row.add(turn, before, after)
        self.alone.add(after, before, before)
        _tell(row.line())

    async def _is_right(self, name: str, run: Callable[[], Awaitable[bool | None]]) -> bool:
        try:
            async with asyncio.timeout(COMMAND_S_MAX):
                return bool(await run())
        except Exception as error:  # Continue with the other commands.
            _tell(f"{name}: {error!r}")
            return False


async def measure(folder: Path, options: argparse.Namespace) -> tuple[list[Row], bool]:
    """Return the rows, and whether all nodes ended in the same state."""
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
            if not options.price:  # The report has its costs now, and P2's worker has no price.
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
    parser.add_argument("--jobs", type=int, default=1_000_000, help="number of pending jobs")
    parser.add_argument("--finished", type=int, default=200_000, help="jobs to complete first")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--mass", type=int, default=MASS, help="jobs per bulk purge or cancel")
    parser.add_argument(
        "--price", action="store_true", help="keep cost accounting on in the worker"
    )
    parser.add_argument("--long-rounds", type=int, default=1, help="rounds for slow commands")
    parser.add_argument("--minutes", type=float, default=30.0, help="time limit for new rounds")
    parser.add_argument("--seconds", type=float, default=10.0, help="minimum length of a turn")
    parser.add_argument(
        "--only", nargs="+", default=[], help="run only commands whose name contains a given text"
    )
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
