"""Simulates a shop that receives duplicated, delayed and reordered payment webhooks, while the
leader is killed repeatedly.

    python -m chaos.live.shop --payments 100000 --kill-every 60

Each payment must be processed once, and a customer's payments one at a time, in the order in which
the cluster accepted them. Each page must be indexed in its last version. Otherwise the exit code is
1.
"""

import argparse
import asyncio
import hmac
import json
import random
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from signal import SIGKILL
from typing import Any

import aiohttp

from chaos.live.processes import LocalCluster

SECRET = "what only the sender knows"
APP = "chaos.live.programs.shop_tasks:app"
CUSTOMERS, PAGES, VERSIONS_PART = 500, 100, 20  # one page edit per 20 payments
SENDERS, EDITORS = 32, 8
REPEATED = 0.2  # the share of accepted deliveries that are sent again
REORDERED = 1_000  # payments are shuffled within groups of this size
WORKERS, SLOTS = 2, 50


class Shop:
    def __init__(self, cluster: LocalCluster, payments: int, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._left = self._disordered(payments)
        self.taken = self.repeated = self.refused = 0
        self.versions: dict[str, int] = {}

    def _disordered(self, payments: int) -> Iterator[int]:
        for start in range(0, payments, REORDERED):
            some = [*range(start, min(start + REORDERED, payments))]
            yield from self._rng.sample(some, len(some))

    async def _until_taken(self, web: aiohttp.ClientSession, path: str, body: Any) -> None:
        """Retries a delivery until it is accepted, with a new signature and a random node."""
        raw = json.dumps(body).encode()
        key = f"{path} {body.get('payload', {}).get('version')}"
        while True:
            signed = f"{time.time():.0f}.".encode() + raw
            digest = hmac.new(SECRET.encode(), signed, "sha256").hexdigest()
            headers = {
                "Stripe-Signature": f"t={signed.partition(b'.')[0].decode()},v1={digest}",
                "Content-Type": "application/json",
                "Idempotency-Key": key,
            }
            url = f"{self._rng.choice(self._cluster.nodes).url}/v1/{path}"
            with suppress(aiohttp.ClientError, TimeoutError):
                async with web.post(url, data=raw, headers=headers) as answer:
                    if answer.status == 200:
                        return
            self.refused += 1
            await asyncio.sleep(self._rng.random() / 10)

    async def pay(self, web: aiohttp.ClientSession) -> None:
        for number in self._left:
            customer = f"c{number % CUSTOMERS}"
            payment = {"id": f"evt_{number}", "type": "paid", "customer": customer}
            await self._until_taken(web, "hooks/payments", payment)
            self.taken += 1
            while self._rng.random() < REPEATED:
                await self._until_taken(web, "hooks/payments", payment)
                self.repeated += 1

    async def edit(self, web: aiohttp.ClientSession, pages: range, versions: int) -> None:
        """Saves pages of one editor again and again."""
        for version in range(1, versions + 1):
            page = f"p{self._rng.choice(pages)}"
            await self._until_taken(
                web, f"events/page:{page}", {"payload": {"id": page, "version": version}}
            )
            self.versions[page] = version


async def kill_leaders(cluster: LocalCluster, every_s: float) -> None:
    while True:
        await asyncio.sleep(every_s)
        leader = await cluster.leader()
        leader.signal(SIGKILL)
        await leader.wait()
        await leader.start()


def differences(book: Path, payments: int, versions: dict[str, int]) -> list[str]:
    """Checks the tasks' log, and returns the violations."""
    runs: dict[str, list[tuple[str, str, int]]] = defaultdict(list)
    jobs: dict[str, set[str]] = defaultdict(set)
    indexed: dict[str, int] = {}
    for kind, subject, what, *job in map(str.split, book.read_text().splitlines()):
        if kind == "index":
            indexed[subject] = int(what)
        else:
            runs[subject].append((kind, what, int(job[0])))
            jobs[what].add(job[0])
    found = [
        f"{payment} was processed by jobs {ids}" for payment, ids in jobs.items() if len(ids) > 1
    ]
    found += [f"evt_{n} was not processed" for n in range(payments) if f"evt_{n}" not in jobs]
    for customer, notes in runs.items():
        for (kind, _, before), (following, _, after) in pairwise(notes):
            is_side_by_side = kind == "begin" and (following, after) != ("end", before)
            if after < before or is_side_by_side:
                found.append(f"{customer}: job {after} overlapped job {before} or ran out of order")
    found += [
        f"page {page} is indexed in version {indexed.get(page)}, not {version}"
        for page, version in versions.items()
        if indexed.get(page) != version
    ]
    return found


async def play(payments: int, kill_every_s: float, seed: int, folder: Path) -> int:
    rng, book = random.Random(seed), folder / "book.txt"
    flags = ["--queue-jobs-max", str(payments + 1_000)]
    async with LocalCluster(folder, flags=flags) as cluster:
        job = {"name": "pay", "key": "/customer"}
        hook = {"sender": "stripe", "secret": SECRET, "job": job}
        assert (await cluster.request("PUT", "/v1/hooks/payments", json=hook))[0] == 200
        for number in range(WORKERS):
            await cluster.worker(f"w{number}", APP, slots=SLOTS, env={"SHOP_BOOK": str(book)})
        await cluster.until(lambda: has_rule(cluster), "the rule for pages")
        shop, began_s = Shop(cluster, payments, rng), time.monotonic()
        killer = asyncio.create_task(kill_leaders(cluster, kill_every_s))
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=10)) as web:
            editors = range(0, PAGES, PAGES // EDITORS)
            versions = payments // VERSIONS_PART // EDITORS
            async with asyncio.TaskGroup() as people:
                for _ in range(SENDERS):
                    people.create_task(shop.pay(web))
                for first in editors:
                    people.create_task(
                        shop.edit(web, range(first, first + PAGES // EDITORS), versions)
                    )
        sent_s = time.monotonic() - began_s
        killer.cancel()
        counts = await cluster.finished(600)
        ended_s = time.monotonic() - began_s
    found = differences(book, payments, shop.versions)
    ran = Counter(line.split()[2] for line in book.read_text().splitlines() if line[:3] == "beg")
    print(
        f"{shop.taken} payments taken in {sent_s:.0f} s and booked after {ended_s:.0f} s, "
        f"{shop.repeated} repeated by the sender, {shop.refused} times without an answer of 200; "
        f"{sum(ran.values()) - len(ran)} booked by a second attempt; jobs: {counts}"
    )
    print(*found[:20], f"{len(found)} differences" if found else "CLEAN", sep="\n")
    return 1 if found else 0


async def has_rule(cluster: LocalCluster) -> bool:
    return bool((await cluster.get("/v1/rules"))["items"])


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.live.shop", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    parser.add_argument("--payments", type=int, default=10_000)
    parser.add_argument("--kill-every", type=float, default=60.0, help="seconds per leader kill")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-shop-") as folder:
        return asyncio.run(play(args.payments, args.kill_every, args.seed, Path(folder)))


if __name__ == "__main__":
    sys.exit(main())
