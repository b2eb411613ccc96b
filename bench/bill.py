"""Checks that a cost report over ten million attempts is correct, fast and harmless to other work.

`python -m bench.bill` writes a history of six identical days, in which all attempts have a cost and
7 % failed. It adds up one day job by job, and compares that with `quorate report --cost` by tenant
and by task. It also submits jobs during and between reports. On a busy machine, only CPU times are
comparable. The exit code is 1 if a sum differs by a millionth, or if the command takes 3 s.
"""

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable
from operator import add
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

from bench import machine, synthetic_history
from bench.harness import QUIET, batch_body, post_batch
from bench.synthetic_history import ROWS
from bench.usage import usage_of
from chaos.live.processes import ROOT, LocalCluster, NodeChild, shown_key
from cluster.history import hourly_and_daily_totals
from cluster.history.chunks import chunk_codec
from cluster.history.hourly_and_daily_totals import CHUNKS_PER_WRITE, DAY_MS
from cluster.history.schema import transaction
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.jobs.attempt_cost import price_of, to_micros
from cluster.machine.stored.jobs.rows import JobSpec

TENANTS = ("red", "blue", "green")
FAILED = 0.07
BATCH, EVERY_S = 100, 0.01
BODY = batch_body(BATCH, "noop")
WAYS, TURNS = ("tenant", "task"), 10
REPORT_S_MAX = 3.0

ASKED = ("--span", "week", "--limit", "1000")

SPECS = [
    JobSpec(each.name, f"{tenant}.{each.queue}", tags=each.tags)
    for tenant in TENANTS
    for each in synthetic_history.SPECS
]
DAYS = 6  # Not counting today, on which no job has finished yet.
FIRST_ID = ROWS
WEEK = synthetic_history.Kind(DAY_MS, SPECS, FAILED, price_of({"price": "0.37/h"}, 7))


class Bill(NamedTuple):
    """The totals of a group of jobs. Money has the same unit as in `Spent`."""

    jobs: int = 0
    paid: int = 0
    wasted: int = 0


