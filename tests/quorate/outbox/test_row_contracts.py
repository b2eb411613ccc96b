"""A job keeps its contract through the outbox, and older relays and nodes still take its row."""

from __future__ import annotations

import json
from typing import Any

import pytest

from quorate.outbox import Relay
from quorate.testing import local_node


@pytest.mark.real
@pytest.mark.parametrize("options", [{}, {"delay": 60}])
async def test_the_job_has_its_contract(any_shop: Any, options: dict[str, Any]) -> None:
    any_shop.write(range(3), **options)
    async with Relay(any_shop.address, any_shop.app):
        await any_shop.emptied()
    contracts = [job.contract async for job in any_shop.app.client.jobs.iterate()]
    assert contracts == [any_shop.send.job(1).contract] * 3


def test_an_older_relay_sees_no_new_field(shop: Any) -> None:
    shop.write(range(1))
    assert "contract" not in json.loads(shop.ask("job")[0][0])


@pytest.mark.real
async def test_a_cluster_at_level_14_gets_each_job_once_and_in_order(shop: Any) -> None:
    shop.write(range(9))
    async with local_node(feature_level_max=14) as url:
        shop.app.use_nodes(url)
        async with Relay(shop.address, shop.app):
            await shop.emptied()
        assert await shop.arrived() == [*range(9)]
        await shop.app.close()
