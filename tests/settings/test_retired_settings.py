"""Tests that a node still accepts a retired setting, and still exports its metrics."""

import aiohttp

from quorate.testing import local_node


async def test_the_metrics_of_ingest_processes_are_zero() -> None:
    async with local_node(ingest=2) as url, aiohttp.request("GET", f"{url}/metrics") as answer:
        lines = (await answer.text()).splitlines()
    assert "quorate_ingest_processes 0.0" in lines
    assert "quorate_ingest_restarts 0.0" in lines
