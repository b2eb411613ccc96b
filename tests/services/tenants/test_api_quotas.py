"""Tests tenant quotas and the default limit on the submission rate."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest
from acceptor_rig import Served, post
from tenants_rig import Tenants

from cluster.machine.reducers.tenants import views
from cluster.services.access import quota_enforcement
from cluster.services.alerts import checkins
from quorate.cli.access.keys_and_tenants import QUOTA_FIELDS


async def test_a_refusal_names_the_exceeded_quota(tenants: Tenants) -> None:
    quotas = {"jobs": 2, "schedules": 1, "submissions_per_minute": 4}
    said = await tenants("cluster", "PUT", "/v1/tenants/red", quotas)
    assert said.json["quotas"] == {
        **quotas,
        "running": None,
        "bytes_per_minute": None,
        "weight": None,
    }
    assert said.json["pending"] == 0
    job = {"name": "t"}
    assert (await tenants("red", "POST", "/v1/jobs/batch", [job] * 2)).status == 201
    full = await tenants("red", "POST", "/v1/jobs", job)
    assert (full.status, full.code) == (429, "quota_exceeded")
    assert "quota jobs of red is 2" in full.json["detail"]
    assert (await tenants("blue", "POST", "/v1/jobs", job)).status == 201
    schedule = {"name": "t", "every_seconds": 60}
    assert (await tenants("red", "PUT", "/v1/schedules/a", schedule)).status == 201
    assert (
        await tenants("red", "PUT", "/v1/schedules/a", {**schedule, "priority": 1})
    ).status == 200
    assert (
        "quota schedules"
        in (await tenants("red", "PUT", "/v1/schedules/b", schedule)).json["detail"]
    )
    await tenants("red", "POST", "/v1/queues/default/purge")
    assert [(await tenants("red", "POST", "/v1/jobs", job)).status for _ in range(2)] == [201, 201]
    often = await tenants("red", "POST", "/v1/jobs", job)
    assert "quota submissions_per_minute" in often.json["detail"]
    assert 0 < int(often.headers["Retry-After"]) <= 60
    listed = (await tenants.get("cluster", "/v1/tenants"))["items"]
    assert [(each["name"], each["pending"]) for each in listed] == [("blue", 1), ("red", 2)]


async def test_the_name_default_is_reserved_and_accepts_only_rate_quotas(
    tenants: Tenants,
) -> None:
    """`default` means no tenant. A real tenant of that name would own `default.mail` instead."""
    key = {"name": "k", "role": "viewer", "tenant": "default"}
    grant = {"claim": "sub", "value": "*", "role": "viewer", "tenant": "default"}
    sign_on = {"issuer": "http://127.0.0.1:1", "client_id": "c", "grants": [grant]}
    for method, path, body, pointer in (
        ("POST", "/v1/keys", key, "/tenant"),
        ("PUT", "/v1/sign-on/people", sign_on, "/grants/0/tenant"),
        ("PUT", "/v1/tenants/default", {"jobs": 5}, "/jobs"),
        ("PUT", "/v1/tenants/default", {"running": 5}, "/running"),
        ("PUT", "/v1/tenants/default", {"schedules": 5}, "/schedules"),
    ):
        refused = await tenants("cluster", method, path, body)
        assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, pointer)
    rates = {"submissions_per_minute": 5, "bytes_per_minute": 99}
    assert (await tenants("cluster", "PUT", "/v1/tenants/default", rates)).status == 200


async def test_quotas_hold_for_concurrent_requests(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of the requests is in the state yet when the last one is checked against the quota."""
    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 2, "schedules": 2})
    asked = {"count_pending_jobs": asyncio.Queue[str](), "count_schedules": asyncio.Queue[str]()}

    def note(name: str) -> None:
        count = getattr(quota_enforcement, name)

        def noted(services: Any, tenant: str) -> int:
            asked[name].put_nowait(tenant)
            return int(count(services, tenant))

        monkeypatch.setattr(quota_enforcement, name, noted)

    every = {"name": "t", "every_seconds": 60}
    jobs = [("POST", "/v1/jobs", {"name": "t"})] * 5
    schedules = [("PUT", f"/v1/schedules/a{n}", every) for n in range(5)]
    for name, sent in (("count_pending_jobs", jobs), ("count_schedules", schedules)):
        note(name)
        tenants.api.node.log.held = True
        answers = [asyncio.create_task(tenants("red", *each)) for each in sent]
        for _ in sent:
            await asked[name].get()
        tenants.api.node.log.release()
        statuses = [answer.status for answer in await asyncio.gather(*answers)]
        assert sorted(statuses) == [201, 201, 429, 429, 429]


