"""Runs agents that make billed LLM calls while their workers and the leader are killed.

    python -m chaos.live.functions.agents --calls 200 --worker-kills 50 --leader-kills 10

Each agent must produce the same answer as without faults. A call may be billed twice only if its
worker died during the call. Otherwise the exit code is 1.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from signal import SIGKILL

from chaos.live.processes import Child, LocalCluster
from chaos.live.programs.function_tasks import answer_of

APP = "chaos.live.programs.function_tasks:app"
WORKERS = 2


def differences(book: Path, killed: set[str]) -> tuple[int, list[str]]:
    """Returns the number of calls that were billed twice because of a kill, and the violations."""
    last: dict[str, tuple[int, str]] = defaultdict(lambda: (-1, ""))
    twice, found = 0, list[str]()
    for _, agent, text, process in map(str.split, book.read_text().splitlines()):
        number, (before, by) = int(text), last[agent]
        if number == before and by in killed:
            twice += 1  # the worker died before it could save the call's result
        elif number != before + 1:
            found.append(f"{agent}: call {number} was billed after call {before}, of process {by}")
        last[agent] = number, process
    return twice, found


class Killer:
    """Kills the leader, or the worker that made the latest call, so that it dies during a call."""

    def __init__(self, cluster: LocalCluster, book: Path, rng: random.Random) -> None:
        self._cluster, self._book, self._rng = cluster, book, rng
        self.killed: set[str] = set()

    async def worker(self) -> None:
        """Kills a worker once a call is saved. An attempt without progress would use up a retry."""
        calls = len(self._lines()) + 1
        await self._cluster.until(lambda: self._has_grown(calls), "agents to make progress", 300)
        if await self.are_done():
            return
        await asyncio.sleep(self._rng.random() / 10)
        process = self._lines()[-1].split()[3]
        victim = next(w for w in self._cluster.workers if str(w.pid) == process)
        self.killed.add(process)
        await _restart(victim)

    async def leader(self) -> None:
        await _restart(await self._cluster.leader())
        await self._cluster.ready()

    def _lines(self) -> list[str]:
        return self._book.read_text().splitlines() if self._book.exists() else []

    async def _has_grown(self, calls: int) -> bool:
        return len(self._lines()) > calls or await self.are_done()

    async def are_done(self) -> bool:
        counts = await self._cluster.jobs()
        return counts["running"] + counts["pending"] == 0


async def _restart(victim: Child) -> None:
    victim.signal(SIGKILL)
    await victim.wait()
    await victim.start()


async def play(
    agents: int, calls: int, call_s: float, worker_kills: int, leader_kills: int, seed: int,
    folder: Path,
) -> int:  # fmt: skip
    rng, book = random.Random(seed), folder / "book.txt"
    async with LocalCluster(folder) as cluster:
        env = {"FUNCTIONS_BOOK": str(book), "FUNCTIONS_CALL_S": str(call_s)}
        for number in range(WORKERS):
            await cluster.worker(f"w{number}", APP, env=env)
        names, ids = [f"a{number}" for number in range(agents)], []
        for name in names:
            payload = {"agent": name, "calls": calls}
            body = {"name": "research", "payload": payload, "max_retries": 5}
            ids.append((await cluster.request("POST", "/v1/jobs", json=body))[1]["job_id"])
        killer, began_s = Killer(cluster, book, rng), time.monotonic()
        faults = [killer.worker] * worker_kills + [killer.leader] * leader_kills
        rng.shuffle(faults)
        done = 0
        for fault in faults:
            await fault()
            if await killer.are_done():
                break
            done += 1
        counts = await cluster.finished(600)
        views = [await cluster.get(f"/v1/jobs/{job_id}") for job_id in ids]
    twice, found = differences(book, killer.killed)
    for name, view in zip(names, views, strict=True):
        answer = ""
        for number in range(calls):
            answer = answer_of(name, number, answer)
        if view["output"] != answer:
            found.append(f"{name} ended as {view['status']}: {view['output']} {view['error']}")
    print(
        f"{agents} agents with {calls} calls each in {time.monotonic() - began_s:.0f} s; {done} of "
        f"{len(faults)} kills; {twice} calls billed twice, as their worker died in them; {counts}"
    )
    print(*found[:20], f"{len(found)} differences" if found else "CLEAN", sep="\n")
    return 1 if found or done < len(faults) else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.functions.agents", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--agents", type=int, default=1)
    parser.add_argument("--calls", type=int, default=200)
    parser.add_argument("--call-seconds", type=float, default=3.0, help="duration of an LLM call")
    parser.add_argument("--worker-kills", type=int, default=50)
    parser.add_argument("--leader-kills", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-agents-") as folder:
        size = args.agents, args.calls, args.call_seconds, args.worker_kills, args.leader_kills
        return asyncio.run(play(*size, args.seed, Path(folder)))


if __name__ == "__main__":
    sys.exit(main())
