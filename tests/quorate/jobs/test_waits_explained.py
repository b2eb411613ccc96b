"""Tests that a waiting caller learns the reason, such as a missing worker or a cluster outage."""

import asyncio
import sys
from unittest.mock import AsyncMock, Mock

import pytest

from quorate import Client, ResultTimeout, RetryLater, Scheduler, Unavailable, Worker
from quorate.application.context import CURRENT, Context
from quorate.clients.connection import default_retry_duration as patience
from quorate.clients.connection.default_retry_duration import WEB_SERVERS
from quorate.clients.handle import Handle
from quorate.errors import NotFound
from quorate.testing import local_node


@pytest.mark.usefixtures("no_pauses")
async def test_a_job_that_no_worker_knows_says_so(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.clients.handle.FIRST_POLL_SECONDS", 0.05)
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def send_mail() -> None: ...

        async with Worker(app) as worker:
            await worker.registered.wait()
            told = "no worker serves queue default and runs sendmail; did you mean send_mail?"
            for _ in range(2):
                job = await app.submit("sendmail")
                with pytest.raises(ResultTimeout, match=f"still pending: {told[:-1]}"):
                    await job.result(0.2)
            (warning,) = [text for text in caplog.messages if "waits" in text]  # once
            assert warning.endswith(f"(sendmail) waits: {told}")
        await app.close()


async def test_a_deferred_job_explains_its_reason() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def ask() -> None:
            raise RetryLater("1h", "the shop is closed")

        async with Worker(app), asyncio.timeout(60):
            job = await ask.submit()
            while " due " not in (told := (await job.why()).explanation):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert told.startswith("attempt 1 failed (the shop is closed); the next one is due at ")
        await app.close()


async def test_a_handle_says_whether_its_job_is_new() -> None:
    async with local_node() as url, Client(url) as client:
        first = await client.submit("t", key="k")
        again = await client.submit("t", key="k")
        assert (first.is_new, again.is_new, again.id) == (True, False, first.id)
        assert client.handle(first.id).is_new is None


@pytest.mark.usefixtures("no_pauses")
async def test_web_requests_learn_soon_that_the_cluster_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(patience, "WEB_SERVERS", WEB_SERVERS)  # conftest.py has emptied the list.
    for name in WEB_SERVERS:
        monkeypatch.delitem(sys.modules, name, raising=False)
    assert patience.default_seconds() == 30.0
    monkeypatch.setitem(sys.modules, "gunicorn", sys)
    assert patience.default_seconds() == 2.0
    token = CURRENT.set(lambda: Context(1, 1, "job"))
    assert patience.default_seconds() == 30.0  # No web request waits for a job's calls.
    CURRENT.reset(token)
    monkeypatch.setattr(patience, "WEB_SECONDS", 0.2)
    async with Client("http://127.0.0.1:1,http://127.0.0.1:2") as client:
        with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1.*; .*127\.0\.0\.1:2"):
            await client.submit("t")


async def test_a_program_without_a_cluster_is_told_how_to_start_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("QUORATE_NODES", raising=False)  # The network of this test is in memory.
    async with Client(retry_seconds=1) as client:
        with pytest.raises(Unavailable, match=r"^No local cluster is running. Start one with"):
            await client.submit("t")


async def test_a_failed_request_for_the_reason_is_repeated_and_not_replaced_by_a_guess(
    caplog: pytest.LogCaptureFixture,
) -> None:
    view = Mock(finished=False, reason="no_worker", queue="mail")
    view.name = "send"
    client = Mock()
    client.waiter.is_crowded = False
    client.waiter.wait = AsyncMock(side_effect=[view, view, view, Mock(finished=True)])
    gone, answer = NotFound("gone", code="unknown_job"), Mock(explanation="w1 lacks a label")
    client.jobs.why = AsyncMock(side_effect=[Unavailable("no leader"), gone, answer])
    await Handle(client, "1")._wait(None)
    assert caplog.messages == ["job 1 (send) waits: w1 lacks a label"]
