"""`@app.task(cache=...)` reuses the successful result of a job with equal arguments."""

from collections.abc import Iterator
from typing import Any

import pytest

from quorate import Context, JobFailed, Scheduler, Secret, TaskDefinitionError
from quorate.clients import secret_reference
from quorate.testing import eager


class Shop:
    def __init__(self) -> None:
        self.app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)
        self.calls: list[Any] = []
        self.is_broken = False
        self.jobs: Any = None

        @self.app.task(cache="1h", max_retries=0)
        async def quote(item: Any = None) -> int:
            self.calls.append(item)
            if self.is_broken:
                raise OSError("broken")
            return len(self.calls)

        self.quote: Any = quote


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    with eager(shop.app) as shop.jobs:
        yield shop


def test_equal_arguments_share_a_result_until_it_expires(shop: Shop) -> None:
    first = shop.quote.submit_sync({"a": 1, "b": 2})
    assert shop.quote.submit_sync({"b": 2, "a": 1}).id == first.id
    assert shop.quote.submit_sync({"a": 2}).result() == 2
    assert shop.quote.submit_sync({"a": 1, "b": 2}, cache=0).result() == 3
    assert shop.quote.with_options(cache="1m").submit_sync({"a": 1, "b": 2}).result() == 4
    shop.jobs.advance("59m")
    assert shop.quote.submit_sync({"a": 1, "b": 2}).result() == 1
    shop.jobs.advance("2m")
    assert shop.quote.submit_sync({"a": 1, "b": 2}).result() == 5


def test_a_pending_job_is_shared_but_failures_and_cancellations_are_not(shop: Shop) -> None:
    with shop.jobs.held():
        cancelled = shop.quote.submit_sync(1)
        assert shop.quote.submit_sync(1).id == cancelled.id
        cancelled.cancel()
    shop.is_broken = True
    with pytest.raises(JobFailed):
        shop.quote.submit_sync(1).result()
    shop.is_broken = False
    assert [shop.quote.submit_sync(1).result() for _ in range(2)] == [2, 2]


async def test_every_way_to_submit_uses_the_cache(shop: Shop) -> None:
    @shop.app.task()
    async def caller(ctx: Context) -> list[int]:
        return [await ctx.call(name, shop.quote, item) for name, item in (("a", 1), ("b", 2))]

    handles = await shop.quote.submit_many([1, 2, 1] * 10)
    handles += await shop.app.submit_many([("quote", 1), shop.quote.job(2)])
    handles.append(await shop.app.submit("quote", 1))
    handles.append(await shop.app.client.submit("quote", 2, cache=3600))
    assert len({handle.id for handle in handles}) == 2
    assert await (await caller.submit()).result() == [1, 2]
    assert shop.calls == [1, 2]


async def test_a_job_with_a_changed_payload_leaves_the_cache(shop: Shop) -> None:
    shop.is_broken = True
    failed = await shop.quote.submit(1)
    shop.is_broken = False
    await shop.app.client.jobs.retry(failed.id, payload=9)
    with shop.jobs.held():
        await shop.app.client.jobs.change((await shop.quote.submit(2)).id, payload=8)
    await shop.quote.submit_many([1, 2])
    assert shop.calls == [1, 9, 8, 1, 2]


async def test_steps_and_follow_ups_always_run(shop: Shop) -> None:
    flow = shop.app.workflow("flow")
    flow.add(shop.quote)
    for _ in range(2):
        await (await flow.submit(1)).result()
        await (await shop.app.chain(shop.quote.job(1)).submit()).result()
        await shop.quote.submit(1, cache=0, on_success=shop.quote)
    assert len(shop.calls) == 8
    with pytest.raises(TaskDefinitionError, match="a step always runs"):
        flow.task(cache="1h")(lambda: None)


def test_a_parameter_named_cache_is_still_an_argument(shop: Shop) -> None:
    @shop.app.task()
    def warm(name: str, cache: str) -> str:
        return cache

    assert warm.submit_sync("a", cache="redis").result() == "redis"


@pytest.mark.parametrize("cache", ["soon", -1, True, "2000d"])
def test_a_bad_duration_is_refused_at_the_definition(shop: Shop, cache: Any) -> None:
    with pytest.raises(TaskDefinitionError):
        shop.app.task("other", cache=cache)(lambda: None)


def test_processes_share_the_result_of_a_job_that_uses_a_secret(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = shop.quote.job(Secret("rates")).unique_key
    monkeypatch.setattr(secret_reference, "MARKER", "a" * 32)  # Each process has its own marker.
    monkeypatch.setattr(secret_reference, "MARKER_BYTES", b"a" * 32)
    assert shop.quote.job(Secret("rates")).unique_key == key
    for other in (Secret("other"), "secret://rates", "{secret:rates:}", "{secret:rates:\0}"):
        assert shop.quote.job(other).unique_key != key
