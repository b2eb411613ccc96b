"""A changed function follows its code wherever it waits."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

from quorate import Context
from tests.quorate.durable.shop_releases import Shop, open_shop


@dataclass
class Approval:
    approved: bool
    reason: str


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


def trial(
    shop: Shop, wait: str, change: str = "", replays: list[str] | None = None, seconds: int = 300
) -> Any:
    async def order(ctx: Context) -> str:
        if replays is not None:
            replays.append(ctx.job_id)
            await asyncio.sleep(1)
        if change == "removed":
            ctx.removed("trial")
            return "no trial"
        is_sleep = wait == "sleep"
        work = ctx.sleep("trial", seconds) if is_sleep else ctx.call("trial", "other", queue="none")
        tasks: list[asyncio.Task[Any]] = [asyncio.create_task(work)]
        if change == "race":
            ctx.added("cancel")
            tasks.append(asyncio.create_task(ctx.receive("cancel", timeout="1d")))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return "billed" if tasks[0].done() else "cancelled"

    return order


@pytest.mark.parametrize("options", [{}, {"queue_timeout": 30}])
@pytest.mark.parametrize("wait", ["sleep", "call"])
async def test_a_rollout_replays_sleepers_and_callers(shop: Shop, wait: str, options: Any) -> None:
    await shop.begin(trial(shop, wait), **options)
    await shop.deploy(trial(shop, wait, "race"))
    await asyncio.sleep(60)
    await shop.send()
    assert await shop.job.result(timeout=1) == "cancelled"


@pytest.mark.parametrize("wait", ["sleep", "call"])
async def test_a_removed_wait_ends_with_the_rollout(shop: Shop, wait: str) -> None:
    await shop.begin(trial(shop, wait))
    await shop.deploy(trial(shop, wait, "removed"))
    assert await shop.job.result(timeout=1) == "no trial"


async def test_a_replay_does_not_change_the_queue_timeout(shop: Shop) -> None:
    await shop.begin(trial(shop, "sleep", seconds=20), queue_timeout=30)
    await shop.deploy(trial(shop, "sleep", seconds=20))
    await asyncio.sleep(5)
    await shop.stop()
    await asyncio.sleep(50)
    assert "has failed (expired)" in await shop.why()


@pytest.mark.parametrize("has_unread", [False, True])
async def test_a_message_comes_before_the_replays_of_a_rollout(
    shop: Shop, has_unread: bool
) -> None:
    replays: list[str] = []
    worker = await shop.add(trial(shop, "sleep"))
    assert worker.app is not None
    jobs = [await worker.app.submit("order") for _ in range(60)]
    await asyncio.sleep(5)
    if has_unread:
        await jobs[-1].send(None)
        await asyncio.sleep(2)
    await shop.stop()
    await shop.site.start(shop.app(trial(shop, "sleep", "race", replays)), release="2", slots=1)
    await asyncio.sleep(5)
    before = len(replays)
    await jobs[-1].send(None)
    assert await jobs[-1].result(timeout=200) == "cancelled"
    assert replays.index(jobs[-1].id) - before < 8
    await asyncio.sleep(70)
    assert {*replays} == {job.id for job in jobs}


def asking(kind: Any) -> Any:
    async def order(ctx: Context) -> Any:
        answer = await ctx.ask("Ship?", kind, timeout="1d", name="approval")
        assert answer is not None
        return repr(answer.value)

    return order


@pytest.mark.parametrize("is_answered", [False, True])
async def test_a_question_of_another_type_is_asked_again(shop: Shop, is_answered: bool) -> None:
    questions = shop.site.client.questions
    await shop.begin(asking(bool))
    await shop.stop()
    if is_answered:
        await questions.answer((await questions.list())[0].id, True)
    assert (await shop.check(asking(Approval))).verdict == "changes"
    await shop.deploy(asking(Approval))
    (question,) = await questions.list()
    answer = {"approved": True, "reason": "in stock"}
    await questions.answer(question.id, answer)
    assert await shop.job.result(timeout=5) == repr(Approval(True, "in stock"))


async def test_a_question_of_the_same_type_keeps_its_link(shop: Shop) -> None:
    await shop.begin(asking(Approval))
    (before,) = await shop.site.client.questions.list()
    await shop.deploy(asking(Approval))
    assert [each.id for each in await shop.site.client.questions.list()] == [before.id]
