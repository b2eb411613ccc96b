"""A circuit breaker opens when an HTTP client raises for an outage."""

import asyncio
from collections.abc import AsyncIterator
from email.message import Message
from typing import Any
from urllib.error import HTTPError

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import Client, Scheduler, Worker
from quorate.errors import JobFailed
from quorate.testing import eager, local_node

OUTAGES = (429, 502, 503, 504)
ERROR_TYPES = {
    "with_requests": "HTTPError",
    "with_httpx": "HTTPStatusError",
    "with_aiohttp": "ClientResponseError",
    "with_urllib": "HTTPError",
    "in_a_process": "HTTPError",
    "in_a_batch": "HTTPError",
}


class Service:
    url = ""
    status = 200

    async def respond(self, request: web.BaseRequest) -> web.Response:
        return web.Response(status=self.status)


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    found = Service()
    async with RawTestServer(found.respond, host="127.0.0.1") as server:
        found.url = str(server.make_url("/"))
        yield found


async def is_open(client: Client, task: str) -> bool:
    return (await client.task_names.get(task)).breaker_opened_at is not None


@pytest.mark.real
@pytest.mark.parametrize("task", ERROR_TYPES)
async def test_only_the_statuses_of_an_outage_open_the_breaker(service: Service, task: str) -> None:
    pytest.importorskip("requests")
    pytest.importorskip("httpx")
    from tests.quorate.limits.http_callers import app

    async with local_node() as url, Client(url) as client, Worker(app, nodes=url):
        await client.task_names.change(task, breaker=1)
        for status in (404, 500):
            service.status = status
            job = await client.submit(task, service.url, max_retries=0)
            assert (await job.wait(60)).error_type == ERROR_TYPES[task]
            assert not await is_open(client, task)
        for status in OUTAGES:
            service.status = status
            job = await client.submit(task, service.url, max_retries=0)
            assert (await job.wait(20)).status == "failed"
            assert await is_open(client, task)
            await client.task_names.close_breaker(task)


def unavailable() -> HTTPError:
    return HTTPError("/", 503, "Service Unavailable", Message(), None)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("case", ["breaker", "no breaker", "not retryable", "turned off"])
async def test_jobs_outlast_an_outage_only_behind_a_breaker(protocol: Any, case: str) -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        is_down = True

        @app.task(
            max_retries=1,
            non_retryable=[HTTPError] if case == "not retryable" else [],
            http_outages=False if case == "turned off" else None,
        )
        async def charge(order: int) -> None:
            if is_down:
                raise unavailable()

        await app.client.task_names.change("other" if case == "no breaker" else "charge", breaker=3)
        async with Worker(app, protocol=protocol):
            jobs = await charge.submit_many(range(12))
            await asyncio.sleep(40)
            is_down = False
            ended = [await job.wait(120) for job in jobs]
        expected = "completed" if case == "breaker" else "failed"
        assert {job.status for job in ended} == {expected}
        await app.close()


async def test_the_test_kit_reports_the_error() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(max_retries=0)
    async def charge() -> None:
        raise unavailable()

    with eager(app), pytest.raises(JobFailed, match="503"):
        await (await charge.submit()).result()
