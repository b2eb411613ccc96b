"""Tests that each incoming webhook and event starts its jobs once, while leaders are killed."""

import asyncio
import hmac
import json
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping
from signal import SIGKILL
from typing import Any

import aiohttp
import pytest

from chaos.live.processes import LocalCluster
from tests.e2e.conftest import insist
from tests.nightly import size

pytestmark = [pytest.mark.counts_work, pytest.mark.real]

COUNT, SENDERS, KILLS = size(150, 300), 8, 2
SECRET = "what only the sender knows"


def delivery(number: int) -> tuple[str, bytes, dict[str, str]]:
    """Returns a webhook request with a fresh signature, as real senders do for each retry."""
    body = json.dumps({"id": f"evt_{number}", "type": "paid", "number": number}).encode()
    signed = f"{time.time():.0f}.".encode() + body
    digest = hmac.new(SECRET.encode(), signed, "sha256").hexdigest()
    return (
        "hooks/shop",
        body,
        {"Stripe-Signature": f"t={signed.partition(b'.')[0].decode()},v1={digest}"},
    )


def event(number: int) -> tuple[str, bytes, dict[str, str]]:
    body = json.dumps({"payload": {"number": number}}).encode()
    return f"events/paid:{number}", body, {"Idempotency-Key": f"event {number}"}


async def test_each_webhook_and_event_starts_its_jobs_once(cluster: LocalCluster) -> None:
    for path, body in (
        ("hooks/shop", {"sender": "stripe", "secret": SECRET, "job": {"name": "delivered"}}),
        ("rules/book", {"event": "paid:*", "job": {"name": "book"}}),
        ("rules/thank", {"event": "paid:*", "job": {"name": "thank"}}),
    ):
        assert (await insist(cluster, "PUT", f"/v1/{path}", json=body))[0] == 200
    left = random.sample(range(COUNT), COUNT)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=3)) as web:

        async def send(say: Callable[[int], tuple[str, bytes, Mapping[str, str]]], n: int) -> None:
            """Retries until a node answers 200. Every fourth request is then sent again."""
            oks = 0
            while oks < 1 + (n % 4 == 0):
                path, body, headers = say(n)
                url = f"{random.choice(cluster.nodes).url}/v1/{path}"
                try:
                    async with web.post(
                        url, data=body, headers={"Content-Type": "application/json", **headers}
                    ) as answer:
                        assert answer.status == 200 or answer.status >= 500, await answer.text()
                        oks += answer.status == 200
                except aiohttp.ClientError, TimeoutError:
                    await asyncio.sleep(0.02)

        async def sender() -> None:
            while left:
                number = left.pop()
                await send(delivery, number)
                await send(event, number)

        senders = [asyncio.create_task(sender()) for _ in range(SENDERS)]
        for kill in range(KILLS):
            await cluster.until(
                lambda kill=kill: reached(left, COUNT * (KILLS - kill) // (KILLS + 1)), "deliveries"
            )
            leader = await cluster.leader()
            leader.signal(SIGKILL)
            await leader.wait()
            await leader.start()
        await asyncio.gather(*senders)
    expected = {(name, n): 1 for name in ("delivered", "book", "thank") for n in range(COUNT)}
    assert await started(cluster) == expected


async def reached(left: list[int], count: int) -> bool:
    return len(left) <= count


async def started(cluster: LocalCluster) -> Counter[tuple[str, int]]:
    """Counts the jobs by task name and number."""
    found, cursor = Counter[tuple[str, int]](), ""
    while True:
        page: dict[str, Any] = await cluster.get(f"/v1/jobs?limit=500{cursor}")
        found.update((job["name"], job["payload"]["body"]["number"]) for job in page["items"])
        if not page["next_cursor"]:
            return found
        cursor = f"&cursor={page['next_cursor']}"
