"""An application, a bare `Client`, the command line and plain HTTP give the same results.

Each scenario prepares its case over HTTP, and then acts through one interface. Its subject is a
request whose wrong result would be easy to miss.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
import pytest

from quorate import Client, NonRetryable, QuorateError, Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node

REFUSED = "refused"
USAGE_ERROR = 2
FALLBACK = [
    {"id": "pay", "name": "echo", "payload": "fail"},
    {"id": "tell", "name": "echo", "payload": "x", "after": [{"step": "pay", "on": "failure"}]},
]
PIPELINE = {
    "schedule": "* * * * *",
    "workflow": {"name": "load", "steps": [{"id": "load", "name": "echo", "payload": "x"}]},
}


@dataclass
class Site:
    interface: str
    url: str
    session: aiohttp.ClientSession
    client: Client
    capsys: pytest.CaptureFixture[str]

    async def http(self, route: str, body: Any = None) -> Any:
        """Sends a request without any of the SDK's headers."""
        method, path = route.split()
        async with self.session.request(method, self.url + path, json=body) as response:
            assert response.status < 500
            return await response.json(content_type=None) if response.ok else REFUSED

    async def act(
        self, python: Callable[[Client], Awaitable[Any]], words: str, route: str, body: Any = None
    ) -> Any:
        """Makes one request in the form of this test's interface, and returns its answer."""
        if self.interface == "http":
            return await self.http(route, body)
        if self.interface == "command line":
            return await self._command(words)
        try:
            return msgspec.to_builtins(await python(self.client), enc_hook=repr)
        except QuorateError:
            return REFUSED

    async def _command(self, words: str) -> Any:
        self.capsys.readouterr()
        code = await asyncio.to_thread(main, [*words.split(), "--nodes", self.url, "--json"])
        assert code != USAGE_ERROR
        return REFUSED if code else [*map(json.loads, self.capsys.readouterr().out.splitlines())]


@pytest.fixture(params=["application", "client", "command line", "http"])
async def site(
    request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> AsyncIterator[Site]:
    async with local_node() as url, aiohttp.ClientSession() as session:
        app = Scheduler(url, name="shop")

        @app.task(name="echo")
        async def echo(value: Any) -> Any:
            if value == "fail":
                raise NonRetryable("as requested")
            return value

        async with app.client, Client(url) as bare, Worker(app, queues=["default", "mail.high"]):
            client = app.client if request.param == "application" else bare
            yield Site(request.param, url, session, client, capsys)


def items(answer: Any) -> list[dict[str, Any]]:
    return list(answer["items"] if isinstance(answer, dict) else answer)


async def test_a_mistyped_tenant_deletes_no_dead_letters(site: Site) -> None:
    await site.http("POST /v1/jobs", {"name": "echo", "payload": "fail", "queue": "mail.high"})
    await asyncio.sleep(1)
    answer = await site.act(
        lambda client: client.access.delete_tenant("mail"),
        "access delete mail",
        "DELETE /v1/tenants/mail",
    )
    assert answer == REFUSED
    assert len(items(await site.http("GET /v1/dlq"))) == 1


async def test_a_unique_key_covers_one_queue_of_a_tenant(site: Site) -> None:
    await site.http("PUT /v1/tenants/red", {})
    for queue in ("red.a", "red.b", "red.b"):
        await site.act(
            lambda client, queue=queue: client.submit("mail", queue=queue, key="order-7"),
            f"submit mail --queue {queue} --key order-7",
            "POST /v1/jobs",
            {"name": "mail", "queue": queue, "unique_key": "order-7"},
        )
    jobs = items(await site.http("GET /v1/jobs"))
    assert sorted(job["queue"] for job in jobs) == ["red.a", "red.b"]


async def test_a_search_finds_a_job_whose_key_has_expired(site: Site) -> None:
    body = {"name": "echo", "payload": "x", "unique_key": "order-7", "unique_ttl_seconds": 1}
    job = await site.http("POST /v1/jobs", body)
    await asyncio.sleep(60)
    found = await site.act(
        lambda client: client.jobs.list(name="echo", key="order-7"),
        "jobs list --name echo --unique-key order-7",
        "GET /v1/jobs?name=echo&unique_key=order-7",
    )
    assert [each["job_id"] for each in items(found)] == [job["job_id"]]


async def test_a_step_after_a_failure_does_not_hide_the_failure(site: Site) -> None:
    await site.http("PUT /v1/templates/order", {"workflow": {"name": "order", "steps": FALLBACK}})
    await site.act(
        lambda client: client.workflows.submit("order", FALLBACK),
        "templates run order",
        "POST /v1/workflows",
        {"name": "order", "steps": FALLBACK},
    )
    await asyncio.sleep(5)
    assert [run["status"] for run in items(await site.http("GET /v1/workflows"))] == ["failed"]


async def test_an_incomplete_fan_out_is_not_marked_as_completed(site: Site) -> None:
    steps = [
        {"id": "map", "name": "echo", "each": ["x", "fail"], "payload": {"$item": True}},
        {"id": "sum", "name": "echo", "payload": {"value": {"$output": "map"}}, "after": ["map"]},
    ]
    run = (await site.http("POST /v1/workflows", {"name": "report", "steps": steps}))["id"]
    await asyncio.sleep(5)
    answer = await site.act(
        lambda client: client.workflows.mark(run, "map"),
        f"workflows mark {run} map completed",
        f"POST /v1/workflows/{run}/mark",
        {"step": "map", "status": "completed"},
    )
    assert answer == REFUSED
    body = {"step": "map", "status": "completed", "allow_partial": True}
    assert await site.http(f"POST /v1/workflows/{run}/mark", body) != REFUSED


async def test_a_pipelines_dates_include_the_missing_ones(site: Site) -> None:
    await site.http(
        "PUT /v1/schedules/load", {"every_seconds": 5, "workflow": PIPELINE["workflow"]}
    )
    await asyncio.sleep(6)
    await site.http("POST /v1/schedules/load/pause", {})
    await asyncio.sleep(10)
    await site.http("POST /v1/schedules/load/resume", {})
    await asyncio.sleep(6)
    found = await site.act(
        lambda client: client.schedules.dates("load"),
        "schedules dates load",
        "GET /v1/schedules/load/dates",
    )
    assert {each["status"] for each in items(found)} == {"completed", "missing"}
