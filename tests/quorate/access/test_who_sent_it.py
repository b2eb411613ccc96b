"""Jobs, replaced payloads, events and messages name the API key that has sent them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Worker
from tests.quorate.tenants.shared_worker_site import Site, running


@asynccontextmanager
async def person(site: Site, name: str, **options: Any) -> AsyncIterator[tuple[Client, str]]:
    """Yields a client with a new API key, and the label of that key."""
    key = await site.admin.access.create(name, role="admin", **options)
    async with Client(site.app.nodes, key=key.key) as client:
        yield client, f"{name} ({key.id})"


async def listed(client: Client, creator: str, **filters: Any) -> list[str]:
    jobs = client.jobs.iterate(created_by=creator, limit=2, **filters)
    return [job.id async for job in jobs][::-1]


async def submit_each_kind(client: Client) -> list[str]:
    jobs = [
        await client.submit("where", tags=["x"], metadata={"user": "1"}),
        await client.submit("record", {"text": "fail"}, max_retries=0),
        await client.submit("where", delay="1d", tags=["x"], metadata={"user": "1"}),
    ]
    await jobs[1].wait(30)
    return [job.id for job in jobs]


async def test_the_filter_finds_live_failed_and_finished_jobs(tmp_path: Path) -> None:
    async def check(admin: Client) -> None:
        assert await listed(admin, label) == await listed(admin, key_id) == of_ann
        assert await listed(admin, "ann (ops)") == of_ann + of_namesake
        assert await listed(admin, key_id, tag="x") == of_ann[::2]
        assert await listed(admin, key_id, metadata={"user": "1"}) == of_ann[::2]
        for status, job_id in zip(("completed", "failed", "pending"), of_ann, strict=True):
            assert await listed(admin, key_id, status=status) == [job_id]
        for nobody in ("ann", "ops", "x", key_id[:-1]):
            assert await listed(admin, nobody) == []

    async with (
        running(tmp_path, advertise="127.0.0.1:1") as site,
        person(site, "ann (ops)") as (ann, label),
        person(site, "ann (ops)", tenant="red") as (namesake, _),
    ):
        key_id = label[-13:-1]
        of_ann = await submit_each_kind(ann)
        await submit_each_kind(site.admin)
        of_namesake = await submit_each_kind(namesake)
        assert await listed(namesake, "ann (ops)") == of_namesake
        await site.admin.access.revoke(key_id)
        await check(site.admin)
    async with running(tmp_path, key=site.app.key, advertise="127.0.0.1:1") as site:
        await check(site.admin)


@pytest.mark.parametrize("options", [{}, {"delay": "5s"}, {"locks": ["door"]}], ids=str)
async def test_a_debounced_job_names_its_last_sender_and_keeps_its_place(
    tmp_path: Path, options: dict[str, Any]
) -> None:
    options = options | {"queue": "later"}
    debounced = options | {"key": "k", "on_conflict": "after"}
    async with (
        running(tmp_path) as site,
        person(site, "ann") as (ann, ann_label),
        person(site, "bob") as (bob, bob_label),
    ):
        first = await ann.submit("echo", "ann", **debounced)
        second = await ann.submit("echo", "other", **options)
        await bob.submit("echo", "bob", **debounced)
        await asyncio.sleep(1)
        async with Worker(site.app, queues=["later"], slots=1):
            job = await ann.jobs.get(first.id, wait=30)
            other = await ann.jobs.get(second.id, wait=30)
        assert (job.output, job.created_by) == ("bob", bob_label)
        assert other.created_by == ann_label
        assert "delay" in options or job.started_at <= other.started_at


async def test_the_audit_log_names_who_edited_a_payload(tmp_path: Path) -> None:
    async with running(tmp_path) as site, person(site, "bob") as (bob, label):
        _, failed, pending = await submit_each_kind(site.admin)
        await bob.transport.json("PATCH", f"/v1/jobs/{pending}", {"payload": {"text": "new"}})
        await bob.jobs.retry(failed, payload={"text": "new"})
        entries = (await bob.transport.json("GET", "/v1/audit"))["items"]
        targets = [entry["target"] for entry in entries if entry["by"] == label]
        assert targets == [f"jobs {failed}", f"jobs {pending}"]


@pytest.mark.parametrize("tenant", [None, "red"])
@pytest.mark.parametrize("delay", [0, 5], ids=["receivers wait", "receivers come later"])
async def test_receivers_name_the_sender_of_an_event_or_message(
    tmp_path: Path, tenant: str | None, delay: int
) -> None:
    steps = [{"id": "a", "wait_for": {"event": "paid"}}]
    async with (
        running(tmp_path) as site,
        person(site, "ann", tenant=tenant) as (ann, _),
        person(site, "bob", tenant=tenant) as (bob, label),
    ):
        listener = await ann.submit("listen", delay=delay)
        inbox = await ann.submit("inbox", delay=delay)
        flows = [await ann.workflows.submit("early", steps)]
        await asyncio.sleep(1)
        await bob.events.send("paid", 1)
        messages = f"/v1/jobs/{inbox.id}/messages"
        sent = await bob.transport.json("POST", messages, {"payload": "hello"})
        flows.append(await ann.workflows.submit("late", steps))
        await asyncio.sleep(10)
        senders = [(await ann.transport.json("GET", f"{messages}/{sent['id']}"))["sent_by"]]
        senders += [(await ann.workflows.get(flow.id)).steps[0].sent_by for flow in flows]
        senders += [(await ann.jobs.steps(job.id))[-1].by for job in (listener, inbox)]
        assert senders == [label] * 5
