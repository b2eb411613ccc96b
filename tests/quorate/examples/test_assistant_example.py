"""Tests the routes and the agent of `examples/assistant` with the test kit and SQLite."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp.test_utils import TestServer

from examples.assistant.provider import Provider
from quorate.testing import eager

httpx = pytest.importorskip("httpx")
sqlalchemy = pytest.importorskip("sqlalchemy")
pytest.importorskip("fastapi")
pytest.importorskip("aiosqlite")


class InlineQueue:
    """Runs each statement of aiosqlite at once, because virtual time cannot wait for its thread."""

    def put_nowait(self, item: tuple[asyncio.Future[Any], Callable[[], Any]]) -> None:
        future, statement = item
        future.set_result(statement())


@pytest.fixture(autouse=True)
def sqlite_without_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aiosqlite.core.SimpleQueue", InlineQueue)
    monkeypatch.setattr("aiosqlite.core.Thread", Mock())


@pytest.fixture
async def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """The example reads its addresses when it is imported, so each test imports it anew."""
    provider = Provider()
    async with TestServer(provider.application()) as server:
        monkeypatch.setenv("PROVIDER_URL", f"http://127.0.0.1:{server.port}")
        monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/assistant.db")
        for name in ("database", "agent", "web"):
            sys.modules.pop(f"examples.assistant.{name}", None)
        database = import_module("examples.assistant.database")
        web = import_module("examples.assistant.web")
        await database.main()

        async def rows(model: Any) -> list[Any]:
            async with database.Session() as session:
                return [*await session.scalars(sqlalchemy.select(model))]

        def browser(token: str) -> Any:
            transport = httpx.ASGITransport(web.api)
            cookies = {"token": token}
            return httpx.AsyncClient(transport=transport, base_url="http://test", cookies=cookies)

        browsers = {each.name: browser(each.token) for each in await rows(database.Customer)}
        with eager(web.app) as jobs:
            yield SimpleNamespace(
                **browsers,
                stranger=browser("wrong"),
                app=web.app,
                jobs=jobs,
                provider=provider,
                sent=lambda: rows(database.SentMail),
            )
        await database.engine.dispose()


async def write_mail(browser: Any) -> str:
    """Returns the address of a new mail, once its agent has asked for approval or has ended."""
    created = await browser.post("/mails", json={"topic": "the invoice"})
    assert created.status_code == 202
    url = f"/mails/{created.json()['id']}"
    while True:
        mail = (await browser.get(url)).json()
        if mail["needs_approval"] or mail["outcome"]:
            return url
        await asyncio.sleep(0.1)


async def streamed(browser: Any, url: str, after: str = "") -> list[dict[str, str]]:
    response = await browser.get(f"{url}/tokens", headers={"Last-Event-ID": after})
    events = [event.splitlines() for event in response.text.split("\n\n") if "data: " in event]
    return [dict(line.split(": ", 1) for line in event) for event in events]


async def test_an_approved_draft_is_sent_once(service: Any) -> None:
    url = await write_mail(service.ann)
    draft = (await service.ann.get(url)).json()["texts"]["draft"]
    assert await service.sent() == []

    for status in (204, 409):
        response = await service.ann.post(f"{url}/approval", json={"approved": True})
        assert response.status_code == status

    assert (await service.ann.get(url)).json()["outcome"] == "sent"
    [sent] = await service.sent()
    assert sent.text == draft == "".join(service.provider.calls[1].answer)
    assert sent.approved_by.startswith("ann")


async def test_a_refused_draft_is_not_sent(service: Any) -> None:
    url = await write_mail(service.ann)
    await service.ann.post(f"{url}/approval", json={"approved": False})
    assert (await service.ann.get(url)).json()["outcome"] == "discarded"
    assert await service.sent() == []


async def test_the_tokens_resume_after_the_last_event(service: Any) -> None:
    url = await write_mail(service.ann)
    await service.ann.post(f"{url}/approval", json={"approved": True})
    events = await streamed(service.ann, url)
    outline, draft = service.provider.calls
    assert [json.loads(event["data"]) for event in events] == [
        *(["outline", token] for token in outline.answer),
        *(["draft", token] for token in draft.answer),
    ]
    assert await streamed(service.ann, url, after=events[9]["id"]) == events[10:]
    assert await streamed(service.ann, url, after="nonsense") == []


async def test_only_its_customer_reads_or_approves_a_mail(service: Any) -> None:
    url = await write_mail(service.ann)
    for browser, status in ((service.ben, 404), (service.stranger, 401)):
        assert (await browser.get(url)).status_code == status
        assert (await browser.get(f"{url}/tokens")).status_code == status
        response = await browser.post(f"{url}/approval", json={"approved": True})
        assert response.status_code == status
    assert (await service.ann.get(url)).json()["needs_approval"]


async def test_only_the_free_plan_runs_out(service: Any) -> None:
    for browser, outcome in ((service.ann, "budget spent"), (service.ben, None)):
        urls = [await write_mail(browser) for _ in range(5)]
        assert (await browser.get(urls[-1])).json()["outcome"] == outcome

    calls = service.provider.calls
    assert "overloaded" in {call.refusal for call in calls}
    billed = [call.billed_tokens for call in calls if call.user == "ann"]
    assert sum(billed[:-1]) < 400 <= sum(billed)
    assert (await service.app.client.limits.get("free", "ann")).spent == sum(billed)


async def test_the_page_learns_of_a_cancelled_job(service: Any) -> None:
    url = await write_mail(service.ann)
    await service.app.client.jobs.cancel(service.jobs[0].id)
    assert (await service.ann.get(url)).json()["outcome"] == "cancelled"
    assert len(await streamed(service.ann, url)) == 60
