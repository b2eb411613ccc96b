"""Tests that an encrypted tenant's payloads, outputs and logs never reach a disk as plain text, and
that encryption is transparent to authorised clients."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import ClientSession
from left_on_disk import pieces

from cluster.actors.dispatch import assignment_delivery
from cluster.actors.maintenance import backup_scheduler
from cluster.history import History
from quorate import Client, Context, JobFailed, Scheduler, Worker
from quorate.errors import Conflict, NotFound, QuorateError
from quorate.testing import free_port, local_node
from quorate.wire.triggered_jobs import StartedRequest

FIRST, SECOND = "ab" * 32, "cd" * 32
SEEN = "what-everybody-may-read"
PLANTED = "planted"  # Starts every text that must not be found on disk.
LOOKALIKES = [
    f"qbox-v:red:{'A' * 64};", "qbox-t:red:QUJD", [{f"a qbox-t:red:{'A' * 64}; b": 1}, "qbox-"]
]  # fmt: skip


async def set_up(url: str, *, encrypted: bool = True) -> tuple[Client, str, str]:
    """Returns a client of the first admin, that admin's key, and an admin key of tenant red."""
    async with Client(url) as anybody:
        await anybody.upgrade()
        first = await anybody.access.init()
    admin = Client(url, key=first.key)
    if encrypted:
        await admin.access.encrypt("red")
    return admin, first.key, (await admin.access.create("lead", "admin", tenant="red")).key