async def test_a_tenants_pending_jobs_are_counted_once_for_each_entry(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 1})
    first = await tenants("red", "POST", "/v1/jobs", {"name": "t"})
    with patch.object(views, "tenant_pending_count", wraps=views.tenant_pending_count) as count:
        for _ in range(3):
            assert (await tenants("red", "POST", "/v1/jobs", {"name": "t"})).status == 429
    assert count.call_count == 1
    await tenants("red", "POST", f"/v1/jobs/{first.json['id']}/cancel")
    assert (await tenants("red", "POST", "/v1/jobs", {"name": "t"})).status == 201


async def test_a_full_tenant_cannot_trigger_retry_or_clone_but_gets_idempotent_replays(
    tenants: Tenants,
) -> None:
    once = {"Idempotency-Key": "once"}
    steps = [{"id": "a", "name": "t"}]
    made = [
        ("/v1/jobs", {"name": "t"}),
        ("/v1/jobs/batch", [{"name": "t"}]),
        ("/v1/workflows", {"name": "w", "steps": steps}),
    ]
    for path, body in made:
        assert (await tenants("red", "POST", path, body, **once)).status == 201
        once = {"Idempotency-Key": path}
    expiring = {"name": "t", "queue": "web", "queue_timeout_seconds": 1}
    dead = (await tenants("red", "POST", "/v1/jobs", expiring)).json["id"]
    every = {"name": "t", "every_seconds": 60, "overlap": "allow_all"}
    assert (await tenants("red", "PUT", "/v1/schedules/a", every)).status == 201
    tenants.api.node.wall.advance(2_000)
    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 3})
    assert (await tenants.get("red", f"/v1/jobs/{dead}"))["status"] == "failed"
    for path, body in (
        ("/v1/schedules/a/trigger", None),
        (f"/v1/jobs/{dead}/retry", None),
        (f"/v1/jobs/{dead}/clone", None),
        ("/v1/jobs/retry", {"ids": [dead]}),
        ("/v1/dlq/replay", {"all": True}),
    ):
        refused = await tenants("red", "POST", path, body)
        assert (refused.status, refused.code) == (429, "quota_exceeded"), path
    once = {"Idempotency-Key": "once"}
    for path, body in made:
        again = await tenants("red", "POST", path, body, **once)
        assert (again.status, again.headers["Idempotency-Replayed"]) == (201, "true"), path
        once = {"Idempotency-Key": path}


