"""Tests of `ctx.ask`, with which a durable function asks a person, against a real node."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from cluster.actors.alerts import question_notifier as asking
from cluster.actors.alerts.watched_values import NOTIFY
from quorate import Context, JobFailed, Scheduler, Worker
from quorate.cli.command_line import run
from quorate.errors import Conflict, NotFound, ValidationError
from quorate.testing import local_node
from quorate.wire import questions as wire
from quorate.wire.questions import QuestionView
from tests.outside.receivers import Hook, receiving


@dataclass
class Refund:
    ok: bool
    why: Literal["late", "broken"] = "late"
    amount: float = 0


@pytest.fixture
async def app(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scheduler]:
    monkeypatch.setattr(asking, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(wire, "REMIND_SECONDS_MIN", 0)
    async with local_node(dashboard_url="https://jobs.example") as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        await scheduler.client.upgrade()
        yield scheduler
        await scheduler.close()


async def opened(app: Scheduler, count: int = 1) -> list[QuestionView]:
    """Waits until `count` questions are open, and returns all open questions."""
    async with asyncio.timeout(20):
        while len(found := await app.client.questions.list()) < count:
            pass  # no sleep is needed, because each request takes some time
    return [*found]


async def test_a_function_goes_on_with_what_somebody_answers(app: Scheduler) -> None:
    @app.task()
    async def refund(order: int, ctx: Context) -> list[Any]:
        answer = await ctx.ask(
            "Refund this order?", Refund, timeout="2d", text="It is dear.", name=("refund", order)
        )
        assert answer is not None
        choice = await ctx.ask("How?", Literal["card", "cash"], timeout="1h")
        assert choice is not None
        nobody = await ctx.ask("Anybody?", bool, timeout=0.05)
        return [answer.value.why, answer.by, answer.at.year > 2000, choice.value, nobody]

    async with Worker(app):
        handle = await refund.submit(7)
        (asked,) = await opened(app)
        assert (asked.text, asked.note, asked.job_id) == (
            "Refund this order?", "It is dear.", handle.id,
        )  # fmt: skip
        why = await app.client.transport.json("GET", f"/v1/jobs/{handle.id}/why")
        assert f"it waits for an answer to question {asked.id} (" in why["explanation"]
        questions = app.client.questions
        with pytest.raises(ValidationError, match="one of") as refused:
            await questions.answer(asked.id, {"ok": True, "why": "whim"})
        assert refused.value.pointer == "/value/why"
        view = await questions.answer(asked.id, Refund(True, "broken"))
        assert (view.status, view.answered_by) == ("answered", "somebody without a key")
        with pytest.raises(Conflict, match="somebody without a key answered at"):
            await questions.answer(asked.id, Refund(False))
        (second,) = await opened(app)
        await questions.answer(second.id, "cash")
        assert await handle.result(30) == [
            "broken", "somebody without a key", True, "cash", None,
        ]  # fmt: skip
        steps = (await app.client.transport.json("GET", f"/v1/jobs/{handle.id}/steps"))["items"]
    assert [(step["kind"], step["status"], step["by"]) for step in steps] == [
        ("question", "completed", "somebody without a key"),
        ("question", "completed", "somebody without a key"),
        ("question", "missed", None),
    ]
    assert await questions.list() == []


async def test_an_invalid_question_fails_the_job_with_an_explanation(app: Scheduler) -> None:
    @app.task(max_retries=3)
    async def ask(what: str, ctx: Context) -> None:
        returns: Any = {"bytes": bytes, "lock": asyncio.Lock}.get(what, bool)
        await ctx.ask("x" * (2_000 if what == "long" else 1), returns, timeout=9, to=what[:4])

    async with Worker(app):
        for what, why in (
            ("bytes", "ask for a simpler type"),
            ("lock", "cannot be shown as a form: ask for a bool, int"),
            ("long", "length <= 1000 - at the question"),
            ("nowhere", "there is no channel 'nowh': create a channel with `quorate channels set`"),
        ):
            with pytest.raises(JobFailed, match=why):
                await (await ask.submit(what)).result(30)


async def test_people_answer_by_a_link_once(app: Scheduler) -> None:
    @app.task()
    async def order(ctx: Context) -> list[Any]:
        answer = await ctx.ask(
            "Go <b>on</b>?", bool, timeout="1h", to="ops", remind=0.1, text="a & b"
        )
        return [] if answer is None else [answer.value, answer.by]

    hook, slack = Hook(), Hook()
    async with receiving(hook=hook, slack=slack) as place, Worker(app):
        await app.client.channels.set("ops", "webhook", url=f"{place}hook")
        handle = await order.submit()
        told = await hook.next()
        assert (told["type"], told["data"]["text"]) == ("question.asked", "Go <b>on</b>?")
        again = await hook.next()
        assert (again["type"], again["data"]["link"]) == (
            "question.reminder", told["data"]["link"],
        )  # fmt: skip
        page, _, secret = told["data"]["link"].rpartition("/")
        assert page == "https://jobs.example/answer"
        link = f"/v1/answers/{secret}"
        ask = app.client.transport.json
        assert (await ask("GET", link))["note"] == "a & b"  # a GET does not answer the question
        with pytest.raises(NotFound, match="question is incomplete or wrong"):
            await ask("GET", link[:-1])
        assert [view.told > 1 for view in await opened(app)] == [True]
        answered = await ask("POST", link, {"value": True, "name": "Ann"})
        assert answered["answered_by"] == "Ann, by the link sent to ops"
        with pytest.raises(Conflict, match="Ann, by the link sent to ops answered at"):
            await ask("POST", link, {"value": False})
        assert await handle.result(30) == [True, "Ann, by the link sent to ops"]


async def test_a_plain_function_asks_and_a_command_answers(
    app: Scheduler, capsys: pytest.CaptureFixture[str]
) -> None:
    @app.task()
    def plain(ctx: Context) -> str:
        answer = ctx.ask("What <now>?", str, timeout="1h")
        return answer.value if answer is not None else ""

    def command(*words: str) -> str:
        assert run(["questions", *words, "--nodes", app.client.transport.node]) == 0
        return capsys.readouterr().out

    async with Worker(app):
        handle = await plain.submit()
        (question,) = await opened(app)
        assert "<now>?" in await asyncio.to_thread(command, "list", "--job", handle.id)
        told = await asyncio.to_thread(command, "answer", question.id, "5 or so")
        assert '"status":"answered"' in told
        assert await handle.result(30) == "5 or so"


async def test_an_answer_resumes_a_suspended_function(app: Scheduler) -> None:
    @app.task()
    async def away(ctx: Context) -> list[Any]:
        answer = await ctx.ask("Come back?", bool, timeout="1h")
        return [answer and answer.value, ctx.attempt]

    async with Worker(app):
        handle = await app.submit(
            "away", locks=["door"]
        )  # with a lock to release, the function is suspended at once
        (question,) = await opened(app)
        async with asyncio.timeout(20):
            while (await handle.job()).status == "running":
                pass  # no sleep is needed, because each request takes some time
        assert [view.id for view in await opened(app)] == [question.id]
        await app.client.questions.answer(question.id, True)
        assert await handle.result(30) == [True, 2]


async def test_an_erasure_finds_every_notification_of_its_question(app: Scheduler) -> None:
    @app.task()
    async def refund(ctx: Context) -> None:
        await ctx.ask("Refund?", bool, timeout="1h", to="ops", remind=0.1)

    async def notifications(**filters: Any) -> dict[str, Any]:
        found = app.client.jobs.iterate(name=NOTIFY, **filters)
        return {each.id: str(each.payload["question"]) async for each in found}

    async with receiving(hook=Hook()) as place, Worker(app), asyncio.timeout(60):
        await app.client.channels.set("ops", "webhook", url=f"{place}hook")
        erased, _ = await refund.submit(), await refund.submit()
        questions = await opened(app, 2)
        while len(await notifications()) < 6:
            pass
        for each in questions:
            await app.client.questions.answer(each.id, True)
        await erased.result()
        while (before := await notifications()) != await notifications(status="completed"):
            pass
        assert (await app.client.jobs.erase([erased.id])).complete
        (other,) = [each.id for each in questions if each.job_id != erased.id]
        assert await notifications() == {n: each for n, each in before.items() if each == other}
