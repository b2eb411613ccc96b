"""The examples in docs/move/temporal.md run against a real node and do what the page says."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from quorate import ByKey, JobFailed, MessageRejected, Worker
from quorate.testing import local_node

PAGE = Path(__file__).parents[2] / "docs/move/temporal.md"
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


def load(blocks: list[str]) -> Any:
    module: Any = ModuleType("ported")
    exec(compile("\n".join(blocks), PAGE.name, "exec", dont_inherit=True), vars(module))
    return module


@pytest.fixture
async def releases(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Any, Any]]:
    """The page as two modules. Its last two blocks are two releases of the same task."""
    *common, first, second = BLOCK.findall(PAGE.read_text(encoding="utf-8"))
    async with local_node() as url:
        monkeypatch.setenv("QUORATE_NODES", url)
        old, new = load([*common, first]), load([*common, second])
        yield old, new
        await old.app.close()
        await new.app.close()


async def only_job(page: Any, **filters: str) -> Any:
    """Waits for the one job that matches, and returns its handle."""
    while not (jobs := [job async for job in page.app.client.jobs.iterate(**filters)]):
        pass  # Each request takes a moment.
    (job,) = jobs
    return page.app.handle(job.job_id)


async def check_messages(page: Any) -> None:
    assert await page.shop() == ["tea"]

    cart, same = await page.add_to_cart("ann", "tea"), await page.add_to_cart("ann", "milk")
    assert cart.id == same.id
    await cart.send("now", topic="checkout")
    assert await cart.result() == ["tea", "milk"]
    assert (await page.add_to_cart("ann", "jam")).id != cart.id

    assert await page.take("tea", 3) == 7
    with pytest.raises(MessageRejected, match="at most 7"):
        await page.take("tea", 8)
    assert await page.take("tea", 7) == 0


async def check_children_and_queries(page: Any) -> None:
    receipts = await (await page.pay_all.submit([1, 2])).result()
    assert len(set(receipts)) == 2
    assert all(receipt.startswith("receipt ") for receipt in receipts)

    delivery = page.app.handle(await (await page.dispatch.submit(7)).result())
    assert await page.stage_of("parcel-7") == "on its way"
    await delivery.send("Ann")
    await delivery.result()
    assert await delivery.state("stage") == "delivered"
    assert await page.stage_of("parcel-7") == "delivered"


async def check_continue_as_new(page: Any) -> None:
    meter = await page.meter.submit(key="gas")
    await asyncio.gather(*(meter.send(1) for _ in range(101)))
    assert await meter.request(1) == 102
    assert (await meter.job()).payload == 100


async def check_sagas(page: Any) -> None:
    booked = await (await page.book_trip.submit("Rome")).result()
    assert booked == ["flight to Rome", "hotel in Rome"]
    with pytest.raises(JobFailed, match="No hotel has a room"):
        await (await page.book_trip.submit("Atlantis")).result()
    await (await only_job(page, name="cancel_flight")).result()


async def check_timers(page: Any) -> None:
    short, long = await page.trial.submit(0.1), await page.trial.submit(86_400)
    await long.send(None)
    assert (await short.result(), await long.result()) == ("ended", "cancelled")
    assert (await short.state("reminder")).startswith("Your trial ends at 2")

    late, timely = await page.deliver_within.submit(0.1), await page.deliver_within.submit(86_400)
    assert await late.result() == "too late"
    child = await only_job(page, name="delivery", key=f"express-{late.id}")
    await child.wait()
    assert await child.status() == "cancelled"
    await only_job(page, name="delivery", key=f"express-{timely.id}")
    await page.app.messages.send(ByKey(page.delivery, f"express-{timely.id}"), "Ann")
    assert await timely.result() == "in time"


async def test_every_example_does_what_the_page_says(
    releases: tuple[Any, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = releases
    async with asyncio.timeout(60):
        async with Worker(old.app):
            await check_messages(old)
            await check_children_and_queries(old)
            await check_continue_as_new(old)
            await check_sagas(old)
            await check_timers(old)
            before = await old.subscribe.submit(41)
            while not (await old.app.messages.mailbox(before)).receiving:
                pass  # Each request takes a moment.
        async with Worker(new.app):
            for handle in (before, await new.subscribe.submit(42)):
                await handle.send(None)
                assert await handle.result() == "receipt first month"

    printed = capsys.readouterr().out
    assert sorted(re.findall(r"charging (\d+)", printed)) == ["1", "2", "41", "42"]
    assert re.findall(r"checking (\d+)", printed) == ["42"]
    assert re.findall(r"cancelling (.*)", printed) == ["flight to Atlantis"]
