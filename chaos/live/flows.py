"""Runs workflows and other multi-step work while leaders and workers are killed.

    python -m chaos.live.flows                      # all of them, at a tenth of their size
    python -m chaos.live.flows --only licences --scale 1

The exit code is 1 if a scenario violates its guarantee.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from chaos.live.processes import Child, LocalCluster
from chaos.live.programs.flow_tasks import (
    BAD_OF_ORDERS,
    BAD_OF_PICTURES,
    FOLDER_VARIABLE,
    PAGES,
    friday,
    index,
    order,
    refresh,
    simulate_flight,
    thumbnails,
)
from chaos.live.programs.flow_tasks import load as load_rows
from quorate import Client, Handle
from quorate.clients.resources.workflows import Run, WorkflowView

APP = "chaos.live.programs.flow_tasks:app"
PATIENCE = 1_200.0
LICENCES = 5
ORDER_EVERY_S = 0.6


class Stage:
    """A cluster with two workers, and the notes that their tasks write."""

    def __init__(self, cluster: LocalCluster, client: Client, folder: Path, scale: float) -> None:
        self.cluster = cluster
        self.client = client
        self.scale = scale
        self._folder = folder
        self._workers = 0
        self.killed = Counter[str]()

    def size(self, full: int) -> int:
        return max(round(full * self.scale), 10)

    def notes(self) -> Iterator[list[str]]:
        """Yields the words of each note. The first word is the writer's process id."""
        for line in (self._folder / "notes").read_text().splitlines():
            yield line.split()

    def count(self, word: str) -> Counter[str]:
        """Counts the notes of this kind by their remaining text."""
        return Counter(" ".join(words[2:]) for words in self.notes() if words[1] == word)

    def mend(self) -> None:
        (self._folder / "mended").touch()

    async def worker(self) -> Child:
        self._workers += 1
        return await self.cluster.worker(f"w{self._workers}", APP, slots=50)

    async def replace(self, worker: Child) -> Child:
        """Kills the worker with SIGKILL and starts another one."""
        await worker.kill()
        self.killed["workers"] += 1
        with (self._folder / "notes").open("a") as file:
            file.write(f"{worker.pid} died\n")
        return await self.worker()

    async def kill_leader(self) -> None:
        await (await self.cluster.leader()).kill()
        self.killed["leaders"] += 1
        await self.cluster.leader()
        await self.cluster.start_nodes()

    async def completed(self, run: Run, step: str, least: int) -> WorkflowView:
        """Waits until at least `least` items of the step have completed."""
        while True:
            view = await run.view()
            counts = view.step(step).counts
            if counts is not None and counts.completed >= least:
                return view
            await asyncio.sleep(0.05)


