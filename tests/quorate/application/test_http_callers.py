"""A task's limit keys hold for callers that have no task object, or the response warns them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from pydantic import BaseModel, Field

from quorate import Argument, Scheduler, Worker
from quorate.application.manifest import manifest_of
from quorate.clients.manifests_for_older_nodes import send_version
from quorate.errors import QuorateError, TaskDefinitionError
from quorate.testing import local_node
from quorate.wire.applications import VersionRequest

pytestmark = pytest.mark.slow

app = Scheduler(name="shop")


class Page(BaseModel):
    customer: str | int | None = Field(default=None, alias="customerId")


@app.task(keys={"customer": Argument("page.customer"), "api": "openai"}, costs={"customer": 2})
async def summarise(page: Page) -> None:
    await asyncio.sleep(1)


@app.task(keys={"customer": Argument("customer")})
async def bill(customer: str, cents: int) -> None:
    pass


@app.task(keys={"customer": lambda page: page.customer})
async def translate(page: Page) -> None:
    pass


class Caller:
    """Sends each request on a new connection, so that the fast path can take it."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.headers: dict[str, str] = {}

    async def send(self, path: str, body: Any = None, method: str = "POST") -> Any:
        url = f"{self.url}/v1/{path}"
        async with aiohttp.request(method, url, json=body, headers=self.headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def submit(self, name: str, payload: Any, **options: Any) -> Any:
        return await self.send("jobs", {"name": name, "payload": payload, **options})


@pytest.fixture
async def http() -> AsyncIterator[Caller]:
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app):
            await (await bill.submit("first", 1)).result()
            yield Caller(url)
        await app.close()


async def test_the_jobs_of_one_customer_run_one_at_a_time(http: Caller) -> None:
    await app.client.limits.set("customer", concurrency=1)
    answers = [await http.submit("summarise", {"customer": "c1"}) for _ in range(4)]
    assert not any("warnings" in each for each in answers)
    jobs = [await app.handle(public_id=each["public_id"]).wait(60) for each in answers]
    times = [at for job in jobs for at in (job.started_at, job.finished_at) if at]
    assert len(times) == 8
    assert times == sorted(times)


async def test_every_spelling_gives_the_key_that_the_sdk_gives(http: Caller) -> None:
    for value in ("c1", "Zoë", 7, "", " c\n", "x" * 200):
        expected = (await (await summarise.submit(Page(customerId=value))).job()).keys
        assert {*(expected or ())} == {"api", "customer"}
        for payload in {"customer": value}, {"customerId": value}, {"page": {"customer": value}}:
            assert (await http.submit("summarise", payload))["keys"] == expected


async def test_only_a_key_of_the_same_name_replaces_it(http: Caller) -> None:
    payload = {"customer": "c1", "cents": 1}
    for keys in {"zone": "eu"}, {"customer": "c2"}, {}:
        answer = await http.submit("bill", payload, keys=keys)
        assert answer["keys"] == {"customer": "c1", **keys}
        assert answer["public_id"] == await app.handle(answer["id"]).public_id()


async def test_each_job_of_a_batch_has_its_own_key(http: Caller) -> None:
    payloads = [{"customer": name, "cents": 1} for name in "abc"]
    jobs = [{"name": "bill", "payload": payload} for payload in payloads]
    compact = {"like": {"name": "bill"}, "payloads": payloads}
    for body in jobs, compact, [{**job, "metadata": {"a": "b"}} for job in jobs]:
        answer = await http.send("jobs/batch", body)
        assert not answer.get("warnings")
        keys = [(await app.handle(each).job()).keys for each in answer["ids"]]
        assert keys == [{"customer": name} for name in "abc"]


async def test_schedules_steps_and_follow_ups_get_the_key(http: Caller) -> None:
    def job(customer: str) -> dict[str, Any]:
        return {"name": "bill", "payload": {"customer": customer, "cents": 1}}

    await http.send("schedules/s", {**job("old"), "schedule": "0 3 1 1 *"}, "PUT")
    await http.send("schedules/s", {"payload": job("schedule")["payload"]}, "PATCH")
    await http.send("schedules/s/trigger", {})
    await http.send("workflows", {"name": "w", "steps": [{"id": "a", **job("step")}]})
    await http.send("jobs", {**job("job"), "on_success": job("follow-up")})
    await asyncio.sleep(2)
    listed = (await http.send("jobs", method="GET"))["items"]
    customers = {each["keys"]["customer"] for each in listed}
    assert customers == {"first", "schedule", "step", "job", "follow-up"}


async def test_the_response_warns(http: Caller) -> None:
    for name, advice in [
        ("translate", "quorate.Argument"),
        ("summarise", "payload.customerId"),
        ("summarize", "Did you mean summarise?"),
        ("other", "deploy the task"),
    ]:
        job = {"name": name, "payload": {}}
        for path, body in ("jobs", job), ("jobs/batch", [job]), ("jobs/batch", [job, job]):
            (warning,) = (await http.send(path, body))["warnings"]
            assert advice in warning
    assert "warnings" not in await http.submit("translate", {}, keys={"customer": "c1"})
    assert "warnings" not in await http.submit("simulate", {})


async def test_a_tenant_has_its_own_keys_and_learns_no_other_names(http: Caller) -> None:
    admin = {"Authorization": f"Bearer {(await http.send('access/init', {}))['key']}"}
    http.headers = admin
    red = await http.send("keys", {"name": "red", "role": "admin", "tenant": "red"})
    http.headers = {"Authorization": f"Bearer {red['key']}"}
    tasks = {"mail": {"key_paths": {"customer": [["to"]]}}}
    await http.send("tasks", {"tasks": tasks, "queues": ["default"]})
    assert (await http.submit("mail", {"to": "a"}))["keys"] == {"customer": "a"}
    assert "warnings" not in await http.submit("summarize", {})
    http.headers = admin
    answer = await http.submit("mail", {"to": "a"}, queue="red.default")
    assert answer["keys"] == {"red.customer": "a"}


@pytest.mark.parametrize("path", ["pag.customer", "page.custommer", "page", "page.customer.id"])
def test_a_wrong_path_is_refused(path: str) -> None:
    other = Scheduler(name="other")
    other.task(keys={"customer": Argument(path)})(summarise.function)
    with pytest.raises(TaskDefinitionError, match=path):
        manifest_of(other, None)


async def test_an_older_cluster_gets_no_paths() -> None:
    async def send(request: VersionRequest) -> bytes:
        options = b"".join(task.options for task in request.manifest.tasks.values())
        if b"key_paths" in options:
            raise QuorateError("too new", code="feature_level")
        return options

    assert b"openai" in await send_version(send, VersionRequest(manifest_of(app, None)))
