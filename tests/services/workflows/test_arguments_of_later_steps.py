"""A run's arguments are shown and searched, whichever of its steps takes them."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Scheduler
from quorate.testing import local_node


@pytest.fixture(params=["plain", "encrypted"])
async def app(request: pytest.FixtureRequest) -> AsyncIterator[Scheduler]:
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        app = Scheduler(url, name="shop")
        if request.param == "encrypted":
            await app.client.access.encrypt("red")
        yield app
        await app.close()


async def found(app: Scheduler, search: str) -> list[Any]:
    return [each.payload for each in (await app.client.workflows.list(search=search)).items]


async def test_an_argument_that_only_a_later_step_takes(app: Scheduler) -> None:
    flow = app.workflow("checkout")

    @flow.task(queue="red.shop")
    def a(order: int) -> int:
        return order

    @flow.task(after=a, queue="red.shop")
    def b(a: int, customer: int) -> None: ...

    await flow.submit(order=42, customer=4711)
    await flow.submit(order=43, customer=4712)
    for search in ("customer=4711", "order=42", "order=42 customer=4711"):
        assert await found(app, search) == [{"order": 42, "customer": 4711}]
    assert await found(app, "order=4711") == await found(app, "quorate_step") == []


async def test_a_run_that_begins_with_a_wait(app: Scheduler) -> None:
    flow = app.workflow("reminder")

    @flow.task(after=flow.wait("pause", "1h"), queue="red.shop")
    def remind(customer: int, tone: str) -> None: ...

    await flow.submit(customer=4711, tone="kind")
    assert await found(app, "customer=4711") == [{"customer": 4711, "tone": "kind"}]
