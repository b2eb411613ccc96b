"""A job keeps its contract and its types through the outbox."""

from decimal import Decimal
from typing import Any

import pytest

from quorate.outbox import Relay


@pytest.mark.real
@pytest.mark.parametrize("options", [{}, {"delay": 60}])
async def test_the_job_has_its_contract(any_shop: Any, options: dict[str, Any]) -> None:
    any_shop.write(range(3), **options)
    async with Relay(any_shop.address, any_shop.app):
        await any_shop.emptied()
    contracts = [job.contract async for job in any_shop.app.client.jobs.iterate()]
    assert contracts == [any_shop.send.job(1).contract] * 3


@pytest.mark.real
async def test_the_job_has_its_types(any_shop: Any) -> None:
    @any_shop.app.task("price")
    async def send(price): ...

    any_shop.send = send
    any_shop.write([Decimal(1)])
    async with Relay(any_shop.address, any_shop.app):
        await any_shop.emptied()
    types = [job.payload_types async for job in any_shop.app.client.jobs.iterate()]
    assert types == ['["Decimal"]']
