"""A retry waits for the longer of its backoff and the response's `Retry-After`."""

import asyncio
from email.message import Message
from itertools import pairwise
from typing import Any
from urllib.error import HTTPError

import pytest

from quorate import Context, Retry
from tests.quorate.observed_nodes import ObservedCluster, simulation

BACKOFF = Retry(strategy="fixed", base_seconds=10, jitter=False)


def refusal(retry_after: int, status: int = 429) -> HTTPError:
    headers = Message()
    headers["Retry-After"] = str(retry_after)
    return HTTPError("/", status, "refused", headers, None)


def own_delay() -> Exception:
    error = refusal(20)
    vars(error)["retry_after_seconds"] = 3
    return error


def pauses(times: list[float]) -> list[int]:
    return [round(later - earlier) for earlier, later in pairwise(times)]


@pytest.mark.parametrize(
    ("is_durable", "protocol"), [(False, "stream"), (False, "poll"), (True, "stream")]
)
@simulation()
async def test_a_retry_waits_for_the_longer_delay_and_is_counted(
    cluster: ObservedCluster, is_durable: bool, protocol: Any
) -> None:
    errors = [refusal(20), refusal(2), refusal(2, status=403), own_delay(), refusal(20)]
    times = []

    async def request() -> None:
        times.append(asyncio.get_running_loop().time())
        raise errors.pop(0)

    @cluster.app.task(max_retries=4, retry=BACKOFF)
    async def call(ctx: Context) -> None:
        await (ctx.run("request", request) if is_durable else request())

    await cluster.start_worker(protocol=protocol)
    assert (await (await call.submit()).wait(200)).status == "failed"
    assert pauses(times) == [20, 10, 10, 3]


@simulation()
async def test_an_undo_waits_for_the_longer_delay(cluster: ObservedCluster) -> None:
    errors = [refusal(20), refusal(1)]
    times = []

    async def charge() -> int:
        return 1

    async def refund(charge_id: int) -> None:
        times.append(asyncio.get_running_loop().time())
        if errors:
            raise errors.pop(0)

    async def ship() -> None:
        raise KeyError("address")

    @cluster.app.task(max_retries=0)
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=refund).run("charge", charge)
        await ctx.run("ship", ship)

    await cluster.start_worker()
    await (await order.submit()).wait(200)
    assert pauses(times) == [20, 2]