async def test_a_tenant_sees_its_workers_limits_and_quotas_and_no_others(tenants: Tenants) -> None:
    offer, ids = {"speaks": [], "queues": ["default"], "tasks": ["t"]}, {}
    for who in ("cluster", "red", "blue"):
        ids[who] = (await tenants(who, "POST", "/v1/workers", offer)).json["worker_id"]
        limit = "customer" if who == "cluster" else f"{who}.customer"
        await tenants("cluster", "PUT", f"/v1/limits/{limit}", {"concurrency": 2})
    await tenants("cluster", "PUT", "/v1/tenants/blue", {"jobs": 7})
    assert len((await tenants.get("cluster", "/v1/workers"))["items"]) == 3
    for who in ("red", "blue"):
        (worker,) = (await tenants.get(who, "/v1/workers?limit=1"))["items"]
        assert (worker["worker_id"], worker["queues"]) == (ids[who], ["default"])
        (limit,) = (await tenants.get(who, "/v1/limits"))["items"]
        assert (limit["key"], limit["concurrency"]) == ("customer", 2)
        (quotas,) = (await tenants.get(who, "/v1/tenants"))["items"]
        assert quotas["name"] == who
    assert (await tenants.get("blue", "/v1/tenants/blue"))["quotas"]["jobs"] == 7
    for path in ("/v1/tenants/blue", "/v1/tenants/nobody"):
        refused = await tenants("red", "GET", path)
        assert (
            refused.json["detail"]
            == "this API key belongs to the tenant red, and cannot see the quotas of other tenants"
        )
    assert (await tenants("red", "PUT", "/v1/limits/customer", {"concurrency": 9})).status == 403
    assert (await tenants("red", "PUT", "/v1/tenants/red", {})).status == 403


async def test_running_jobs_and_submitted_bytes_have_quotas(tenants: Tenants) -> None:
    worker = await tenants.api.worker(queues=("red.mail", "red.web", "blue.web"), slots=9)
    said = await tenants(
        "cluster", "PUT", "/v1/tenants/red", {"running": 1, "bytes_per_minute": 99, "weight": 3}
    )
    quotas = said.json["quotas"]
    assert (quotas["submissions_per_minute"], quotas["weight"]) == (1_000, 3)
    ids = {}
    for who, queue in (("red", "mail"), ("red", "web"), ("blue", "web")):
        made = await tenants(who, "POST", "/v1/jobs", {"name": "t", "queue": queue})
        ids[who, queue] = made.json["id"]
    taken = [str(job.job_id) for _ in range(2) for job in await worker.take()]
    assert taken == [ids["red", "mail"], ids["blue", "web"]]
    held = f"/v1/jobs/{ids['red', 'web']}"
    assert (await tenants.get("red", held))["reason"] == "tenant_limit"
    why = (await tenants.get("red", f"{held}/why"))["obstacles"][0]
    assert why["detail"] == "tenant red has a concurrency limit of 1, and is running 1 job"
    assert (await tenants.get("cluster", "/v1/tenants/red"))["running"] == 1
    much = await tenants("red", "POST", "/v1/jobs", {"name": "t", "payload": "x" * 99})
    assert "quota bytes_per_minute of red is 99, and 53 bytes were sent" in much.json["detail"]
    await tenants("cluster", "PUT", "/v1/tenants/red", {})
    assert [str(job.job_id) for job in await worker.take()] == [ids["red", "web"]]


