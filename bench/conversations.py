"""Sleeping conversations: the memory that nodes need for the step results of durable functions.

    python -m bench.conversations --count 20000 --nodes 3

Each conversation belongs to an encrypted tenant. It saves 100 KB of random digits, and waits for an
event. When all sleep, every node is killed and started again. Then all conversations wake, check
what they had saved, and finish. The exit code is 1 if one does not, or if the replicas differ.

The data goes to the temporary folder. Each node needs up to six times the size of all results.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import re
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.harness import QUIET, replicas_equal, rss_mb
from chaos.live.processes import LocalCluster
from quorate import Context, Scheduler

CONVERSATION_BYTES = 100_000
TENANT, QUEUE, EVENT = "agents", "agents.talk", "wake"
FLAGS = (*QUIET, "--feature-level-delay-seconds", "0", "--past-mb", "0")
SUBMITTED_AT_ONCE = 1_000
PHASE_SECONDS_MAX = 7_200

app = Scheduler("http://127.0.0.1:1", name="bench")


def answer(number: int, turn: int, turns: int) -> str:
    return random.Random(number * turns + turn).randbytes(CONVERSATION_BYTES // turns // 2).hex()


@app.task(max_retries=0)
async def converse(number: int, turns: int, ctx: Context) -> None:
    async def ask(turn: int) -> str:
        return answer(number, turn, turns)

    answers = [await ctx.run(("turn", turn), ask, turn) for turn in range(turns)]
    await ctx.event("reply", EVENT, timeout="1d")
    if answers != [answer(number, turn, turns) for turn in range(turns)]:
        raise ValueError(f"conversation {number} got other results than it had saved")
    await ctx.run("goodbye", ask, 0)


def peak_mb(cluster: LocalCluster) -> list[int]:
    """The most resident memory that each node has had since its start."""
    texts = [Path(f"/proc/{node.pid}/status").read_text() for node in cluster.nodes]
    return [int(re.findall(r"VmHWM:\s*(\d+)", text)[0]) >> 10 for text in texts]


async def submit(cluster: LocalCluster, count: int, turns: int) -> None:
    for first in range(0, count, SUBMITTED_AT_ONCE):
        # A function with a key leaves its worker as soon as it waits, not after a minute.
        jobs = [
            {
                "name": "converse", "queue": QUEUE, "keys": {"customer": str(number)},
                "payload": {"number": number, "turns": turns},
            }
            for number in range(first, min(first + SUBMITTED_AT_ONCE, count))
        ]  # fmt: skip
        status, told = await cluster.request("POST", "/v1/jobs/batch", json=jobs)
        if status != 201:
            raise RuntimeError(f"a submission was refused: {status} {told}")


def patient(check: Callable[[], Awaitable[bool]]) -> Callable[[], Awaitable[bool]]:
    """Make a check tolerate a failed request, so that one timeout does not end a long run."""

    async def tolerant() -> bool:
        try:
            return await check()
        except RuntimeError as error:
            print(f"{error}; asking again", file=sys.stderr)
            return False

    return tolerant


async def run(folder: Path, count: int, nodes: int, turns: int) -> bool:
    env = {"QUORATE_ENCRYPTION_KEY": f"{TENANT}={random.randbytes(32).hex()}"}
    began_s = time.monotonic()

    def report(phase: str) -> None:
        seconds = time.monotonic() - began_s
        print(f"{seconds:6.0f} s  {phase}: {rss_mb(cluster)} MiB, at most {peak_mb(cluster)} MiB")

    async def is_encrypted() -> bool:
        return (await cluster.request("PUT", f"/v1/tenants/{TENANT}/encryption", json={}))[0] == 200

    async def all_sleep() -> bool:
        await asyncio.sleep(2)
        saved = re.findall(r"\nquorate_step_results_bytes (\S+)", await cluster.get("/metrics"))
        is_saved = float(saved[0]) >= count * CONVERSATION_BYTES * 4 / 3  # Envelopes are base64.
        return is_saved and not (await cluster.jobs())["running"]

    async def all_ended() -> bool:
        await asyncio.sleep(2)
        counts = await cluster.jobs()
        return sum(counts.get(end, 0) for end in ("completed", "failed", "cancelled")) >= count

    async with LocalCluster(folder, nodes, FLAGS, env) as cluster:
        await cluster.until(is_encrypted, "the tenant's key")
        report("empty")
        await submit(cluster, count, turns)
        await cluster.worker("w1", "bench.conversations:app", 50, ("--queues", QUEUE))
        await cluster.until(patient(all_sleep), "all conversations to sleep", PHASE_SECONDS_MAX)
        report("asleep")
        await cluster.kill_all_nodes()
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        await cluster.ready(PHASE_SECONDS_MAX)
        report("killed and restarted")
        await cluster.request("POST", f"/v1/events/{TENANT}.{EVENT}", json={})
        await cluster.until(patient(all_ended), "all conversations to end", PHASE_SECONDS_MAX)
        counts = await cluster.finished(PHASE_SECONDS_MAX)
        report("finished")
        are_equal = await replicas_equal(cluster)
    print(f"{counts['completed']:,} of {count:,} completed; equal replicas: {are_equal}")
    return are_equal and counts["completed"] == count


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.conversations", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--count", type=int, default=20_000)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--turns", type=int, default=10, help="steps that share the 100 KB")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-conversations-") as folder:
        return 0 if asyncio.run(run(Path(folder), given.count, given.nodes, given.turns)) else 1


if __name__ == "__main__":
    sys.exit(main())
