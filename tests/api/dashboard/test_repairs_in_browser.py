"""The repairs of docs/use/repairs.md, made in the dashboard."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect

from quorate import Client, Context, NonRetryable, Scheduler, Worker, current
from quorate.errors import Conflict
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


@asynccontextmanager
async def failed_order(
    card: str, address: str, *, refunds: bool = False
) -> AsyncIterator[tuple[Browsing, Any, list[str]]]:
    """Opens the dialog of a failed job. The list has the key of each charge."""
    keys: list[str] = []

    def charge(card: str) -> None:
        keys.append(current().step_key)
        if card == "expired":
            raise NonRetryable("the card was <b>declined</b>")

    def ship(address: str) -> None:
        if address == "nowhere" or (address == "outage" and current().attempt == 1):
            raise NonRetryable("the carrier has refused")

    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=0)
        async def order(card: str, address: str, ctx: Context) -> str:
            options: dict[str, Any] = {"undo": lambda _: None} if refunds else {}
            await ctx.with_options(**options).run("charge", charge, card)
            await ctx.run("ship", ship, address)
            return address

        async with Worker(app):
            job = await order.submit(card, address)
            await at.open(f"#jobs?job={job.id}")
            await at.click("Replay…")
            await at.page.locator("dialog .again li", has_text="charge").wait_for()
            yield at, job, keys
        await app.close()


async def correct(at: Browsing, **payload: str) -> None:
    area = at.page.locator("dialog textarea")
    await area.fill(json.dumps(json.loads(await area.input_value()) | payload))


async def shows(at: Browsing, step: str, text: str) -> None:
    await expect(at.page.locator("dialog .again li", has_text=step).last).to_contain_text(text)


async def test_a_retry_keeps_the_charge() -> None:
    async with failed_order("visa", "outage") as (at, job, keys):
        await shows(at, "ship", "NonRetryable: the carrier has refused")
        await at.click("Replay 1 job")
        await at.closes_dialog()
        assert (await job.result(30), len(keys)) == ("outage", 1)


async def test_a_retry_after_a_refund_charges_with_a_new_key() -> None:
    async with failed_order("visa", "outage", refunds=True) as (at, job, keys):
        await at.page.get_by_label("Repeat the failed and undone steps").check()
        await expect(at.page.locator("dialog")).not_to_contain_text("The cluster refuses")
        await at.click("Replay 1 job")
        await at.closes_dialog()
        assert (await job.result(30), len({*keys})) == ("outage", 2)


async def test_a_corrected_address_keeps_the_steps() -> None:
    async with failed_order("visa", "nowhere") as (at, job, keys):
        await correct(at, address="1 Main St")
        await at.page.get_by_label("Keep the completed steps").check()
        await shows(at, "charge", "kept")
        await at.click("Replay 1 job")
        await at.closes_dialog()
        assert (await job.result(30), len(keys)) == ("1 Main St", 1)


async def test_a_declined_card_is_repaired_from_the_charge() -> None:
    async with failed_order("expired", "home") as (at, job, keys):
        await correct(at, card="visa")
        await at.page.locator("dialog select").select_option("charge")
        await shows(at, "charge", "repeated, new key")
        await at.click("Replay 1 job")
        await at.sees("This repair may repeat or skip an effect")
        await shows(at, "charge", "NonRetryable: the card was <b>declined</b>")
        await at.click("Go ahead")
        await at.closes_dialog()
        assert (await job.result(30), len({*keys})) == ("home", 2)


async def test_a_key_without_payloads_can_repeat_steps_but_not_choose_one() -> None:
    async with failed_order("visa", "outage", refunds=True) as (at, job, _):
        async with Client(at.url) as anybody:
            await anybody.upgrade()
            first = await anybody.access.init()
        async with Client(at.url, key=first.key) as admin:
            operator = await admin.access.create("ann", "operator")
        await at.open(f"#jobs?job={job.id}", operator.key)
        await at.click("Replay…")
        await at.page.get_by_label("Repeat the failed and undone steps").wait_for()
        await at.sees("To start from a step, use a key that may see payloads.")
        await expect(at.page.locator("dialog select")).to_have_count(0)
        await expect(at.page.locator("dialog")).not_to_contain_text("from (hidden)")


@asynccontextmanager
async def begun_order(
    address: dict[str, str], *, notifies: bool = False
) -> AsyncIterator[tuple[Browsing, Any, list[str]]]:
    """Opens a job that has charged. It stops without a zip code, and otherwise waits if its
    address says so. The list has the effects of its steps."""
    effects: list[str] = []
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task(on_error="stop")
        async def order(address: dict[str, str], ctx: Context) -> None:
            await ctx.run("charge", lambda: effects.append("charge"))
            if notifies:
                await ctx.run("notify", lambda: current().step_key)
            if "later" in address:
                await ctx.sleep("rest", "1h")
            code = address["zip"]
            await ctx.run("ship", lambda: effects.append(f"ship to {code}"))

        async with AsyncExitStack() as working:
            await working.enter_async_context(Worker(app))
            job = await order.submit(address)
            await at.open(f"#jobs?job={job.id}")
            if "later" in address:
                await at.page.locator(".steps td", has_text="rest").wait_for()
                await working.aclose()  # A function that sleeps on its worker counts as running.
            status = "waiting" if "later" in address else "stopped"
            await expect(at.page.locator(".under .status")).to_have_text(status, timeout=30_000)
            yield at, job, effects
        await app.close()


async def test_a_stopped_function_is_repaired_without_a_second_charge() -> None:
    async with begun_order({"plz": "1"}) as (at, job, effects):
        await at.click("Replay…")
        await shows(at, "charge", "kept")
        await expect(at.page.get_by_role("button", name="Replay 1 job")).to_be_disabled()
        await expect(at.page.locator("dialog")).not_to_contain_text("The cluster refuses")
        area = at.page.locator("dialog textarea")
        await area.fill((await area.input_value()).replace("plz", "zip"))
        await at.page.get_by_label("Keep the completed steps").check()
        await at.click("Replay 1 job")
        await at.closes_dialog()
        await job.result(30)
        assert effects == ["charge", "ship to 1"]


async def test_a_stopped_function_with_two_steps_is_repaired_if_nothing_was_refunded() -> None:
    async with begun_order({"plz": "1"}, notifies=True) as (at, job, effects):
        await at.click("Replay…")
        await shows(at, "charge", "kept")
        area = at.page.locator("dialog textarea")
        await area.fill((await area.input_value()).replace("plz", "zip"))
        await at.page.get_by_label("Keep the completed steps").check()
        dialog = at.page.locator("dialog")
        await expect(dialog).to_contain_text("such as 'notify', may have compensated earlier work")
        await at.page.get_by_label("Nothing was refunded or otherwise compensated").check()
        await expect(dialog).not_to_contain_text("The cluster refuses")
        await at.click("Replay 1 job")
        await at.closes_dialog()
        await job.result(30)
        assert effects == ["charge", "ship to 1"]


@pytest.mark.parametrize(
    ("address", "advice"),
    [({"plz": "1"}, "--merge JSON --keep-steps"), ({"later": "yes"}, "has failed or stopped")],
)
async def test_the_payload_of_a_function_that_has_begun_is_not_changed(
    address: dict[str, str], advice: str
) -> None:
    async with begun_order(address) as (at, job, _), Client(at.url) as client:
        await at.click("Change…")
        await at.sees("The payload cannot be changed here")
        await expect(at.page.locator("dialog textarea")).to_have_count(0)
        with pytest.raises(Conflict, match=advice):
            await client.jobs.change(job.id, payload={"address": {"zip": "1"}})


async def test_the_retry_of_a_workflow_asks_before_an_item_gets_another_public_id() -> None:
    charges: list[str] = []
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")
        flow = app.workflow("billing")

        @flow.task(each=["ann"], max_retries=0, timeout=0.5)
        async def charge(customer: str) -> None:
            charges.append(current().public_id)
            await asyncio.sleep(60)

        async with Worker(app):
            run = await flow.submit()
            await at.open(f"#workflows?workflow={run.id}")
            await at.click("Retry failed steps")
            await at.sees("This repair may repeat or skip an effect")
            await shows(at, "charge", "ran longer than its timeout")
            await at.click("Back")
            await at.closes_dialog()
            assert ((await run.view()).status, len(charges)) == ("failed", 1)
        await app.close()


async def test_the_retry_of_a_workflow_shows_that_the_run_will_wait() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")
        flow = app.workflow("billing")

        @flow.task(max_retries=0, release="1")
        async def charge() -> None:
            raise NonRetryable("declined")

        async with Worker(app, release="1"):
            run = await flow.submit()
            await run.wait(30)
        await at.open(f"#workflows?workflow={run.id}")
        await at.click("Retry failed steps")
        await at.sees(f"Run {run.id} will wait at step charge")
        await app.close()
