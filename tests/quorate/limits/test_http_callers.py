"""A task's limit keys hold for callers that have no task object, or the response warns them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from pydantic import BaseModel, Field

from quorate import Argument, Context, NonRetryable, Scheduler, Worker
from quorate.application.manifest import manifest_of
from quorate.errors import TaskDefinitionError
from quorate.testing import local_node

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


@app.task()
async def echo(value: Any) -> Any:
    return value


@app.task(keys={"customer": Argument("job.output")})
async def notify(job: dict[str, Any]) -> None:
    pass


@app.task(keys={"customer": Argument("customer")})
async def ship(ctx: Context, customer: str) -> None:
    await ctx.run("pack", asyncio.sleep, 0)
    if customer == "old":
        raise NonRetryable("no such customer")


@app.task(max_retries=0)
async def order(ctx: Context, customer: str) -> None:
    await ctx.call("ship", ship, customer)


def billing(customer: Any) -> dict[str, Any]:
    return {"customer": customer, "cents": 1}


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

    async def get(self, path: str) -> Any:
        return await self.send(path, method="GET")

    async def dead_letter(self, customer: str) -> Any:
        job = await self.submit("bill", {"customer": customer, "cents": "x"}, max_retries=0)
        assert (await self.get(f"jobs/{job['id']}?wait=60s"))["status"] == "failed"
        return job["id"]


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
    task = other.task(keys={"customer": Argument(path)})(summarise.function)
    with pytest.raises(TaskDefinitionError, match=path):
        manifest_of(other, None)
    with pytest.raises(TaskDefinitionError, match=path):
        task.job(Page())
    with pytest.raises(TaskDefinitionError, match=path):
        summarise.job(Page(), keys={"customer": Argument(path)})


@pytest.mark.parametrize("key", [Argument("account"), lambda account: account])
@pytest.mark.parametrize("default", ["main", Field(default="main")])
def test_a_default_gives_the_key_in_python(key: Any, default: Any) -> None:
    def among(number: int, account: str | None = default) -> None: ...
    def alone(account: str = default) -> None: ...

    declare = Scheduler(name="other").task(keys={"account": key})
    task = declare(among)
    assert task.job(1).keys == declare(alone).job().keys == {"account": "main"}
    assert task.job(1, "side").keys == {"account": "side"}
    assert task.job(1, None).keys is None


def test_a_missing_extra_keyword_is_refused() -> None:
    @Scheduler(name="other").task(keys={"account": Argument("acount")})
    def sync(**fields: str) -> None: ...

    with pytest.raises(TaskDefinitionError, match="no argument `acount`"):
        sync.job(account="main")
    assert sync.job(acount="main").keys == {"account": "main"}


async def change_payload(http: Caller, way: str, payload: Any) -> Any:
    """Gives a job of the customer `old` another payload, and returns the resulting job's id."""
    change = {"payload": payload}
    if way == "trigger":
        schedule = {"name": "bill", "payload": billing("old"), "schedule": "0 3 1 1 *"}
        await http.send("schedules/s", schedule, "PUT")
        return (await http.send("schedules/s/trigger", change))["job_id"]
    if way == "debounce":
        options = {"unique_key": "k", "on_conflict": "after", "delay_seconds": 1}
        await http.submit("bill", billing("old"), **options)
        return (await http.submit("bill", payload, **options))["id"]
    if way == "patch":
        job = await bill.with_options(delay=1).submit("old", 1)
        return (await http.send(f"jobs/{job.id}", change, "PATCH"))["id"]
    job_id = await http.dead_letter("old")
    if way in ("clone", "retry"):
        return (await http.send(f"jobs/{job_id}/{way}", change))["id"]
    await http.send("dlq/replay", {"ids": [job_id], way: payload})
    return job_id


async def test_a_changed_payload_gets_the_pause_of_its_customer(http: Caller) -> None:
    await app.client.limits.pause("customer", "new")
    found = {}
    for way in "patch", "clone", "retry", "payload", "payload_merge", "trigger", "debounce":
        job = await http.get(f"jobs/{await change_payload(http, way, billing('new'))}?wait=3s")
        found[way] = job["status"], job["keys"]
    assert found == dict.fromkeys(found, ("pending", {"customer": "new"}))


async def test_a_change_keeps_the_other_keys(http: Caller) -> None:
    job = await http.submit("summarise", {"customer": "a"}, delay_seconds=60)

    async def patch(**fields: Any) -> Any:
        return await http.send(f"jobs/{job['id']}", fields, "PATCH")

    without = await patch(payload={})
    assert without["keys"] == {"api": "openai"}
    assert "payload.customerId" in without["warnings"][0]
    changed = await patch(payload={"customer": "b"})
    assert changed["keys"] == {"api": "openai", "customer": "b"}
    own = {"customer": "own"}
    assert (await patch(payload={"customer": "c"}, keys=own))["keys"] == own
    assert (await patch(payload={"customerId": "c"}))["keys"] == own