async def test_only_the_keys_of_tenants_have_a_default_quota(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit also applies to fast connections, and an admin can lift it."""
    assert quota_enforcement.SUBMISSIONS_MAX == 1_000
    monkeypatch.setattr(quota_enforcement, "SUBMISSIONS_MAX", 3)
    lane = await served.connect()

    async def ask(body: bytes, path: str, key: str = "", method: str = "POST") -> Any:
        head = [f"Authorization: Bearer {key}"] if key else []
        lane.send(post(body, *head, path=path).replace(b"POST", method.encode(), 1))
        return await lane.answer()

    key = (await ask(b"{}", "/v1/access/init"))[2]["key"]
    of_red = b'{"name":"web","role":"submitter","tenant":"red"}'
    red_key = (await ask(of_red, "/v1/keys", key))[2]["key"]
    lane = await served.connect()
    for each in [key] * 5 + [red_key] * 3:
        assert (await ask(b'{"name":"t"}', "/v1/jobs", each))[0] == 201
    status, _, refused = await ask(b'{"name":"t"}', "/v1/jobs", red_key)
    assert (status, refused["code"]) == (429, "quota_exceeded")
    assert "quota submissions_per_minute of red is 3" in refused["detail"]
    assert "`quorate access quotas red --submissions N`" in refused["detail"]
    more = b'{"submissions_per_minute":null}'
    assert (await ask(more, "/v1/tenants/red", key, "PUT"))[0] == 200
    assert (await ask(b'{"name":"t"}', "/v1/jobs", red_key))[0] == 201


@pytest.mark.parametrize("quotas", [{"weight": 2}, {"submissions_per_minute": 1_000}])
async def test_keys_without_a_tenant_get_only_the_quota_that_a_request_names(
    tenants: Tenants, quotas: dict[str, int]
) -> None:
    stored = (await tenants("cluster", "PUT", "/v1/tenants/default", quotas)).json["quotas"]
    assert stored["submissions_per_minute"] == quotas.get("submissions_per_minute")


@pytest.mark.parametrize("flag", ["jobs", "schedules", "submissions", "bytes"])
async def test_a_refusal_names_the_command_that_raises_the_quota(
    tenants: Tenants, flag: str
) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red", {QUOTA_FIELDS[flag]: 1})
    job = {"name": "t"} | ({"schedule": "0 0 * * *"} if flag == "schedules" else {})
    await tenants("red", "POST", "/v1/jobs", job)
    refused = await tenants("red", "POST", "/v1/jobs", job)
    assert f"`quorate access quotas red --{flag} N`" in refused.json["detail"]


async def test_a_tenant_above_its_quota_may_make_changes_that_add_no_jobs(tenants: Tenants) -> None:
    expiring = {"name": "t", "queue_timeout_seconds": 1}
    dead = (await tenants("red", "POST", "/v1/jobs", expiring)).json["id"]
    tenants.api.node.wall.advance(2_000)
    waiting = (await tenants("red", "POST", "/v1/jobs", {"name": "t"})).json["id"]
    replayed = await tenants("red", "POST", "/v1/dlq/replay", {"ids": [dead]})
    await tenants("cluster", "PUT", "/v1/tenants/red", {"jobs": 1})
    assert (await tenants("red", "PATCH", f"/v1/jobs/{waiting}", {"queue": "web"})).status == 200
    assert (await tenants("red", "POST", f"/v1/undo/{replayed.json['undo']}", {})).status == 200
    assert (await tenants.get("red", f"/v1/jobs/{dead}"))["status"] == "failed"


async def test_every_tenant_gets_its_bytes_back_each_minute(tenants: Tenants) -> None:
    job = {"name": "t", "payload": "x" * 40}
    for who in ("red", "blue"):
        await tenants("cluster", "PUT", f"/v1/tenants/{who}", {"bytes_per_minute": 99})
    for _ in range(2):
        for who in ("red", "blue"):
            statuses = [(await tenants(who, "POST", "/v1/jobs", job)).status for _ in range(2)]
            assert statuses == [201, 429]
        await asyncio.sleep(61)


async def test_a_refused_key_may_submit_again_when_its_minute_is_over(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red", {"submissions_per_minute": 1})
    for _ in range(2):
        assert (await tenants("red", "POST", "/v1/jobs", {"name": "t"})).status == 201
        await asyncio.sleep(20)
        refused = await tenants("red", "POST", "/v1/jobs", {"name": "t"})
        assert (refused.status, refused.headers["Retry-After"]) == (429, "40")
        await asyncio.sleep(40.1)


async def test_a_tenant_at_its_count_limit_can_change_its_resources_but_add_none(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkins, "TRIGGER_RESOURCES_MAX", 2)
    for who, name, is_stored in [
        ("red", "a", True),
        ("red", "b", True),
        ("red", "c", False),
        ("red", "a", True),
        ("blue", "c", True),
    ]:
        answer = await tenants(who, "PUT", f"/v1/checkins/{name}", {"every_seconds": 9})
        assert answer.status in ((200, 201) if is_stored else (429,)), (who, name)
