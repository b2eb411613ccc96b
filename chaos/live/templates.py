"""Simulates a month of deploys against real nodes. It measures how many template versions result,
and what a worker start without changes costs the cluster.

    python -m chaos.live.templates                                 # a fifth of the workers
    python -m chaos.live.templates --workers 50 --starts 300

Every start declares all templates again, with the templates and their keys in a different order.
The exit code is 1 unless each real change causes one activation, and nothing else creates a
version.
"""

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from chaos.live.processes import LocalCluster
from quorate import Client, Scheduler

TEMPLATES, CHANGES = 200, 40


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time that the process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def release(priorities: list[int], chance: random.Random) -> Scheduler:
    """Builds the application for one start, with its declarations in random order."""
    app = Scheduler(name="shop")
    numbers = chance.sample(range(len(priorities)), len(priorities))
    for number in numbers:

        def work(day: str, pages: int = 3, *, folder: str = f"/data/{number}") -> None: ...

        options: list[tuple[str, Any]] = [
            ("queue", "reports"), ("priority", priorities[number]), ("keys", {"b": "1", "a": "2"}),
            ("tags", frozenset({"night", "paper", f"team-{number % 7}"})), ("max_retries", 2),
        ]  # fmt: skip
        chance.shuffle(options)
        app.template(**dict(options))(app.task(f"report-{number}")(work))
    return app


async def deploys(cluster: LocalCluster, client: Client, workers: int, starts: int) -> bool:
    """Starts all workers repeatedly, with an occasional change. Returns whether the check held."""
    chance = random.Random(1)
    priorities = [5] * TEMPLATES
    changed_at = {*chance.sample(range(1, starts), min(CHANGES, starts // 4))}
    seconds, cpu_s, quiet = list[float](), 0.0, 0
    for start in range(starts):
        if start in changed_at:
            number = chance.randrange(TEMPLATES)
            priorities[number] = priorities[number] % 9 + 1
        app = release(priorities, chance)
        for template in app.templates.values():
            _ = template.digest  # computed beforehand, because it is the worker's cost
        leader = await cluster.leader()
        before = cpu_seconds(leader.pid)

        async def begin(app: Scheduler = app) -> float:
            began = time.perf_counter()
            await app.sync_schedules(client)
            return time.perf_counter() - began

        alone = await begin()
        await asyncio.gather(*(begin() for _ in range(workers - 1)))
        if start and start not in changed_at:
            seconds.append(alone)
            cpu_s += cpu_seconds(leader.pid) - before
            quiet += workers
        await app.close()
    histories = [await client.templates.history(f"report-{n}") for n in range(TEMPLATES)]
    made = sum(len(each.versions) - 1 for each in histories)
    used = sum(len(each.activations) - 1 for each in histories)
    print(
        f"{workers} workers brought {TEMPLATES} templates at {starts} starts: {len(changed_at)} "
        f"changes made {made} versions and {used} activations. A start without a change takes "
        f"{median(seconds) * 1e3:.1f} ms, and {cpu_s / quiet * 1e3:.2f} ms of the leader's CPU"
    )
    return used == len(changed_at) >= made


async def main(workers: int, starts: int) -> bool:
    with tempfile.TemporaryDirectory(prefix="quorate-templates-") as folder:
        async with (
            LocalCluster(Path(folder)) as cluster,
            Client(cluster.urls, retry_seconds=60) as client,
        ):
            return await deploys(cluster, client, workers, starts)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--workers", type=int, default=10)
    parser.add_argument("--starts", type=int, default=300)
    args = parser.parse_args()
    sys.exit(0 if asyncio.run(main(args.workers, args.starts)) else 1)
