"""The LLM example keeps its provider's limits on a fresh cluster, without any command."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
from aiohttp.test_utils import TestServer

from examples import llm
from examples.llm_provider import Provider
from quorate import Worker
from quorate.testing import local_node

pytestmark = pytest.mark.slow


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Provider]:
    provider = Provider()
    async with TestServer(provider.application()) as server, local_node() as url:
        monkeypatch.setattr(llm, "PROVIDER", str(server.make_url("")).rstrip("/"))
        llm.app.use_nodes(url)
        yield provider
        await llm.app.close()


async def test_a_backlog_stays_within_the_budget_and_pays_each_step_once(
    provider: Provider,
) -> None:
    jobs = [await llm.write_article.submit(f"topic {number}") for number in range(150)]
    async with Worker(llm.app), Worker(llm.app):
        await asyncio.sleep(5)
        [limit] = (await llm.app.client.task_names.get("write_article")).declared_limits
        articles = [await job.result(timeout=600) for job in jobs]
    assert limit.current_concurrency < limit.concurrency
    assert all(each.startswith("Every job waits") for each in articles)
    assert provider.refused["too many calls"] > 0
    assert provider.refused["too many tokens"] == 0
    assert sum(tokens for _, _, tokens in provider.bill) > 2 * 6_000
    assert [*Counter(prompt for _, prompt, _ in provider.bill).values()] == [1] * 300


async def test_the_program_streams_the_first_article(
    provider: Provider, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Worker(llm.app):
        await llm.main()
    *_, streamed, summary = capsys.readouterr().out.splitlines()
    assert streamed == "Every job waits for its turn. " * 5
    assert summary == "30 articles were written"
