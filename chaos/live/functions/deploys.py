"""Deploys a release that renames, adds and removes steps while durable functions are waiting.

    python -m chaos.live.functions.deploys --orders 1000

Each step of either release must run once, and each function must return the result that the second
release defines. Otherwise the exit code is 1.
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

from chaos.live.processes import LocalCluster
from quorate.utils.child_processes import stop_children

APP = "chaos.live.programs.function_tasks:app"
TAKEN = ("reserve", "notify", "pack", "ship")
SENDERS = 16


def differences(book: Path, results: dict[int, Any]) -> list[str]:
    """Describes each step that did not run exactly once, and each wrong result."""
    taken = Counter(book.read_text().splitlines())
    found = [
        f"order {number}: {step} ran {taken[f'{step} {number}']} times"
        for number in results
        for step in TAKEN
        if taken[f"{step} {number}"] != 1
    ]
    return found + [
        f"order {number} ended with {result}"
        for number, result in results.items()
        if result != [f"reserve {number}", "paid", f"pack {number}", f"ship {number}"]
    ]


async def play(orders: int, seed: int, folder: Path) -> int:
    rng, book = random.Random(seed), folder / "book.txt"
    async with LocalCluster(folder) as cluster:

        async def workers(release: int) -> None:
            env = {"FUNCTIONS_BOOK": str(book), "FUNCTIONS_RELEASE": str(release)}
            env["QUORATE_RELEASE"] = f"v{release}"
            for number in range(2):
                await cluster.worker(f"r{release}w{number}", APP, slots=50, env=env)

        async def waiting() -> bool:
            return book.exists() and book.read_text().count("notify") == orders

        await workers(1)
        jobs = [{"name": "order", "payload": number} for number in range(orders)]
        ids = (await cluster.request("POST", "/v1/jobs/batch", json=jobs))[1]["ids"]
        await cluster.until(waiting, "all orders to wait", 300)
        old, began_s = list(cluster.workers), time.monotonic()
        await workers(2)
        await stop_children(old)
        paid = iter(rng.sample(range(orders), orders))

        async def send() -> None:
            for number in paid:
                status, answer = await cluster.request("POST", f"/v1/events/paid:{number}", json={})
                assert status == 200, answer

        async with asyncio.TaskGroup() as senders:
            for _ in range(SENDERS):
                senders.create_task(send())
        counts = await cluster.finished(600)
        views = [await cluster.get(f"/v1/jobs/{job_id}") for job_id in ids]
    found = differences(book, {n: view["output"] for n, view in enumerate(views)})
    print(
        f"{orders} functions went on with another release after "
        f"{time.monotonic() - began_s:.0f} s; {counts}"
    )
    print(*found[:20], f"{len(found)} differences" if found else "CLEAN", sep="\n")
    return 1 if found else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.functions.deploys", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--orders", type=int, default=1_000)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-deploys-") as folder:
        return asyncio.run(play(args.orders, args.seed, Path(folder)))


if __name__ == "__main__":
    sys.exit(main())
