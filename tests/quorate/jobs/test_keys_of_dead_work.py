"""Which ends of a job or workflow free its unique key, and which submission runs under a key."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from quorate import (
    ByKey,
    Conflict,
    Context,
    EndedJob,
    JobFailed,
    NonRetryable,
    QuorateError,
    Scheduler,
)
from quorate.testing import simulated


class Shop:
    """An application whose tasks write what they do to `ledger`."""

    def __init__(self) -> None:
        app = self.app = Scheduler(name="shop")
        ledger = self.ledger = list[str]()
        self.is_broken = True

        def fail_if_broken() -> None:
            if self.is_broken:
                raise NonRetryable("broken")

        @app.task()
        async def work(ctx: Context, what: str = "") -> str:
            if what == "public_id":
                ledger.append(ctx.public_id)

            def time_out_if_broken() -> None:
                if ctx.step_key and self.is_broken:
                    raise TimeoutError

            if what == "step":
                await ctx.run("charge", lambda: ledger.append("charged"))
            if what == "step_key":
                await ctx.with_options(max_retries=0).run("charge", time_out_if_broken)
            if what == "keyless_step":
                await ctx.run("charge", fail_if_broken)
            if what == "lost" and self.is_broken:
                await asyncio.sleep(600)
            fail_if_broken()
            return what

        @app.task()
        async def slow(name: str) -> None:
            ledger.append(f"{name} starts")
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(2)
                ledger.append(f"{name} ends")

        @app.task()
        async def tidy(ctx: Context, name: str) -> None:
            async def clean() -> None:
                await asyncio.sleep(30)
                ledger.append(f"{name} ends")

            await ctx.run("begin", lambda: ledger.append(f"{name} starts"))
            try:
                await ctx.sleep("wait", "1h")
            finally:
                await ctx.run("clean", clean)

        @app.task()
        async def tell(who: str, job: EndedJob) -> None:
            ledger.append(f"told {who}")

        @app.task()
        async def inbox(ctx: Context, name: str) -> str:
            await ctx.publish("name", name)
            message = await ctx.receive("first", str, timeout="1d")
            return f"{name} got {message and message.payload}"

        @app.task()
        async def caller(ctx: Context, what: str, on_conflict: str = "return") -> str:
            return await ctx.call("child", work, what, key="k", on_conflict=on_conflict)

        self.work, self.slow, self.tidy, self.tell = work, slow, tidy, tell
        self.inbox, self.caller = inbox, caller
        self._add_workflow(fail_if_broken)

    def _add_workflow(self, fail_if_broken: Callable[[], None]) -> None:
        flow, ledger = self.app.workflow("order"), self.ledger
        self.flow = flow

        @flow.task()
        async def pay(what: str) -> str:
            if what == "first":
                fail_if_broken()
            ledger.append("paid")
            return what

        @pay.undo
        async def refund(job: EndedJob) -> None:
            await asyncio.sleep(30)
            ledger.append("refunded")

        @flow.task()
        async def ship(pay: str) -> None:
            if pay == "slow":
                await self.slow.function("ship")
            else:
                fail_if_broken()


@pytest.fixture
def shop() -> Shop:
    return Shop()


async def failure_of(handle: Any) -> None:
    with pytest.raises(JobFailed):
        await handle.result()


@pytest.mark.parametrize("on_conflict", ["return", "reject"])
@pytest.mark.parametrize("end", ["cancelled", "failed", "keyless_step", "expired", "skipped"])
async def test_a_dead_job_frees_its_key(shop: Shop, end: str, on_conflict: str) -> None:
    async with simulated(shop.app, nodes=1) as world:
        other = await shop.work.submit(delay="1h")
        options: dict[str, dict[str, Any]] = {
            "cancelled": {"delay": "1h"},
            "expired": {"queue": "idle", "queue_timeout": "5s"},
            "skipped": {"depends_on": [other.id]},
        }
        first = await shop.work.submit(end, key="k", **options.get(end, {}))
        await (first if end == "cancelled" else other).cancel()
        await world.run("1m")
        shop.is_broken = False
        second = await shop.work.submit("again", key="k", on_conflict=on_conflict)
        assert await second.result() == "again"
        assert (await shop.work.submit("third", key="k")).id == second.id
        if end == "failed":
            with pytest.raises(Conflict, match="key"):
                await shop.app.client.jobs.retry(first.id)


@pytest.mark.parametrize("on_conflict", ["return", "reject"])
@pytest.mark.parametrize("effect", ["step", "step_key", "public_id", "message", "lost"])
async def test_a_dead_letter_with_effects_keeps_its_key(
    shop: Shop, effect: str, on_conflict: str
) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.work.submit(effect, key="k", delay="1s", max_retries=0)
        if effect == "message":
            await shop.app.client.messages.send(first, "hello")
        await world.run("5s")
        if effect == "lost":
            world.kill_worker()
        await failure_of(first)
        with pytest.raises(Conflict, match=f"quorate jobs retry {first.id}`"):
            await shop.work.submit(effect, key="k", on_conflict=on_conflict)
        shop.is_broken = False
        await shop.app.client.jobs.retry(first.id)
        assert await first.result() == effect
        assert (await shop.work.submit(effect, key="k")).id == first.id
        assert shop.ledger.count("charged") <= 1


@pytest.mark.parametrize("way", ["purge", "ttl", "replace", "after", "in_order"])
async def test_the_ways_past_a_kept_key(shop: Shop, way: str) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.work.submit("step", key="k", key_ttl="10m")
        await failure_of(first)
        shop.is_broken = False
        if way == "purge":
            await shop.app.client.dlq.purge([first.id])
        await world.run("11m" if way == "ttl" else "1s")
        on_conflict = "return" if way in ("purge", "ttl") else way
        second = await shop.work.submit("again", key="k", on_conflict=on_conflict)
        assert await second.result() == "again"


async def test_a_dead_letter_can_be_retried_when_the_newer_job_is_dead_too(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1):
        first = await shop.work.submit("first", key="k")
        await failure_of(first)
        await failure_of(await shop.work.submit("second", key="k"))
        shop.is_broken = False
        await shop.app.client.jobs.retry(first.id)
        assert await (await shop.work.submit("third", key="k")).result() == "first"


@pytest.mark.parametrize("has_dependency", [False, True])
async def test_the_new_job_waits_for_a_cancelled_attempt(shop: Shop, has_dependency: bool) -> None:
    async with simulated(shop.app, nodes=1) as world:
        shop.is_broken = False
        first = await shop.slow.submit("old", key="k")
        await world.run("5s")
        depends_on = [(await shop.work.submit(delay=0.5)).id] if has_dependency else []
        await first.cancel()
        await (await shop.slow.submit("new", key="k", depends_on=depends_on)).result()
    assert shop.ledger == ["old starts", "old ends", "new starts", "new ends"]


async def test_the_new_job_waits_for_the_clean_up_of_a_cancelled_function(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.tidy.submit("old", key="k")
        await world.run("5m")
        await first.cancel()
        second = await shop.tidy.submit("new", key="k")
        assert (await shop.tidy.submit("duplicate", key="k")).id == second.id
        await second.result()
    assert shop.ledger == ["old starts", "old ends", "new starts", "new ends"]


@pytest.mark.parametrize("end", ["cancelled", "failed"])
async def test_an_erased_job_keeps_its_key(shop: Shop, end: str) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.work.submit(key="k", delay="5s")
        if end == "cancelled":
            await first.cancel()
        await world.run("1m")
        assert (await shop.app.client.jobs.erase([first.id])).jobs == [first.id]
        assert (await shop.work.submit(key="k")).id == first.id


async def test_a_call_gets_a_new_job_or_the_failure_that_keeps_its_key(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1):
        await failure_of(await shop.work.submit("plain", key="k"))
        await failure_of(await shop.caller.submit("step", max_retries=0))
        assert shop.ledger == ["charged"]
        shop.is_broken = False
        await failure_of(await shop.caller.submit("step", max_retries=0))
        assert shop.ledger == ["charged"]
        assert await (await shop.caller.submit("again", "replace")).result() == "again"


# -- the last submission runs ----------------------------------------------------------------------


@pytest.mark.parametrize("bobs_callback", [True, False])
async def test_a_debounced_job_has_the_options_of_the_last_submission(
    shop: Shop, bobs_callback: bool
) -> None:
    def options(who: str, priority: int) -> dict[str, Any]:
        own = {"metadata": {"user": who}, "keys": {"user": who}, "tags": [who], "locks": [who]}
        return own | {"priority": priority, "on_success": shop.tell.job(who)}

    shop.is_broken = False
    debounced = partial(shop.work.submit, key="k", on_conflict="after", delay="5s")
    async with simulated(shop.app, nodes=1) as world:
        first = await debounced("ann", **options("ann", 2))
        await world.run("3s")
        second = await debounced("bob", **options("bob", 8) if bobs_callback else {})
        await world.run("3s")
        job = await shop.app.client.jobs.get(first.id)
        assert (second.id, job.status) == (first.id, "pending")
        shown = job.metadata or {}, job.keys or {}, [*job.tags], job.priority
        bobs = {"user": "bob"}, {"user": "bob"}, ["bob"], 8
        assert shown == (bobs if bobs_callback else ({}, {}, [], 5))
        assert await second.result() == "bob"
        await world.settle()
    assert shop.ledger == ["told bob"] * bobs_callback


async def test_replace_waits_behind_a_running_job(shop: Shop) -> None:
    replacing = partial(shop.slow.submit, key="k", on_conflict="replace")
    async with simulated(shop.app, nodes=1) as world:
        first = await replacing("a")
        await world.run("5s")
        with pytest.raises(Conflict):
            await replacing("dependent", depends_on=[first.id])
        await replacing("b")
        last = await replacing("c")
        await last.result()
        assert (await shop.slow.submit("d", key="k")).id == last.id
    assert shop.ledger == ["a starts", "a ends", "c starts", "c ends"]


@pytest.mark.parametrize("on_conflict", ["replace", "after"])
@pytest.mark.parametrize(
    "address", [lambda task: ByKey(task, "k"), lambda task: task.job("third", key="k")]
)
async def test_messages_by_key_reach_the_job_that_has_begun(
    shop: Shop, on_conflict: str, address: Callable[[Any], Any]
) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.inbox.submit("old", key="k")
        await world.run("5m")
        second = await shop.inbox.submit("new", key="k", on_conflict=on_conflict)
        assert await shop.app.client.messages.state(ByKey(shop.inbox, "k"), "name") == "old"
        await shop.app.client.messages.send(address(shop.inbox), "one")
        assert await first.result() == "old got one"
        await shop.app.client.messages.send(address(shop.inbox), "two")
        assert await second.result() == "new got two"
        await world.settle()
        assert len(world.jobs) == 2


# -- workflows -------------------------------------------------------------------------------------


async def test_a_run_that_failed_without_effects_frees_its_key(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1):
        first = await shop.flow.submit("first", key="k")
        with pytest.raises(QuorateError):
            await first.result()
        (letter,) = (await shop.app.client.jobs.list(status="failed")).items
        shop.is_broken = False
        second = await shop.flow.submit("first", key="k")
        await second.result()
        assert (await shop.flow.submit("first", key="k")).id == second.id != first.id
        with pytest.raises(Conflict, match="key"):
            await shop.app.client.workflows.retry(first.id)
        with pytest.raises(Conflict, match="key"):
            await shop.app.client.jobs.retry(letter.id)
    assert shop.ledger == ["paid"]


async def test_a_run_that_failed_after_a_step_keeps_its_key(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1):
        first = await shop.flow.submit("second", key="k")
        with pytest.raises(QuorateError):
            await first.result()
        with pytest.raises(Conflict, match=f"quorate workflows retry {first.id}`"):
            await shop.flow.submit("second", key="k")


@pytest.mark.parametrize("pause", [0, 10, 100])
async def test_a_new_run_waits_until_a_cancelled_run_has_ended(shop: Shop, pause: int) -> None:
    shop.is_broken = False
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.flow.submit("slow", key="k")
        await world.run("5s")
        await first.cancel()
        await asyncio.sleep(pause)
        if pause == 10:
            await (await shop.flow.submit("also cancelled", key="k")).cancel()
        await (await shop.flow.submit("fast", key="k")).result()
    assert shop.ledger == ["paid", "ship starts", "ship ends", "refunded", "paid"]


async def test_an_erased_run_keeps_its_key(shop: Shop) -> None:
    async with simulated(shop.app, nodes=1) as world:
        first = await shop.flow.submit("slow", key="k", metadata={"user": "ann"})
        await world.run("5s")
        await first.cancel()
        await world.run("5m")
        erased = await shop.app.client.jobs.erase(metadata={"user": "ann"})
        assert erased.workflows == [first.id]
        assert (await shop.flow.submit("slow", key="k")).id == first.id
