"""Measures how long a submission takes beside each of a node's chores.

Steady traffic of jobs with keys and metadata runs throughout, and one worker runs those jobs. The
first chore submits a backlog, which the others work on. A pause without a chore follows each chore,
and those pauses together are the baseline. A single node has a core of its own.

Digests, the history and its retention are at work in every row. The exit code is 1 if the outcome
of a chore was wrong.
"""

import argparse
import asyncio
import gc
import json
import os
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from bench import machine
from bench.chores import BATCH, Chore, Chores
from bench.harness import QUIET, quantile, replicas_equal
from bench.steady_traffic import Sample, SteadyTraffic
from chaos.live.processes import NODE, ROOT, LocalCluster

WATCHED_NODE = ROOT / "bench" / "watched_node.py"
SHORT_RETENTION = ("--history-retention-rules", "default:completed=10s")
SLOTS = 64
WARM_S = 2.0
CHORE_S_MAX = 300.0
TRACED_STALLS = 5
HEAD = """
| beside | right | took | requests | p50 | p99 | maximum | p99 to the baseline's |
|---|---|---|---|---|---|---|---|"""


@dataclass
class Row:
    """The requests that were planned during one chore."""

    name: str
    is_right: bool = True
    seconds: float = 0.0
    samples: list[Sample] = field(default_factory=list)

    def ms(self, share: float) -> float:
        return quantile([each.latency_ms for each in self.samples], share)

    def line(self, baseline: Row) -> str:
        cells = [self.name, "yes" if self.is_right else "NO", f"{self.seconds:.1f} s"]
        cells.append(f"{len(self.samples):,}")
        if self.samples:
            cells += [f"{self.ms(share):.1f} ms" for share in (0.5, 0.99, 1.0)]
            cells.append(f"{self.ms(0.99) / baseline.ms(0.99):.1f}")
        return f"| {' | '.join(cells)} |"


async def _run_chores(traffic: SteadyTraffic, chores: list[Chore], pause_s: float) -> list[Row]:
    """Return the baseline, and then one row for each chore."""
    baseline = Row("no chore")
    rows = [baseline]
    await asyncio.sleep(WARM_S)
    for chore in chores:
        began_s = time.monotonic()
        is_right = await asyncio.wait_for(chore.run(), CHORE_S_MAX)
        ended_s = time.monotonic()
        rows.append(Row(chore.name, is_right, ended_s - began_s, await traffic.since(began_s)))
        await asyncio.sleep(pause_s)
        baseline.seconds += pause_s
        baseline.samples += await traffic.since(ended_s)
    return rows


def _reserve_core(pid: int) -> None:
    """Give the process one core, and this process and its later children all the others."""
    first, *others = sorted(os.sched_getaffinity(0))
    if others:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setaffinity(int(thread.name), {first})
        os.sched_setaffinity(0, others)


def _print_stalls(row: Row, file: Path) -> None:
    """Print the longest stalls of the leader's loop that have delayed a request of the row."""
    stalls = []
    for line in file.read_text().splitlines():
        at_s, cpu_ms, late_ms, place = json.loads(line)
        if any(at_s - late_ms / 1000 <= each.planned_s <= at_s for each in row.samples):
            stalls.append((late_ms, cpu_ms, place))
    for late_ms, cpu_ms, place in sorted(stalls, reverse=True)[:TRACED_STALLS]:
        print(f"{row.name}: {late_ms:.0f} ms, {cpu_ms:.0f} ms on the CPU: {place}")


async def measure(folder: Path, options: argparse.Namespace) -> list[Row]:
    program = WATCHED_NODE if options.trace else options.program
    flags = (*QUIET, *SHORT_RETENTION)
    async with (
        LocalCluster(folder, options.nodes, flags, program=program) as cluster,
        aiohttp.ClientSession() as session,
    ):
        leader = await cluster.leader()
        if options.nodes == 1:
            _reserve_core(leader.pid)
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        chores = Chores(cluster, session, leader.url, options.jobs, options.batch)
        chosen = [Chore("bulk submission", chores.fill)]
        chosen += [each for each in chores.others() if any(t in each.name for t in options.only)]
        traffic = SteadyTraffic(leader.url, options.rate, options.payload, options.callers)
        gc.disable()  # A collection in this process would count as the node's latency.
        async with asyncio.TaskGroup() as group:
            sending = group.create_task(traffic.run())
            rows = await _run_chores(traffic, chosen, options.pause)
            sending.cancel()
        rows[0].is_right = await replicas_equal(cluster)
        if options.trace:
            for row in rows:
                _print_stalls(row, Path(f"{leader.data}.held"))
        return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.beside", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=int, default=1)
    add("--jobs", type=int, default=200_000, help="size of the backlog")
    add("--batch", type=int, default=BATCH, help="jobs per request of the bulk submission")
    add("--rate", type=float, default=100, help="jobs per second of the traffic")
    add("--payload", type=int, default=100, help="bytes per job of the traffic")
    add("--callers", type=int, default=4, help="connections of the traffic")
    add("--pause", type=float, default=3.0, help="seconds after each chore")
    add("--only", nargs="*", default=[""], help="further chores, by parts of their names")
    add("--program", type=Path, default=NODE, help="the node.py of another release")
    add("--trace", action="store_true", help="also print where the leader's loop stalls")
    options = parser.parse_args()
    before = machine.weather()
    print(machine.description())
    with tempfile.TemporaryDirectory(prefix="quorate-beside-") as folder:
        rows = asyncio.run(measure(Path(folder), options))
    print(machine.between(before, machine.weather()))
    print(HEAD, *(row.line(rows[0]) for row in rows), sep="\n")
    return 0 if all(row.is_right for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
