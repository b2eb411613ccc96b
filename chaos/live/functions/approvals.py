"""Runs durable functions that wait a week for approval, during three rolling restarts.

    python -m chaos.live.functions.approvals --questions 10000

The week passes by shifting the nodes' clocks. Each question must either accept exactly one answer,
even if several arrive at once, or expire. Otherwise the exit code is 1.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from chaos.live.faults.clock import shift
from chaos.live.processes import ROOT, LocalCluster

APP = "chaos.live.programs.function_tasks:app"
NODE = ROOT / "chaos" / "live" / "programs" / "faulty_node.py"
FLAGS = ("--clock-jump-wait-seconds", "2", "--queue-jobs-max", "100000")
DAY_MS = 86_400_000
UPGRADES, DAYS_BETWEEN = 3, 2
ANSWERED_PART = 4  # a quarter of all questions is answered after each upgrade
PEOPLE = 16
AT_ONCE = 0.1  # the share of questions that two people answer at the same time


class People:
    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.accepted: Counter[str] = Counter()
        self.expected: dict[str, str] = {}  # by job

    async def answer(self, questions: list[dict[str, Any]]) -> None:
        left = iter(questions)

        async def work() -> None:
            for question in left:
                value = self._rng.random() < 0.5
                twice = self._rng.random() < AT_ONCE
                says = [value, not value] if twice else [value]
                await asyncio.gather(*(self._say(question, said) for said in says))

        async with asyncio.TaskGroup() as people:
            for _ in range(PEOPLE):
                people.create_task(work())

    async def _say(self, question: dict[str, Any], value: bool) -> None:
        path = f"/v1/questions/{question['id']}/answer"
        status, told = await self._cluster.request("POST", path, json={"value": value})
        if status == 200:
            self.accepted[question["id"]] += 1
            self.expected[question["job_id"]] = "approved" if value else "refused"
        else:
            assert status == 409, told


async def open_questions(cluster: LocalCluster) -> list[dict[str, Any]]:
    found, cursor = list[dict[str, Any]](), ""
    while True:
        page = await cluster.get(f"/v1/questions?limit=500{cursor}")
        found += page["items"]
        if page["next_cursor"] is None:
            return found
        cursor = f"&cursor={page['next_cursor']}"


async def upgrade(cluster: LocalCluster) -> None:
    """Restarts one node after the other, as in a rolling upgrade."""
    for node in cluster.nodes:
        await node.stop()
        await node.start()
        await cluster.ready()


async def pass_days(cluster: LocalCluster, days: float) -> None:
    """Shifts all clocks at once, because nodes distrust a clock that differs from the others."""
    await cluster.kill_all_nodes()
    for node in cluster.nodes:
        shift(node, round(days * DAY_MS))
    await cluster.start_nodes()


async def play(count: int, seed: int, folder: Path) -> int:
    rng, began_s = random.Random(seed), time.monotonic()
    async with LocalCluster(folder, flags=FLAGS, program=NODE) as cluster:
        for number in range(2):
            await cluster.worker(f"w{number}", APP, slots=100)
        ids = list[str]()
        for first in range(0, count, 1_000):
            jobs = [
                {"name": "approve", "payload": n} for n in range(first, min(first + 1_000, count))
            ]
            ids += (await cluster.request("POST", "/v1/jobs/batch", json=jobs))[1]["ids"]
        people = People(cluster, rng)

        async def all_asked() -> bool:
            await asyncio.sleep(1)
            return len(await open_questions(cluster)) == count

        await cluster.until(all_asked, "all questions", 900)
        asked_s = time.monotonic() - began_s
        for number in range(1, UPGRADES + 1):
            await upgrade(cluster)
            await pass_days(cluster, number * DAYS_BETWEEN)
            questions = await open_questions(cluster)
            await people.answer(rng.sample(questions, min(count // ANSWERED_PART, len(questions))))
        await pass_days(cluster, 7.5)
        counts = await cluster.finished(1_200)
        views = {job_id: await cluster.get(f"/v1/jobs/{job_id}") for job_id in ids}
    found = [f"{i} was answered {times} times" for i, times in people.accepted.items() if times > 1]
    for job_id, view in views.items():
        if view["output"] != (expected := people.expected.get(job_id, "expired")):
            found.append(f"job {job_id}: {view['status']} {view['output']}, not {expected}")
    ends = Counter(str(view["output"]) for view in views.values())
    print(
        f"{count} questions asked within {asked_s:.0f} s, and over after "
        f"{time.monotonic() - began_s:.0f} s: {dict(ends)}; jobs: {counts}"
    )
    print(*found[:20], f"{len(found)} differences" if found else "CLEAN", sep="\n")
    return 1 if found else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.functions.approvals", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--questions", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-approvals-") as folder:
        return asyncio.run(play(args.questions, args.seed, Path(folder)))


if __name__ == "__main__":
    sys.exit(main())
