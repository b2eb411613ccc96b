"""Tests answering the questions of durable functions in the dashboard and through a link."""

from datetime import UTC, date, datetime
from typing import Annotated, Any, Literal

import pytest
from browser import IN_SHARED_BROWSER, browsing, overwrite
from msgspec import Meta, Struct

from cluster.actors.alerts import question_notifier as asking
from quorate import Context, Scheduler, Worker
from quorate.testing import local_node
from tests.outside.receivers import Hook, receiving

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]
MARKUP = "<img src=x onerror=alert(1)>"


class Refund(Struct):
    ok: bool
    amount: Annotated[int, Meta(description="in cents")]
    way: Literal["card", "<b>cash"] = "card"
    why: str | None = None


@pytest.mark.in_ci
async def test_people_answer_in_the_page_and_by_a_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asking, "CHECK_INTERVAL_S", 0.05)
    hook = Hook()
    async with local_node() as url, receiving(hook=hook) as place, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task()
        async def refund(ctx: Context) -> tuple[Refund | None, Any, Any]:
            first = await ctx.ask(f"Refund {MARKUP}?", Refund, timeout="1h", text=f"{MARKUP} & co")
            second = await ctx.ask(f"Sure {MARKUP}?", bool, timeout="1h", to="ops", text=MARKUP)
            return first and first.value, second and second.value, second and second.by

        async with Worker(app):
            await app.client.upgrade()
            await app.client.channels.set("ops", "webhook", url=f"{place}hook")
            handle = await refund.submit()
            await at.open("#questions")
            await at.sees(f"Refund {MARKUP}?")
            await at.page.locator("nav [aria-current] .number", has_text="1").wait_for()
            await at.picture("questions")
            await at.click(f"job {handle.id}", "link")
            await at.page.locator("aside").get_by_role("button", name="Answer…").click()
            await at.sees(f"{MARKUP} & co")
            field = at.page.locator("dialog [name='/amount']")
            await field.fill("1250")
            await at.page.locator("dialog [name='/ok']").select_option("yes")
            await at.page.locator("dialog [name='/way']").select_option(label="<b>cash")
            await at.picture("answer")
            await at.click("Answer")
            told = await hook.next()
            await at.page.goto(told["data"]["link"])
            await at.sees(f"Sure {MARKUP}?")
            await at.sees("Answer by")
            await at.page.locator("select").select_option("yes")
            await at.page.locator("[name=who]").fill(MARKUP)
            await at.picture("link")
            await at.click("Answer")
            await at.sees(f"Answered by {MARKUP}, by the link sent to ops")
            assert await handle.result(30) == (
                Refund(ok=True, amount=1250, way="<b>cash", why=None),
                True,
                f"{MARKUP}, by the link sent to ops",
            )
            await at.page.reload()
            await at.sees(f"Answered by {MARKUP}, by the link sent to ops")
        await app.close()


class Line(Struct):
    item: str
    count: int = 1


class Delivery(Struct):
    approved: bool
    day: date | None
    lines: list[Line]
    until: Annotated[datetime, Meta(tz=True)]
    insured: bool = True
    fragile: bool | None = None
    gift: Line | None = None
    after: date | None = None


async def test_the_form_has_inputs_for_dates_and_lists_and_assumes_no_answer() -> None:
    async with local_node() as url, browsing(url, timezone_id="Europe/Berlin") as at:
        app = Scheduler(url, name="shop")

        @app.task()
        async def deliver(ctx: Context) -> Delivery | None:
            answer = await ctx.ask("Deliver?", Delivery, timeout="2d")
            return answer and answer.value

        def field(name: str) -> Any:
            return at.page.locator(f"dialog [name='/{name}']")

        async with Worker(app):
            await app.client.upgrade()
            handle = await deliver.submit()
            await at.open("#questions")
            await at.click("Answer…")
            assert await field("day").get_attribute("type") == "date"
            await field("day").fill("2030-01-31")
            await field("until").fill("2030-01-31T13:00")
            for number, item in enumerate(("tea", "milk", "rice")):
                await field("lines").get_by_role("button", name="Add").click()
                await field(f"lines/{number}/item").fill(item)
            await field("lines").get_by_role("button", name="Remove").nth(1).click()
            await overwrite(field("lines/2/count"), "3")
            await at.click("Answer")
            assert (
                await at.page.locator("dialog select:invalid").get_attribute("name") == "/approved"
            )
            await at.picture("form")
            await field("approved").select_option("no")
            await at.click("Answer")
            assert await handle.result(30) == Delivery(
                False, date(2030, 1, 31), [Line("tea"), Line("rice", 3)],
                datetime(2030, 1, 31, 12, tzinfo=UTC),
            )  # fmt: skip
        await app.close()
