"""Whatever child the job of an encrypted tenant creates, its payload never reaches a node's disk
as plain text, and arrives unchanged."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from left_on_disk import pieces

from quorate import Client, Context, Worker, outside_tenant
from quorate.errors import Conflict
from tests.quorate.tenants.shared_worker_site import Site, result, running

PLANTED = "planted"  # Starts every text that must not be found on disk.
Way = Callable[[Site, Context, str], Awaitable[Any]]
WAYS: dict[str, Way] = {}
# An event outside the tenant is no child, and stays readable for the conditions of workflows.
EVENTS = {"event_for_workflow", "event_for_rule", "event_for_function"}


def way(function: Way) -> Way:
    """Registers a way in which a job gives `text` to the task `record`."""
    WAYS[function.__name__] = function
    return function


@way
async def submit(site: Site, _: Context, text: str) -> None:
    await site.app.submit("record", {"text": text})


@way
async def submit_to_common_queue(site: Site, _: Context, text: str) -> None:
    await site.app.submit("record", {"text": text}, queue="billing", key="k")


@way
async def submit_many(site: Site, _: Context, text: str) -> None:
    await site.app.submit_many([("record", {"text": text})] * 100)


@way
async def call(site: Site, ctx: Context, text: str) -> None:
    await ctx.call("child", "record", {"text": text})


@way
async def follow_up(site: Site, _: Context, text: str) -> None:
    body = {"name": "where", "on_success": {"name": "record", "payload": {"text": text}}}
    await site.app.client.transport.json("POST", "/v1/jobs", body)


@way
async def workflow(site: Site, _: Context, text: str) -> None:
    payload = {"text": text, "job": {"$output": "a"}}
    second = {"id": "b", "name": "record", "after": ["a"], "payload": payload}
    await site.app.client.workflows.submit("flow", [{"id": "a", "name": "where"}, second])


@way
async def fan_out(site: Site, _: Context, text: str) -> None:
    step = {"id": "a", "name": "record", "each": [{"text": text}]}
    await site.app.client.workflows.submit("fan", [step])


@way
async def event_for_workflow(site: Site, _: Context, text: str) -> None:
    wait = {"id": "a", "wait_for": {"event": "ready"}}
    await site.app.client.workflows.submit(
        "w", [wait, {"id": "b", "name": "record", "after": ["a"]}]
    )
    await site.app.client.events.send("ready", {"text": text})


@way
async def event_for_rule(site: Site, _: Context, text: str) -> None:
    rule = {"event": "paid", "job": {"name": "on_event"}}
    await site.app.client.transport.json("PUT", "/v1/rules/on-paid", rule)
    await site.app.client.events.send("paid", {"text": text})


@way
async def event_for_function(site: Site, _: Context, text: str) -> None:
    await site.app.submit("await_event")
    await site.app.client.events.send("shipped", text)


@way
async def template(site: Site, _: Context, text: str) -> None:
    job = {"name": "record", "payload": {"text": {"$param": "text"}}}
    body = {"parameters": {"text": {"type": "string"}}, "job": job}
    request = site.app.client.transport.json
    await request("PUT", "/v1/templates/note", body)
    await request("POST", "/v1/templates/note/submit", {"parameters": {"text": text}})


@way
async def message(site: Site, _: Context, text: str) -> None:
    await site.app.messages.send(site.app.tasks["inbox"].job(key="box"), text)


@way
async def schedule(site: Site, _: Context, text: str) -> None:
    body = {"name": "record", "schedule": "0 0 1 1 *", "payload": {"text": text}}
    await site.app.client.transport.json("PUT", "/v1/schedules/yearly", body)
    await site.app.client.schedules.trigger("yearly")


@way
async def changed_payload(site: Site, _: Context, text: str) -> None:
    job = await site.app.submit("record", {"text": "fail"}, max_retries=0)
    await job.wait(30)
    await site.app.client.jobs.retry(job.id, payload={"text": text})


def plain_texts(folder: Path) -> set[str]:
    data = [content for _, content in pieces(folder / "data")]
    return {name for name in WAYS if any(f"{PLANTED}-{name}!".encode() in each for each in data)}


async def use_all_ways(site: Site, queue: str, *, is_outside: bool = False) -> None:
    async def body(ctx: Context) -> None:
        with outside_tenant() if is_outside else nullcontext():
            for name, create in WAYS.items():
                await create(site, ctx, f"{PLANTED}-{name}!")

    await site.run(body, queue)
    await asyncio.sleep(5)
    assert site.recorded == {f"{PLANTED}-{name}!" for name in WAYS}


@pytest.mark.parametrize("is_outside", [False, True])
async def test_no_way_stores_plain_text(is_outside: bool, tmp_path: Path) -> None:
    async with running(tmp_path) as site, Worker(site.app, queues=["red.billing"]):
        await use_all_ways(site, "red.default", is_outside=is_outside)
    assert plain_texts(tmp_path) <= (EVENTS if is_outside else set())


async def test_the_search_finds_the_payloads_of_an_unencrypted_tenant(tmp_path: Path) -> None:
    async with running(tmp_path) as site, Worker(site.app, queues=["blue.billing"]):
        await use_all_ways(site, "blue.default")
    assert plain_texts(tmp_path) == WAYS.keys()


async def child_of_red(site: Site, **options: Any) -> str:
    async def body(_: Context) -> str:
        return (await site.app.submit("record", {"text": f"{PLANTED}-submit!"}, **options)).id

    return str(await site.run_outside(body))


async def test_another_tenant_reads_and_clones_what_was_sent_to_it(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        job_id = await child_of_red(site, queue="blue.default")
        key = await site.admin.access.create("reader", role="admin", tenant="blue")
        async with Client(site.app.nodes, key=key.key) as blue:
            assert (await blue.jobs.get(job_id, wait=30)).payload == {"text": f"{PLANTED}-submit!"}
            site.recorded.clear()
            await blue.jobs.get((await blue.jobs.clone(job_id)).id, wait=30)
        assert site.recorded == {f"{PLANTED}-submit!"}
    assert plain_texts(tmp_path) == set()


async def test_a_tenant_is_deleted_only_when_no_waiting_work_needs_its_key(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        job_id = await child_of_red(site, delay="1d")
        with pytest.raises(Conflict, match=f"has created job {job_id} outside the tenant"):
            await site.admin.access.delete_tenant("red")
        await site.admin.access.delete_tenant("green")
        await site.admin.jobs.cancel(job_id)
        await site.run_outside(lambda ctx: schedule(site, ctx, "text"))
        await asyncio.sleep(1)
        with pytest.raises(Conflict, match="has created schedule yearly outside the tenant"):
            await site.admin.access.delete_tenant("red")
        await site.admin.schedules.delete("yearly")
        await site.admin.access.delete_tenant("red")


async def dead_letter(site: Site, _: Context) -> None:
    await (await site.app.submit("record", {"text": "fail"}, max_retries=0)).wait(30)


async def waiting_follow_up(site: Site, _: Context) -> None:
    follow_up = {"name": "record", "payload": {"text": "later"}}
    body = {"name": "unserved", "on_success": follow_up}
    await site.app.client.transport.json("POST", "/v1/jobs", body)


async def unread_message(site: Site, _: Context) -> None:
    await site.app.messages.send(site.app.tasks["inbox"].job(key="box"), "text", topic="other")


@pytest.mark.parametrize(
    ("create", "named"),
    [(dead_letter, "dead letter"), (waiting_follow_up, "follow-up"), (unread_message, "message")],
)
async def test_a_deletion_is_refused_for_each_kind_of_work_that_may_still_run(
    tmp_path: Path, create: Callable[[Site, Context], Awaitable[None]], named: str
) -> None:
    async with running(tmp_path) as site:
        await site.run_outside(lambda ctx: create(site, ctx))
        with pytest.raises(Conflict, match=f"{named} .* outside the tenant"):
            await site.admin.access.delete_tenant("red")


async def test_finished_work_never_runs_again_without_the_deleted_key(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        finished = await child_of_red(site)
        cancelled = await child_of_red(site, delay="5s")
        await site.admin.jobs.cancel_many([cancelled])
        await asyncio.sleep(1)
        (entry, *_) = (await site.admin.transport.json("GET", "/v1/undo"))["items"]
        await site.admin.access.delete_tenant("red")
        site.recorded.clear()
        with pytest.raises(Conflict, match="Give the clone a new payload"):
            await site.admin.jobs.clone(finished)
        await site.admin.transport.json("POST", f"/v1/undo/{entry['id']}", {})
        await asyncio.sleep(10)
        job = await site.admin.jobs.get(cancelled)
        assert (job.status, job.error_type, site.recorded) == ("failed", "key_deleted", set())


async def test_a_child_waits_while_the_leader_lacks_the_key(tmp_path: Path) -> None:
    settings = {"advertise": "127.0.0.1:1"}
    async with running(tmp_path, **settings) as site:
        job_id = await child_of_red(site, delay="10s")
        key = site.app.key
    async with running(tmp_path, key=key, encrypted=("green",), **settings) as site:
        await result(site.where.submit(delay="20s"))
        assert site.recorded == set()
        (tmp_path / "keys").write_text(f"red={'cd' * 32}")
        await site.admin.jobs.get(job_id, wait=60)
        assert site.recorded == {f"{PLANTED}-submit!"}


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_a_condition_reads_a_common_event(tmp_path: Path, is_waiting: bool) -> None:
    edge = {"step": "a", "when": {"pointer": "/is_paid", "op": "==", "value": True}}
    then = {"id": "b", "name": "record", "payload": {"text": "paid"}, "after": [edge]}
    steps = [{"id": "a", "wait_for": {"event": "e"}}, then]
    async with running(tmp_path) as site:
        if is_waiting:
            await site.admin.workflows.submit("flow", steps)
        await site.run_outside(lambda _: site.app.client.events.send("e", {"is_paid": True}))
        if not is_waiting:
            await site.admin.workflows.submit("flow", steps)
        await asyncio.sleep(5)
        assert site.recorded == {"paid"}