def tasks(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def work(ctx: Context, value: Any = None, fails: bool = False, job: Any = None) -> Any:
        assert "qbox" not in repr((value, job)), "it was told what nobody can read"
        ctx.log(f"{PLANTED}-log-of {value}")
        ctx.checkpoint({"at": f"{PLANTED}-checkpoint"})
        if fails:
            raise ValueError(f"{PLANTED}-error 17")
        return {"given": value, "told": job and job["output"], "more": f"{PLANTED}-output"}

    @app.task()
    async def same(value: Any) -> Any:
        return value

    @app.task()
    async def pages(value: Any) -> list[Any]:
        return [f"{PLANTED}-page-{n}" for n in range(3)]

    @app.task()
    async def size(value: Any) -> int:
        assert PLANTED in str(value), value
        return len(str(value))


@pytest.mark.real
async def test_no_job_data_is_on_disk_in_plain_text(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    key = f"red={FIRST}"
    async with local_node(tmp_path / "data", encryption_key=key) as url:
        admin, _, lead = await set_up(url)
        app = Scheduler(url, name="shop", key=lead)
        tasks(app)
        red = app.client
        one = {"value": f"{PLANTED}-payload"}
        async with admin, Worker(app, queues=["default"], slots=4):
            job = await red.submit("work", one, tags=[SEEN])
            said = {"given": one["value"], "told": None, "more": f"{PLANTED}-output"}
            assert await job.result(60) == said
            view = await job.job()
            assert (view.payload, view.output) == (one, said)
            assert (await admin.jobs.get(job.id)).payload == one
            logs = (await red.transport.json("GET", f"/v1/jobs/{job.id}/logs"))["items"]
            assert f"{PLANTED}-log-of {one['value']}" in logs[0]["text"]
            many = await red.submit_many([*map(_request, range(20))])
            assert [await each.result(60) for each in many] == [
                len(f"{PLANTED}-{n}") for n in range(20)
            ]

            with pytest.raises(JobFailed, match=f"^{PLANTED}-error 17$"):
                await (await red.submit("work", {**one, "fails": True}, max_retries=0)).result(60)
            groups = (await red.transport.json("GET", "/v1/dlq/groups"))["items"]
            assert groups[0]["message"] == f"{PLANTED}-error #"
            replay = {"all": True, "payload_merge": {"fails": False}}
            await red.transport.json("POST", "/v1/dlq/replay", replay)

            follower = {"name": "work", "payload": one}
            schedule = {
                "name": "size", "every_seconds": 3600, "payload": f"{PLANTED}-schedule",
                "on_success": {**follower, "on_failure": follower},
            }  # fmt: skip
            stored = [
                await red.transport.json("PUT", "/v1/schedules/s", schedule) for _ in range(2)
            ]
            assert [each["outcome"] for each in stored] == ["created", "unchanged"]
            listed = await red.transport.json("GET", "/v1/schedules")
            assert listed["items"][0]["on_success"]["payload"] == follower["payload"]
            assert await red.transport.json("POST", "/v1/schedules/s/trigger", {}) is not None
            event = {"payload": {"value": f"{PLANTED}-event"}}
            await red.transport.json("POST", "/v1/events/paid", {**event, "ttl_seconds": 60})

            steps = [
                {"id": "pages", "name": "pages", "payload": {"value": f"{PLANTED}-book"}},
                {"id": "each", "name": "size", "each": "pages", "after": ["pages"]},
                {"id": "paid", "wait_for": {"event": "paid"}},
                {
                    "id": "last",
                    "name": "work",
                    "after": ["pages", "paid"],
                    "payload": {
                        "value": [f"{PLANTED}-part", {"$output": "pages"}, {"$output": "paid"}]
                    },
                },
            ]
            flow = await red.workflows.submit("book", steps)
            done = await red.workflows.get(flow.id, wait=60)
            assert done.status == "completed", done
            assert done.step("last").output["given"] == [
                f"{PLANTED}-part", [f"{PLANTED}-page-{n}" for n in range(3)], event["payload"]
            ]  # fmt: skip
            follower = {"name": "work", "payload": {"value": f"{PLANTED}-callback"}}
            first = {"name": "work", "payload": one, "on_success": follower}
            await red.transport.json("POST", "/v1/jobs", first)
            while (await admin.stats())["jobs_by_status"].get("completed", 0) < 30:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            async for found in red.jobs.iterate():
                assert "qbox" not in repr(found)
            await admin.backups.save(tmp_path / "backup.tar", history=True)
        await app.close()
    # The task logs belong to the worker's machine, so they are left out.
    said_by_node = str([r.getMessage() for r in caplog.records if "task" not in r.name])
    everything = [*pieces(tmp_path), ("log", said_by_node.encode())]
    assert sum(SEEN.encode() in data for _, data in everything) >= 2
    assert not [name for name, data in everything if PLANTED.encode() in data]


async def test_what_looks_encrypted_stays_what_it_is() -> None:
    async with local_node(encryption_key=f"red={FIRST}") as url:
        admin, _, lead = await set_up(url)
        app = Scheduler(url, name="shop", key=lead)
        tasks(app)
        red = app.client
        async with admin, Worker(app, queues=["default"]):
            for text in LOOKALIKES:
                job, in_the_open = await red.submit("same", text), await admin.submit("same", text)
                assert await job.result(60) == text == (await job.job()).payload
                assert (await admin.jobs.get(in_the_open.id)).payload == text
                put = [await red.schedules.put("x", name="a", every=9, payload=text) for _ in "ab"]
                assert (put[1].outcome, put[1].payload) == ("unchanged", text)
        await app.close()


def _request(number: int) -> Any:
    from quorate.clients.job_request_builder import job_request

    return job_request("size", f"{PLANTED}-{number}", {})


async def test_a_missing_key_loses_nothing_and_a_new_one_changes_no_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assignment_delivery, "KEY_WAIT_MS", 100)
    file = tmp_path / "keys"
    node = {"data": tmp_path / "data", "listen": f"127.0.0.1:{free_port()}"}
    file.write_text(SECOND)
    async with local_node(**node, encryption_key_file=file) as url:
        admin, own, lead = await set_up(url, encrypted=False)
        async with admin, Client(url, key=lead) as red:
            with pytest.raises(
                QuorateError, match="add the line `red=KEY` to their encryption_key"
            ):
                await admin.access.encrypt("red")
            file.write_text(f"{SECOND}\nred={FIRST}\n")
            await admin.access.encrypt("red")  # without a restart
            old = await red.submit("size", f"{PLANTED}-old")
            file.write_text(f"red={SECOND}\nred={FIRST}\n")
            await admin.access.encrypt("red")
            assert [tenant.encrypted for tenant in await admin.access.tenants()] == [True]

    async with (
        local_node(**node, encryption_key=f"red={FIRST}") as url,
        Client(url, key=lead, retry_seconds=0) as red,
    ):
        with pytest.raises(QuorateError, match="lacks the key that the payloads of red"):
            await red.submit("size", 1)
        with pytest.raises(QuorateError, match=r"add its line `red=\.\.\.` to encryption_key_file"):
            await red.jobs.get(old.id)
        # A worker with an application would wait for the key to announce its version.
        offer = {"tasks": ["size"], "queues": ["default"], "speaks": []}
        worker = await red.transport.json("POST", "/v1/workers", offer)
        logged = "red.default wait, because their payloads cannot be decrypted: this node lacks"
        while logged not in caplog.text:
            path = f"/v1/workers/{worker['worker_id']}/poll"
            assert not (await red.transport.json("POST", path, {"wait": 1}))["jobs"]
        await red.transport.json("DELETE", f"/v1/workers/{worker['worker_id']}")
    async with local_node(**node, encryption_key=f"red={SECOND}") as url:
        app, admin = Scheduler(url, name="shop", key=lead), Client(url, key=own)
        tasks(app)
        async with admin, Worker(app, queues=["default"]):
            assert await app.client.handle(old.id).result(60) == len(f"{PLANTED}-old")
            await admin.access.encrypt("red", enabled=False)
            plain = await app.client.submit("size", f"{PLANTED}-plain")
            await plain.result(60)
            assert (await app.client.jobs.get(old.id)).payload == f"{PLANTED}-old"
            with pytest.raises(Conflict, match="default stands for everything without a tenant"):
                await admin.access.delete_tenant("default")
            await admin.access.delete_tenant("red")
            with pytest.raises(NotFound):
                await admin.jobs.get(old.id)
            with patch.object(History, "_is_hidden", return_value=False):  # as in a stale copy
                gone = (await admin.jobs.get(old.id)).payload
            assert gone == "(encrypted with a key that was deleted)"
            with pytest.raises(QuorateError):
                await app.client.submit("size", 1)
        await app.close()


@pytest.mark.real
async def test_late_reports_are_not_stored_in_plain_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Late requests about a finished job are refused or ignored, but may reach the Raft log."""
    monkeypatch.setattr(backup_scheduler, "FLUSH_S", 0.05)
    monkeypatch.setattr(backup_scheduler, "CHECK_INTERVAL_S", 0.05)
    own = {"encryption_key": f"default={FIRST}", "backup_folder": tmp_path / "backups"}
    async with (
        local_node(tmp_path / "data", **own) as url,
        Client(url, retry_seconds=0) as client,
    ):
        await client.upgrade()
        await client.access.encrypt("default")
        ask = client.transport.json
        offer = {"slots": 9, "tasks": [SEEN], "queues": ["*"], "speaks": []}
        worker = (await ask("POST", "/v1/workers", offer))["worker_id"]
        ids = [(await client.submit(SEEN, 1, max_retries=0)).id for _ in range(2)]
        taken: list[Any] = []
        while len(taken) < len(ids):
            taken += (await ask("POST", f"/v1/workers/{worker}/poll", {"wait": 1}))["jobs"]
        mine = {"worker_id": worker, "attempt": 1, "log": f"{PLANTED}-log"}
        done = {**mine, "output": f"{PLANTED}-output"}
        failed = {**mine, "error": f"{PLANTED}-error"}
        await ask("PUT", f"/v1/jobs/{ids[0]}/complete", done)
        await ask("PUT", f"/v1/jobs/{ids[1]}/fail", failed)
        replay = {"ids": ids, "payload": f"{PLANTED}-replay"}
        for _ in range(2):
            await ask("POST", "/v1/dlq/replay", replay)
        await client.jobs.cancel(ids[1])
        late = {"worker_id": worker, "attempt": 1, "checkpoint": f"{PLANTED}-checkpoint"}
        changed = {"payload": f"{PLANTED}-payload"}
        await ask("POST", "/v1/events/order.paid", {"payload": f"{PLANTED}-event"})
        steps = [
            {"id": "paid", "wait_for": {"event": "order.paid"}},
            {"id": "a", "name": SEEN, "queue": "mail.high", "payload": {"$output": "paid"}},
        ]
        await client.workflows.submit("ship", [steps[0], {**steps[1], "after": ["paid"]}])
        (shipped,) = (await ask("POST", f"/v1/workers/{worker}/poll", {"wait": 9}))["jobs"]
        assert shipped["payload"] == f"{PLANTED}-event"
        told = []
        for job_id in (*ids, "999"):
            for method, path, body in (
                ("PUT", "/complete", done), ("PUT", "/fail", failed), ("PUT", "/checkpoint", late),
                ("PUT", "/fail", {**failed, "postpones": True, "retry_after_seconds": 1}),
                ("POST", "/retry", changed), ("PATCH", "", changed),
            ):  # fmt: skip
                try:
                    told.append(await ask(method, f"/v1/jobs/{job_id}{path}", body))
                except QuorateError as error:
                    told.append(str(error))
        await ask("POST", "/v1/dlq/replay", replay)
        assert len(told) == 18
        await client.backups.save(tmp_path / "backup.tar", history=True)
        while not [*tmp_path.glob("backups/*/log-*")]:  # noqa: ASYNC110  (its end comes at the end)
            await asyncio.sleep(0.02)
    everything = [*pieces(tmp_path)]
    assert sum(SEEN.encode() in data for _, data in everything) >= 3
    assert not [name for name, data in everything if PLANTED.encode() in data], told


async def test_event_and_webhook_bodies_are_not_on_disk_in_plain_text(tmp_path: Path) -> None:
    async with local_node(tmp_path / "data", encryption_key=f"red={FIRST}") as url:
        admin, _, lead = await set_up(url)
        async with admin, Client(url, key=lead) as red, ClientSession() as web:
            await red.events.send("paid:1", f"{PLANTED}-1")
            await red.rules.set("book", "paid:*", StartedRequest(name="book"), past=True)
            await red.events.send("paid:2", f"{PLANTED}-2")
            hook = await red.hooks.set("shop", "token", "the token", StartedRequest(name="sell"))
            headers = {"Authorization": "Bearer the token"}
            async with web.post(url + hook.path, json=f"{PLANTED}-3", headers=headers) as answer:
                assert answer.status == 200
            told = [view.payload["body"] async for view in red.jobs.iterate()]
            assert sorted(told) == [f"{PLANTED}-{n}" for n in (1, 2, 3)]
    assert not [where for where, piece in pieces(tmp_path) if PLANTED.encode() in piece]