async def written(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  (nobody signals what workers write down)
        await asyncio.sleep(0.02)


async def join(stage: Stage) -> tuple[bool, str]:
    """100,000 thumbnails: the join runs once and reports the right counts."""
    count = stage.size(100_000)
    bad = sum(number % BAD_OF_PICTURES == 7 for number in range(count))
    worker, _ = await asyncio.gather(stage.worker(), stage.worker())
    run = await thumbnails.submit(count, client=stage.client)
    await stage.completed(run, "shrink", count // 10)
    await stage.kill_leader()
    await stage.completed(run, "shrink", count // 4)
    await stage.replace(worker)
    await stage.completed(run, "shrink", count // 2)
    await stage.kill_leader()
    output = (await run.wait(PATIENCE)).step("report").output
    jobs = await stage.client.jobs.list(name="thumbnails.report")
    told = f"{count} items, {len(jobs.items)} join reported {output}"
    return output == [count - bad, bad] and len(jobs.items) == 1, told


async def orders(stage: Stage) -> tuple[bool, str]:
    """1,000 orders in ten minutes, with a worker or the leader killed every few seconds: exactly
    the failed orders are compensated, last step first."""
    count, chance = stage.size(1_000), random.Random(1)
    workers = [await stage.worker(), await stage.worker()]
    taking = asyncio.create_task(_take_orders(stage.client, count))
    while not taking.done():
        await asyncio.wait([taking], timeout=chance.uniform(1, 9))
        if chance.random() < 0.4:
            await stage.kill_leader()
        else:
            at = chance.randrange(len(workers))
            workers[at] = await stage.replace(workers[at])
    views = [await run.wait(PATIENCE) for run in await taking]
    failed = {number for number, view in enumerate(views) if view.status == "failed"}
    wrong = 0
    for view in views:
        undone = [step.undo.status if step.undo else None for step in view.steps]
        wanted = ["completed", "completed", None] if view.status == "failed" else [None] * 3
        wrong += undone != wanted
    undos = list(dict.fromkeys(tuple(words[1:]) for words in stage.notes() if words[2:]))
    refunded, freed = ([n for what, n in undos if what == word] for word in ("refund", "free"))
    wrong += {*map(str, failed)} != {*refunded} or {*refunded} != {*freed}
    wrong += sum(
        undos.index(("free", n)) < undos.index(("refund", n)) for n in {*freed} & {*refunded}
    )
    jobs = [await _jobs(stage.client, name) for name in ("order.refund", "order.free")]
    holds = not wrong and jobs == [len(failed)] * 2 and len(failed) >= count // BAD_OF_ORDERS
    told = f"{count} orders, {len(failed)} failed, "
    return holds, told + f"{jobs[0]} refunds and {jobs[1]} releases, {wrong} undone wrongly"


async def _take_orders(client: Client, count: int) -> list[Run]:
    runs = []
    for number in range(count):
        runs.append(await order.submit(number, client=client))
        await asyncio.sleep(ORDER_EVERY_S)
    return runs


async def _jobs(client: Client, name: str) -> int:
    return len([job async for job in client.jobs.iterate(name=name, limit=500)])


async def licences(stage: Stage) -> tuple[bool, str]:
    """200 jobs share five licences, with a worker or the leader killed after every ten starts:
    there are never more than five holders."""
    count = stage.size(200)
    await stage.client.locks.resize("licence", LICENCES)
    worker, _ = await asyncio.gather(stage.worker(), stage.worker())
    task = simulate_flight.with_options(locks=["licence"])
    jobs = [await stage.client.submit_request(task.job(number)) for number in range(count)]
    for begun in range(5, count, 10):
        await written(lambda begun=begun: stage.count("take").total() >= begun)
        if begun % 40 == 15:
            await stage.kill_leader()
        else:
            worker = await stage.replace(worker)
    await asyncio.gather(*(job.result(PATIENCE) for job in jobs))
    most, holders = 0, dict[str, str]()
    for pid, event, *rest in stage.notes():
        if event == "take":
            holders[rest[0]] = pid
        elif event == "give":
            holders.pop(rest[0], None)
        else:
            holders = {job: owner for job, owner in holders.items() if owner != pid}
        most = max(most, len(holders))
    left = (await stage.client.locks.get("licence")).free
    told = f"{count} jobs, at most {most} at a time, {left} free at the end"
    return most <= LICENCES == left, told


async def rows(stage: Stage) -> tuple[bool, str]:
    """10,000,000 rows in batches of 10,000, with 12 kills: each repeats at most one batch."""
    batches, cuts = stage.size(1_000), max(round(12 * stage.scale), 2)
    worker = await stage.worker()
    job = await stage.client.submit_request(load_rows.job(batches))
    for cut in range(1, cuts + 1):
        await written(lambda cut=cut: stage.count("read").total() >= cut * batches // (cuts + 1))
        worker = await stage.replace(worker)
        if cut == cuts // 2:
            await stage.kill_leader()
    await job.result(PATIENCE)
    again = stage.count("read").total() - batches
    told = f"{batches} batches, {again} of them read again"
    return len(stage.count("read")) == batches and again <= cuts, told


async def bug(stage: Stage) -> tuple[bool, str]:
    """37 of 5,000 items fail: a retry runs only those items and the steps after them."""
    count = stage.size(5_000)
    await asyncio.gather(stage.worker(), stage.worker())
    run = await friday.submit(count, client=stage.client)
    counts = (await run.wait(PATIENCE)).step("convert").counts
    assert counts is not None
    before = stage.count("convert").total()
    stage.mend()
    began = time.monotonic()
    await run.retry()
    await written(lambda: stage.count("convert").total() > before)
    first_s = time.monotonic() - began
    await stage.kill_leader()
    view = await run.wait(PATIENCE)
    ran = stage.count("convert").total() - before
    told = f"{counts.failed} of {count} failed; the retry ran {ran} and the join, "
    holds = view.status == "completed" and ran == counts.failed
    return holds and stage.count("publish").total() == 1, told + f"the first after {first_s:.2f} s"


async def together(stage: Stage) -> tuple[bool, str]:
    """5,000 batched jobs and 5,000 jobs that are debounced by page, with leaders killed during
    calls: no job is lost or runs twice."""
    count, parts = stage.size(5_000), 4
    await asyncio.gather(stage.worker(), stage.worker())
    jobs: dict[str, list[Handle[Any]]] = {"index": [], "refresh": []}
    for part in range(parts):
        numbers = range(part * count // parts, (part + 1) * count // parts)
        calls = stage.count("begin").total()
        for name, task in (("index", index), ("refresh", refresh)):
            jobs[name] += await stage.client.submit_many([task.job(n) for n in numbers])
        await written(lambda calls=calls: stage.count("begin").total() > calls)
        await stage.kill_leader()
    told = {
        name: await asyncio.gather(*(job.result(PATIENCE) for job in of_task))
        for name, of_task in jobs.items()
    }
    indexed, refreshed = stage.count("index"), stage.count("refresh")
    twice = sum(times > 1 for times in [*indexed.values(), *refreshed.values()])
    lost = sum(number != result for number, result in enumerate(told["index"]))
    lost += count - len(indexed)
    for number, newest in enumerate(told["refresh"]):  # this job or a newer one must have run
        lost += newest < number or newest % PAGES != number % PAGES or not refreshed[str(newest)]
    text = f"{2 * count} jobs in {stage.count('begin').total()} calls, {lost} lost, {twice} doubled"
    return not lost and not twice, text


SCENARIOS: dict[str, Callable[[Stage], Awaitable[tuple[bool, str]]]] = {
    "thumbnails": join, "orders": orders, "licences": licences, "rows": rows, "friday": bug,
    "batches": together,
}  # fmt: skip


async def play(name: str, scale: float) -> bool:
    with tempfile.TemporaryDirectory(prefix="quorate-flows-") as text:
        folder, began = Path(text), time.monotonic()
        (folder / "notes").touch()
        env = {FOLDER_VARIABLE: text}
        async with (
            LocalCluster(folder / "cluster", env=env) as cluster,
            Client(cluster.urls, retry_seconds=60) as client,
        ):
            stage = Stage(cluster, client, folder, scale)
            holds, told = await SCENARIOS[name](stage)
        seconds = time.monotonic() - began
        lost = ", ".join(f"{count} {what} killed" for what, count in stage.killed.items())
        print(
            f"{'CLEAN ' if holds else 'FAILED'} {name}: {lost}: {told} ({seconds:.0f} s)",
            flush=True,
        )
        return holds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=_Raw)
    parser.add_argument(
        "--only", choices=SCENARIOS, action="append", help="run only these scenarios"
    )
    parser.add_argument("--scale", type=float, default=0.1, help="fraction of the full size (0.1)")
    args = parser.parse_args()
    names = args.only or list(SCENARIOS)
    kept = [asyncio.run(play(name, args.scale)) for name in names]
    return 0 if all(kept) else 1


_Raw = argparse.RawDescriptionHelpFormatter

if __name__ == "__main__":
    sys.exit(main())
