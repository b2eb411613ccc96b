"""The result of a workflow that ends with a fan-out is the list of the items' results."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import date
from decimal import Decimal
from typing import Any

import pytest

from cluster.machine.reducers.workflows import advancing
from cluster.services.jobs import items_of_map_steps
from quorate import Conflict, NotFound, Scheduler
from quorate.cli.templates.commands import _wait_for_outcome
from quorate.clients.resources import workflows
from quorate.testing import eager, simulated


class Site:
    """A workflow that runs in the test kit or on a simulated cluster."""

    def __init__(self, is_eager: bool) -> None:
        self.app = Scheduler(name="shop")
        self.flow = self.app.workflow("etl")
        self._is_eager = is_eager

    @asynccontextmanager
    async def ended_run(self) -> AsyncIterator[workflows.Run]:
        async with AsyncExitStack() as stack:
            if self._is_eager:
                stack.enter_context(eager(self.app))
            else:
                await stack.enter_async_context(simulated(self.app, nodes=1, workers=1))
            run = await self.flow.submit()
            await run.wait(60)
            yield run

    async def run(self) -> Any:
        async with self.ended_run() as run:
            return await run.result()


@pytest.fixture(params=["eager", "simulated"])
def site(request: pytest.FixtureRequest) -> Site:
    return Site(request.param == "eager")


def unrecorded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets fan-outs start as they do below level 19."""
    monkeypatch.setattr(advancing, "LEVEL_19", 1_000)


@pytest.mark.parametrize("numbers", [[], [0], [2, 0, 3]])
async def test_the_result_is_the_list(site: Site, numbers: list[int]) -> None:
    @site.flow.task(each=numbers)
    async def check(number):
        return number > 0

    async with site.ended_run() as run:
        assert await run.result() == [number > 0 for number in numbers]
        assert (await run.view()).step("check").output["completed"] == len(numbers)


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_the_list_spans_pages(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_recorded: bool
) -> None:
    monkeypatch.setattr(workflows, "PAGE_ITEMS", 50)
    if not is_recorded:
        unrecorded(monkeypatch)

    @site.flow.task(each=range(140), max_parallel=30)
    async def price(number: int) -> Decimal:
        return Decimal(number)

    result = await site.run()
    assert result == [*range(140)]
    assert {*map(type, result)} == {Decimal}


async def test_each_last_fan_out_gives_its_list(site: Site) -> None:
    async def day(number) -> date:
        return date(2030, 1, number)

    task = site.app.task(day)
    single, double = site.app.workflow("single"), site.app.workflow("double")
    single.add(task, "days", each=[3])
    double.add(task, "days", each=[4])
    double.include(single)
    site.flow.add(task, "days", each=[1, 2])
    site.flow.include(double)
    first, second, third, fourth = (date(2030, 1, number) for number in (1, 2, 3, 4))
    assert await site.run() == {
        "days": [first, second],
        "double": {"days": [fourth], "single": [third]},
    }


def failing_once(site: Site, numbers: list[int]) -> None:
    failures = {1}

    @site.flow.task(each=numbers, max_retries=0)
    async def parse(number: int) -> int:
        if number in failures:
            failures.clear()
            raise ValueError(number)
        return number


async def test_a_retried_item_keeps_its_place(site: Site) -> None:
    failing_once(site, [1, 2, 3])
    async with site.ended_run() as run:
        await run.retry()
        assert await run.result() == [1, 2, 3]
        await run.rerun()
        assert await run.result() == [1, 2, 3]


async def test_an_unknown_order_raises(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    unrecorded(monkeypatch)
    failing_once(site, [1, 2, 3])
    async with site.ended_run() as run:
        await run.retry()
        with pytest.raises(Conflict, match="order"):
            await run.result()


async def test_a_marked_fan_out_gives_its_completed_items(site: Site) -> None:
    failing_once(site, [3, 1, 2])
    async with site.ended_run() as run:
        await run.mark("parse", allow_partial=True)
        assert await run.result() == [3, 2]


async def test_a_marked_fan_out_without_results_raises(site: Site) -> None:
    failing_once(site, [1])
    async with site.ended_run() as run:
        await run.mark("parse")
        with pytest.raises(Conflict, match="marked"):
            await run.result()


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_a_result_that_has_left_the_history_raises(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_recorded: bool
) -> None:
    if not is_recorded:
        unrecorded(monkeypatch)
    read_history = items_of_map_steps.read_history

    async def without_one(*args: Any) -> Any:
        answer = await read_history(*args)
        answer.rows[:] = [row for row in answer.rows if row.output != b"7"]
        return answer

    monkeypatch.setattr(items_of_map_steps, "read_history", without_one)
    failing_once(site, [6, 7, 8])
    with pytest.raises(NotFound, match="history"):
        await site.run()


async def test_the_command_line_keeps_the_summary(site: Site) -> None:
    failing_once(site, [2, 3])
    async with site.ended_run() as run:
        _, output, _ = await _wait_for_outcome(run)
    assert output["completed"] == 2


def test_a_blocking_run_gives_the_list() -> None:
    flow = (app := Scheduler(name="shop")).workflow("checks")

    @flow.task(each=[1, 0])
    def check(number: int) -> bool:
        return number > 0

    with eager(app):
        assert flow.submit_sync().result() == [True, False]


async def test_an_item_without_an_annotation_keeps_its_type(site: Site) -> None:
    @site.flow.task(each=[1])
    async def day(number):
        return date(2030, 1, number)

    assert await site.run() == [date(2030, 1, 1)]


async def test_a_fan_out_is_last_if_its_reader_was_skipped(site: Site) -> None:
    @site.flow.task(each=[2, 1])
    async def price(number: int) -> Decimal:
        return Decimal(number) / 10

    @site.flow.task(after=price.failed, handles_failure=False)
    async def report(price: list[Decimal]) -> None: ...

    assert await site.run() == [Decimal("0.2"), Decimal("0.1")]


async def test_an_evicted_run_raises(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.machine.stored.workflows.tables.workflows.KEPT_MAX", 1)
    failing_once(site, [2])
    async with site.ended_run():
        for key in ("first", "second"):
            assert await (await site.flow.submit(key=key)).result() == [2]
        with pytest.raises(NotFound, match="no longer kept"):
            await (await site.flow.submit(key="first")).result()
