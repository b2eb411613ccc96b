"""Tests the jobs and schedules of a tenant with encrypted payloads, next to other tenants."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from api_fakes import Api, serving

from cluster.machine import views
from quorate import Client, Context, Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import local_node


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    keys = f"red={'ab' * 32}\ndefault={'cd' * 32}\nmail={'ef' * 32}"
    async with serving(tmp_path, encryption_key=keys) as served:
        yield served


async def test_dead_letters_of_several_tenants_are_replayed_with_their_own_payloads(
    api: Api,
) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    worker = await api.worker(queues=("red.mail", "mail"))
    ids = [await api.submit(queue=q, payload="p", max_retries=0) for q in ("red.mail", "mail")]
    jobs = [*await worker.take(), *await worker.take()]
    assert [job.payload for job in jobs] == [b'"p"', b'"p"']
    for job in jobs:
        body = {"attempt": 1, "error": "no good"}
        assert (await api("PUT", f"/v1/jobs/{job.job_id}/fail", body)).status == 204
    for change in ({"payload": 1}, {"queue": "mail"}):
        refused = await api("POST", "/v1/dlq/replay", {"ids": ids, **change})
        assert refused.code == "conflict", change
        assert "jobs in a separate request" in refused.json["detail"]
    await api("POST", "/v1/dlq/replay", {"ids": ids})
    jobs = []
    while len(jobs) < len(ids):
        jobs += await worker.take()
    assert [job.payload for job in jobs] == [b'"p"', b'"p"']


async def test_encrypting_the_default_tenant_lists_the_queues_of_plain_tenants(api: Api) -> None:
    for queue in ("mail", "mail.high", "red.mail", "blue.mail"):
        await api.submit(queue=queue)
    for tenant in ("red", "blue"):
        await api("PUT", f"/v1/tenants/{tenant}", {})
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["left_plain"] == []
    told = await api("PUT", "/v1/tenants/default/encryption", {})
    assert told.json["left_plain"] == ["blue.mail"]


def is_stored_plain(api: Api, job_id: str) -> bool:
    view = views.job(api.node.parts.raft.state, int(job_id))
    assert view is not None
    return b"private" in view.payload


async def test_the_default_key_covers_a_queue_with_a_dot_while_it_has_no_tenant(api: Api) -> None:
    ids = [await api.submit(queue="mail.high", payload="private")]
    await api("PUT", "/v1/tenants/default/encryption", {})
    ids.append(await api.submit(queue="mail.high", payload="private"))
    ids.append(await api.submit(queue="mail", payload="private"))
    assert (await api("PATCH", f"/v1/jobs/{ids[-1]}", {"queue": "mail.high"})).status == 200
    assert (await api("PUT", "/v1/tenants/mail/encryption", {})).status == 200
    ids.append(await api.submit(queue="mail.high", payload="private"))
    assert [is_stored_plain(api, each) for each in ids] == [True, False, False, False]

    api.node.wall.advance(1_000)  # A changed job waits briefly.
    worker = await api.worker(queues=("mail.high",))
    jobs = await worker.take()
    while len(jobs) < len(ids):
        jobs += await worker.take()
    assert {job.payload for job in jobs} == {b'"private"'}
    admin = f"Bearer {(await api('POST', '/v1/access/init', {})).json['key']}"
    request = {"name": "own", "role": "submitter", "tenant": "mail"}
    own = f"Bearer {(await api('POST', '/v1/keys', request, Authorization=admin)).json['key']}"
    assert (await api.get(f"/v1/jobs/{ids[1]}", Authorization=own))["payload"] == "private"


async def test_the_default_key_covers_the_queues_of_a_deleted_tenant(api: Api) -> None:
    for tenant in ("default", "red"):
        await api("PUT", f"/v1/tenants/{tenant}/encryption", {})
    assert (await api("DELETE", "/v1/tenants/red")).status == 204
    job_id = await api.submit(queue="red.mail", payload="private")
    assert not is_stored_plain(api, job_id)
    assert (await api.get(f"/v1/jobs/{job_id}"))["payload"] == "private"
    assert (await api("PUT", "/v1/tenants/red", {})).code == "conflict"
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).status == 200
    assert (await api.get(f"/v1/jobs/{job_id}"))["payload"] == "private"


async def test_a_stored_condition_still_reads_its_output_in_a_queue_with_a_dot(api: Api) -> None:
    """Release 0.8.0 accepted such a workflow although `default` was encrypted."""
    when = {"step": "a", "when": {"op": "==", "value": 1}}
    steps = [
        {"id": "a", "name": "t", "queue": "mail.high"},
        {"id": "b", "name": "t", "queue": "mail.high", "after": [when], "payload": "second"},
    ]
    await api("POST", "/v1/workflows", {"name": "f", "steps": steps})
    await api("PUT", "/v1/tenants/default/encryption", {})
    worker = await api.worker(queues=("mail.high",))
    (first,) = await worker.take()
    await api("PUT", f"/v1/jobs/{first.job_id}/complete", {"attempt": 1, "output": 1})
    assert [job.payload for job in await worker.take()] == [b'"second"']


async def test_a_workflow_condition_on_an_encrypted_output_is_refused(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    when = {"step": "a", "when": {"op": "==", "value": 1}}
    for queue, status in (("red.mail", 422), ("mail", 201)):
        steps = [
            {"id": "a", "name": "t", "queue": queue},
            {"id": "b", "name": "t", "queue": queue, "after": [when]},
        ]
        assert (await api("POST", "/v1/workflows", {"name": "f", "steps": steps})).status == status


async def test_a_schedule_and_its_follow_up_jobs_stay_in_an_encrypted_tenant(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    inside, outside = ({"name": "b", "queue": queue} for queue in ("red.mail", "blue.mail"))
    body = {"name": "t", "queue": "red.q", "every_seconds": 60, "on_success": inside}
    path = "/v1/schedules/red.s"
    before = (await api("PUT", path, body)).json
    for change in (
        {"queue": "blue.q"},
        {"queue": "plain"},
        {"on_success": outside},
        {"on_failure": outside},
        {"on_success": inside | {"on_failure": outside}},
    ):
        for refused in (await api("PATCH", path, change), await api("PUT", path, body | change)):
            assert (refused.status, refused.code) == (409, "conflict"), change
            assert "Choose a queue of red" in refused.json["detail"]
    assert (await api("PATCH", path, {"queue": None})).status == 409
    assert (await api.get(path))["version"] == before["version"]
    assert (await api("PATCH", path, {"queue": "red.other"})).status == 200


async def test_a_schedule_may_change_if_nothing_leaves_an_encrypted_tenant(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    follow_up = {"name": "b", "queue": "blue.mail"}
    body = {"name": "t", "queue": "blue.q", "every_seconds": 60, "on_success": follow_up}
    assert (await api("PUT", "/v1/schedules/s", body)).status == 201
    for change in ({"queue": "plain"}, {"queue": "red.q"}, {"every_seconds": 30}):
        assert (await api("PATCH", "/v1/schedules/s", change)).status == 200, change


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_keys_from_arguments_in_a_tenant(api: Api, is_encrypted: bool) -> None:
    admin = {"Authorization": f"Bearer {(await api('POST', '/v1/access/init', {})).json['key']}"}
    key = await api("POST", "/v1/keys", {"name": "red", "role": "admin", "tenant": "red"}, **admin)
    red = {"Authorization": f"Bearer {key.json['key']}"}
    if is_encrypted:
        assert (await api("PUT", "/v1/tenants/red/encryption", {}, **admin)).json["enabled"]
    tasks = {"mail": {"key_paths": {"to": [["to"], []]}}}
    await api("POST", "/v1/tasks", {"tasks": tasks, "queues": ["default"]}, **red)
    job = await api("POST", "/v1/jobs", {"name": "mail", "payload": {"to": "a"}}, **red)
    for caller, name in (red, "to"), (admin, "red.to"):
        change = {"payload": {"to": name}}
        changed = await api("PATCH", f"/v1/jobs/{job.json['id']}", change, **caller)
        assert changed.json["keys"] == {name: name}
    steps = [{"id": "a", "name": "mail", "each": ["b"]}]
    flow = await api("POST", "/v1/workflows", {"name": "w", "steps": steps}, **red)
    if is_encrypted:
        schedule = {"every_seconds": 60, "workflow": {"name": "w", "steps": steps}}
        for refused in flow, await api("POST", "/v1/schedules", schedule, **red):
            assert refused.status == 422
            assert "limit key to" in refused.json["detail"]
        fixed = [{**steps[0], "keys": {"to": "b"}}]
        flow = await api("POST", "/v1/workflows", {"name": "w", "steps": fixed}, **red)
    item = (await api("GET", "/v1/jobs", **red)).json["items"][0]
    assert "warnings" not in flow.json
    assert item["keys"] == {"to": "b"}


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_a_follow_up_is_refused_if_its_key_is_in_an_encrypted_output(
    api: Api, is_encrypted: bool
) -> None:
    admin = {"Authorization": f"Bearer {(await api('POST', '/v1/access/init', {})).json['key']}"}
    key = await api("POST", "/v1/keys", {"name": "red", "role": "admin", "tenant": "red"}, **admin)
    red = {"Authorization": f"Bearer {key.json['key']}"}
    if is_encrypted:
        assert (await api("PUT", "/v1/tenants/red/encryption", {}, **admin)).json["enabled"]
    tasks = {
        "mail": {"key_paths": {"to": [["job", "output"]]}},
        "order": {"on_success": {"name": "mail"}},
    }
    await api("POST", "/v1/tasks", {"tasks": tasks, "queues": ["default"]}, **red)
    job = {"name": "a", "on_success": {"name": "mail"}}
    requests: list[tuple[str, object]] = [
        ("/v1/jobs", job),
        ("/v1/jobs", {"name": "order"}),
        ("/v1/jobs", {"name": "a", "on_failure": job}),
        ("/v1/schedules", {**job, "every_seconds": 60}),
        ("/v1/workflows", {"name": "w", "steps": [{**job, "id": "a"}]}),
    ]
    for route, body in requests:
        answer = await api("POST", route, body, **red)
        assert (answer.status == 422) == is_encrypted, body
        assert ("limit key to" in answer.json.get("detail", "")) == is_encrypted
    await api("POST", "/v1/jobs/batch", {"jobs": [job, {"name": "b"}, job]}, **red)
    names = [each["name"] for each in (await api("GET", "/v1/jobs", **red)).json["items"]]
    assert (names == ["b"]) == is_encrypted
    fixed = {"name": "a", "on_success": {"name": "mail", "keys": {"to": "b"}}}
    assert (await api("POST", "/v1/jobs", fixed, **red)).status == 201


async def test_a_durable_function_continues_when_a_tenant_takes_its_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=0.5))
    app = Scheduler(name="shop")
    effects = []

    @app.task(queue="mail.high")
    async def shout(text: str) -> str:
        effects.append("call")
        return text.upper()

    def sign(text: str) -> str:
        effects.append("step")
        return f"{text}!"

    @app.task(queue="mail.high")
    async def greet(text: str, ctx: Context) -> str:
        signed = await ctx.run("sign", sign, await ctx.call("shout", shout, text))
        await ctx.sleep("pause", 6)
        return signed

    node = local_node(tmp_path, encryption_key=f"default={'cd' * 32}\nmail={'ef' * 32}")
    async with node as url, Client(url) as admin, Worker(app, nodes=url, queues=["mail.high"]):
        await admin.access.encrypt("default")
        job = await admin.submit(greet.name, "private", queue="mail.high")
        await asyncio.sleep(3)
        await admin.access.encrypt("mail")
        assert await job.result() == "PRIVATE!"
    assert effects == ["call", "step"]