def write(path: Path, jobs: int) -> int:
    """Write the history of the past days. Return the job count, which is `jobs` rounded up."""
    now_ms = round(time.time() * 1000)
    begin_ms = now_ms - now_ms % DAY_MS - DAYS * DAY_MS
    chunks = -(-jobs // (DAYS * ROWS * CHUNKS_PER_WRITE)) * CHUNKS_PER_WRITE  # per day
    every_ms, chance = DAY_MS // (chunks * ROWS), random.Random(1)
    store, day = HistoryDatabase(path), list[bytes]()
    for number in range(chunks):
        first = number * ROWS
        ended_ms = [begin_ms + each * every_ms for each in range(first, first + ROWS)]
        ids = range(FIRST_ID + first, FIRST_ID + first + ROWS)
        day.append(chunk_codec.encode(synthetic_history.values(ids, ended_ms, WEEK, chance), ROWS))
    for number in range(DAYS):
        later = (
            synthetic_history.later(each, number * chunks * ROWS, number * DAY_MS) for each in day
        )
        synthetic_history.append(store, later)
    store.close()
    return DAYS * chunks * ROWS


def sum_up(path: Path) -> None:
    """Aggregate the first day's totals as an idle node does, and copy them to the other days."""
    store = HistoryDatabase(path, 0)
    chunks, first_ms = store.db.execute("SELECT count(*), min(finished_ms) FROM chunk").fetchone()
    for found in hourly_and_daily_totals.TotalsAggregator(store.db, store.chunk).steps():
        if found is not None:
            with transaction(store.db):
                hourly_and_daily_totals.write_totals(store.db, *found)
                if found[1] == chunks // DAYS:
                    synthetic_history.repeat_day(store.db, first_ms - first_ms % DAY_MS)
                    break
    store.close()


Bills = dict[tuple[str, str, str], Bill]  # by queue, task and status


def bills_of(path: Path) -> Bills:
    """Add up the first day's jobs one by one, without using the totals in the file."""
    store, found = HistoryDatabase(path, 0), Bills()
    (chunks,) = store.db.execute("SELECT count(*) FROM chunk").fetchone()
    for chunk_id in range(1, chunks // DAYS + 1):
        rows = store.chunk(chunk_id)
        names = ("queue", "name", "status", "paid", "wasted")
        for queue, name, status, paid, wasted in zip(*map(rows.column, names), strict=True):
            jobs, so_far, of_it = found.get((queue, name, status), Bill())
            found[queue, name, status] = Bill(jobs + 1, so_far + paid, of_it + wasted)
    store.close()
    return found


def expected(bills: Bills, by: str) -> dict[str, tuple[int, ...]]:
    """Return the expected report for all days: jobs, and cost and waste in millionths."""
    found: dict[str, tuple[int, ...]] = {}
    for (queue, name, _), bill in bills.items():
        tenant, dot, _ = queue.partition(".")
        row = name if by == "task" else tenant if dot else "default"
        own = DAYS * bill.jobs, to_micros(DAYS * bill.paid), to_micros(DAYS * bill.wasted)
        found[row] = tuple(map(add, found.get(row, (0, 0, 0)), own))
    return found


class Turn(NamedTuple):
    """How long something took, and the CPU time of the node meanwhile."""

    took_s: float
    node_cpu_s: float


class Bench:
    def __init__(self, node: NodeChild, session: aiohttp.ClientSession) -> None:
        self._node = node
        self._session = session

    async def turn(self, work: Awaitable[None]) -> Turn:
        before, began_s = usage_of(self._node.pid), time.perf_counter()
        await work
        return Turn(time.perf_counter() - began_s, (usage_of(self._node.pid) - before).cpu_s)

    async def submit_during(self, work: Awaitable[object]) -> list[float]:
        """Submit batches at a steady pace until `work` is done. Return each batch's latency."""
        doing, took_s = asyncio.ensure_future(work), list[float]()
        while not doing.done():
            began_s = time.perf_counter()
            await post_batch(self._session, self._node.url, BODY)
            took_s.append(time.perf_counter() - began_s)
            await asyncio.wait((doing,), timeout=max(EVERY_S - took_s[-1], 0))
        await doing
        return took_s

    async def report(self, by: str) -> None:
        """Request a report over HTTP, because starting the CLI takes longer than the response."""
        asked = {"by": by, "span": "week", "limit": "1000"}
        async with self._session.get(f"{self._node.url}/v1/stats/report", params=asked) as answer:
            answer.raise_for_status()
            await answer.read()

    async def quorate(self, *words: str) -> list[dict[str, Any]]:
        """Run the CLI and return its JSON output."""
        argv = [sys.executable, "-m", "quorate", *words, "--json", "--nodes", self._node.url]
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(*argv, stdout=pipe, cwd=ROOT)
        told, _ = await child.communicate()
        if child.returncode:
            raise RuntimeError(f"quorate {' '.join(words)} ended with {child.returncode}")
        return [json.loads(line) for line in told.splitlines()]


class Billed(NamedTuple):
    are_right: bool
    report_s: float


async def measure(folder: Path, jobs: int) -> Billed:
    path = folder / "n1" / "history.sqlite"
    jobs = write(path, jobs)
    sum_up(path)
    bills = bills_of(path)
    failed = sum(bill.jobs for (_, _, status), bill in bills.items() if status == "failed")
    size_mb = path.stat().st_size >> 20
    print(
        f"{jobs:,} attempts, {failed * DAYS / jobs:.1%} of them failed, {size_mb:,} MB", flush=True
    )
    async with (
        LocalCluster(folder, 1, QUIET) as cluster,
        aiohttp.ClientSession(headers=shown_key()) as session,
    ):
        bench = Bench(cluster.nodes[0], session)
        for tenant in TENANTS:
            await bench.quorate("access", "quotas", tenant, "--jobs", "100000")
        return await _turns(bench, bills)


async def _turns(bench: Bench, bills: Bills) -> Billed:
    reports, sums, are_right = list[Turn](), set[tuple[int, ...]](), True
    for by in WAYS:
        rows: list[dict[str, Any]] = []

        async def ask(by: str = by, rows: list[dict[str, Any]] = rows) -> None:
            rows += await bench.quorate("report", "--cost", "--by", by, *ASKED)

        reports.append(await bench.turn(ask()))
        told = {
            row["name"]: (row["priced"], row["cost_micros"], row["waste_micros"]) for row in rows
        }
        are_right &= told == expected(bills, by)
        _, cost, waste = whole = tuple(map(sum, zip(*told.values(), strict=True)))
        sums.add(whole)
        print(f"by {by}: {cost / 1e6:,.6f}, of which wasted {waste / 1e6:,.6f}")
    are_right &= len(sums) == 1
    took_s, cpu_s = (max(each[place] for each in reports) for place in (0, 1))
    print(f"the sums are {'right' if are_right else 'WRONG'}")
    print(f"the command took {took_s:.2f} s, and the node {cpu_s * 1000:.0f} ms of CPU time")
    await _beside(bench)
    return Billed(are_right, took_s)


async def _beside(bench: Bench) -> None:
    """Compare submissions during a report with submissions in an equally long pause."""
    alone, beside, spent_s = list[float](), list[float](), [0.0, 0.0]
    for by in WAYS * TURNS:
        began_s = time.perf_counter()
        beside += await bench.submit_during(bench.report(by))
        middle_s = time.perf_counter()
        alone += await bench.submit_during(asyncio.sleep(middle_s - began_s))
        spent_s = [spent_s[0] + time.perf_counter() - middle_s, spent_s[1] + middle_s - began_s]
    print(f"| batches of {BATCH} | jobs/s | median | longest |\n|---|---|---|---|")
    for what, took_s, all_s in zip(
        ("alone", "beside a report"), (alone, beside), spent_s, strict=True
    ):
        times = f"{statistics.median(took_s) * 1000:.1f} ms | {max(took_s) * 1000:.1f} ms"
        print(f"| {what} | {len(took_s) * BATCH / all_s:,.0f} | {times} |")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.bill", description=__doc__)
    parser.add_argument("--jobs", type=int, default=10_000_000)
    options = parser.parse_args()
    conditions, before = machine.description(), machine.weather()
    with tempfile.TemporaryDirectory(prefix="quorate-bill-") as folder:
        found = asyncio.run(measure(Path(folder), options.jobs))
    print(f"{conditions}\n{machine.between(before, machine.weather())}")
    return 0 if found.are_right and found.report_s < REPORT_S_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