async def test_a_resumed_call_gets_the_key_of_its_new_arguments(http: Caller) -> None:
    job = await order.submit("old")
    await job.wait(60)
    await http.send(f"jobs/{job.id}/retry", {"payload": {"customer": "new"}})
    await job.result()
    (child,) = (await http.get("jobs?name=ship"))["items"]
    assert child["keys"] == {"customer": "new"}


async def test_undoing_a_replay_restores_the_keys(http: Caller) -> None:
    ids = [await http.dead_letter(name) for name in "ab"]

    async def customers() -> list[str]:
        return [(await http.get(f"jobs/{each}"))["keys"]["customer"] for each in ids]

    replay = {"ids": ids, "payload": billing("b"), "delay_seconds": 60}
    answer = await http.send("dlq/replay", replay)
    assert await customers() == ["b", "b"]
    await http.send(f"undo/{answer['undo']}", {})
    assert await customers() == ["a", "b"]


async def test_items_and_outputs_give_keys(http: Caller) -> None:
    await app.client.limits.pause("customer", "paused")
    item = billing({"$item": True})
    steps = [
        {"id": "a", "name": "echo", "payload": "output", "on_success": {"name": "notify"}},
        {"id": "b", "name": "bill", "payload": billing({"$output": "a"}), "after": ["a"]},
        {"id": "c", "name": "bill", "payload": item, "each": ["paused"] * 40 + ["item"]},
        {"id": "d", "name": "echo", "payload": [billing("whole")]},
        {"id": "e", "name": "bill", "each": "d"},
        {"id": "f", "name": "bill", "payload": item, "each": ["x"], "keys": {"customer": "own"}},
    ]
    assert "warnings" not in await http.send("workflows", {"name": "w", "steps": steps})
    await asyncio.sleep(2)
    jobs = (await http.get("jobs?status=completed&limit=100"))["items"]
    customers = sorted(job["keys"]["customer"] for job in jobs if job["name"] != "echo")
    assert customers == ["first", "item", "output", "output", "own", "whole"]


async def test_a_migration_gives_each_job_its_own_key(http: Caller) -> None:
    async def publish(priority: int) -> None:
        job = {"name": "bill", "payload": billing({"$param": "to"}), "priority": priority}
        await http.send("templates/t", {"parameters": {"to": {}}, "job": job}, "PUT")

    await app.client.queues.pause("default")
    await publish(5)
    jobs = [await app.client.templates.submit("t", {"to": name}) for name in "ab"]
    await publish(3)
    await http.send("templates/t/activate", {"version": 2, "pending": True})
    views = [await http.get(f"jobs/{job.id}") for job in jobs]
    assert [(each["priority"], each["keys"]["customer"]) for each in views] == [(3, "a"), (3, "b")]


async def test_steps_follow_ups_and_schedules_warn(http: Caller) -> None:
    known = {"name": "echo", "payload": 1}
    yearly = {"schedule": "0 3 1 1 *"}
    for name, advice in ("summarize", "Did you mean summarise?"), ("bill", "payload.customer"):
        job = {"name": name, "payload": {}}
        followed = {**known, "on_failure": {"name": "simulate", "on_success": job}}
        workflow = {"name": "w", "steps": [{"id": "a", **job}, {"id": "b", **job}]}
        for request in [
            ("jobs", followed),
            ("jobs/batch", [known, followed]),
            ("workflows", workflow),
            ("workflows", {"name": "w", "steps": [{"id": "a", **known, "undo": job}]}),
            ("jobs", job | yearly),
            ("schedules", followed | yearly),
            ("schedules", {"workflow": workflow, **yearly}),
            ("schedules/s", job | yearly, "PUT"),
        ]:
            (warning,) = (await http.send(*request))["warnings"]
            assert advice in warning


async def test_a_batch_returns_public_ids_on_request(http: Caller) -> None:
    job = {"name": "echo", "payload": 1}
    assert "public_ids" not in await http.send("jobs/batch", [job])
    for jobs in [job], [job, {}, {**job, "unique_key": "k"}]:
        answer = await http.send("jobs/batch?public_ids=true", jobs)
        expected = [each and await app.handle(each).public_id() for each in answer["ids"]]
        assert answer["public_ids"] == expected


async def test_a_restricted_key_reads_the_contracts_of_its_queues(http: Caller) -> None:
    http.headers = {"Authorization": f"Bearer {(await http.send('access/init', {}))['key']}"}
    own = await http.send("keys", {"name": "a", "role": "submitter", "queues": ["default"]})
    other = await http.send("keys", {"name": "b", "role": "submitter", "queues": ["other"]})
    http.headers = {"Authorization": f"Bearer {own['key']}"}
    assert "bill" in (await http.get("apps/shop/contracts"))["tasks"]
    http.headers = {"Authorization": f"Bearer {other['key']}"}
    with pytest.raises(AssertionError, match="unknown_application"):
        await http.get("apps/shop/contracts")
