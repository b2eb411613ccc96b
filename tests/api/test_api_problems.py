"""Tests the list of problems: who sees an entry, and when it begins and ends."""

from __future__ import annotations

from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.actors.applications.stranded_work import JOBS_PER_STEP, stranded_jobs
from cluster.api.problems import survey
from cluster.machine.commands import RegisterWorker, RemoveWorker
from cluster.machine.shared_value_types import WorkerSpec

PATH = "/v1/problems"


async def kinds(api: Api, **headers: str) -> list[str]:
    return [each["kind"] for each in (await api.get(PATH, **headers))["items"]]


async def start(api: Api, name: str, queue: str = "default", **fields: Any) -> int:
    spec = WorkerSpec(name, 1, (queue,), ("t",), **fields)
    return (await api.node.proposer.propose(RegisterWorker(spec))).worker_id


async def lose(api: Api, worker_id: int, silent_ms: int = 0) -> None:
    await api.node.proposer.propose(RemoveWorker(worker_id, True, "", False, silent_ms))


def wait(api: Api, seconds: int) -> None:
    api.node.wall.advance(seconds * 1000)


async def test_jobs_without_a_worker_have_a_link_and_a_fix(api: Api) -> None:
    assert await kinds(api) == []
    await api.submit(queue="a b")
    await api.submit(queue="a b", keys={"customer": "x"})
    (found,) = (await api.get(PATH))["items"]
    assert found["text"].startswith("2 jobs of t in a b: no worker")
    assert "--queues 'a b'" in found["fix"]
    assert found["link"] == "#jobs?status=pending&filter=queue%3A%22a+b%22+name%3At"
    await start(api, "one", "a b")
    assert await kinds(api) == []
    wait(api, 61)
    assert await kinds(api) == ["queue_delayed"]
    await api("PATCH", "/v1/tasks/t", {"paused": True})
    assert await kinds(api) == ["task_paused"]
    await api("PATCH", "/v1/queues/a b", {"paused": True, "jobs_max": 2})
    assert await kinds(api) == ["queue_full", "queue_paused"]


async def test_a_worker_has_time_to_restart(api: Api) -> None:
    await api.node.registry.leave(await start(api, "one"))
    await api.submit()
    assert await kinds(api) == []
    wait(api, 31)
    assert await kinds(api) == ["no_worker"]


async def test_frozen_workers_are_one_entry_until_each_is_back_or_replaced(api: Api) -> None:
    ids = [await start(api, name) for name in "abcd"]
    wait(api, 10)
    for worker_id in ids[:3]:
        await lose(api, worker_id, silent_ms=10_000)
    await start(api, "a")
    await start(api, "elsewhere", "mail")
    (found,) = (await api.get(PATH))["items"]
    assert found["text"] == "worker b and 1 other worker of queue default stopped responding"
    await start(api, "e")
    assert await kinds(api) == ["worker_frozen"]
    await start(api, "f")
    assert await kinds(api) == []


@pytest.mark.parametrize(
    ("protocol", "name", "after_s"), [("stream", "a", 1), ("poll", "b", 1), ("stream", "b", 60)]
)
async def test_a_replacement_may_precede_the_loss(
    api: Api, protocol: str, name: str, after_s: int
) -> None:
    worker_id = await start(api, "a", protocol=protocol)
    wait(api, after_s)
    await start(api, name, protocol=protocol)
    wait(api, 10)
    await lose(api, worker_id, silent_ms=(after_s + 10) * 1000)
    assert await kinds(api) == []


async def test_a_worker_is_listed_while_a_task_blocks_it_for_long(api: Api) -> None:
    worker = await api.worker()
    api.node.registry.blocked(worker.id, 3)
    assert await kinds(api) == []
    api.node.registry.blocked(worker.id, 100)
    (found,) = (await api.get(PATH))["items"]
    assert (found["kind"], found["link"]) == ("worker_blocked", f"#cluster?worker=w{worker.id}")
    api.node.registry.note_alive(worker.id)
    assert await kinds(api) == []


@pytest.mark.parametrize("is_repaired", [True, False])
async def test_a_crash_loop_lasts_through_a_backoff(api: Api, is_repaired: bool) -> None:
    await start(api, "healthy")
    for number in range(3):
        assert await kinds(api) == []
        await lose(api, await start(api, f"pod-{number}"))
        wait(api, 300)
    assert await kinds(api) == ["worker_crash_loop"]
    if is_repaired:
        await start(api, "pod-3")
        assert await kinds(api) == ["worker_crash_loop"]
    wait(api, 31 if is_repaired else 61)
    assert await kinds(api) == []


async def test_only_the_leader_claims_a_whole_list(api: Api) -> None:
    api.node.vitals.loop.busy.share = 0.99
    assert await kinds(api) == ["leader_saturated"]
    for leader, kind in (("other", "list_incomplete"), (None, "no_leader")):
        api.node.follow(leader)
        assert (await api.get(f"{PATH}?consistency=stale"))["items"][0]["kind"] == kind


async def test_the_leader_lists_the_warnings_of_followers(pair: tuple[Api, Api]) -> None:
    leader, follower = pair
    leader.node.log.add_peer("b", follower.url)
    follower.node.vitals.loop.busy.share = 0.99
    (found,) = (await leader.get(PATH))["items"]
    assert found["text"].startswith("node b: the event loop is saturated")


async def test_a_key_sees_the_problems_of_its_tenant_and_queues(api: Api, tenants: Tenants) -> None:
    api.node.vitals.loop.busy.share = 0.99
    await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": "mail"})
    await tenants("red", "POST", "/v1/tasks/u/breaker", {"open": True})
    await lose(api, await start(api, "one", "red.video"), silent_ms=10_000)
    own = ["worker_frozen", "no_worker", "breaker_open"]
    assert await kinds(api, **tenants.keys["blue"]) == []
    assert await kinds(api, **tenants.keys["red"]) == own
    assert "red." not in str(await tenants.get("red", PATH))
    assert {*await kinds(api, **tenants.keys["cluster"])} >= {*own, "leader_saturated"}
    for maker, queue in (("red", "mail"), ("cluster", "red.mail")):
        restricted = await tenants.key(maker, role="viewer", queues=[queue])
        assert await kinds(api, **restricted) == ["no_worker"]


@pytest.mark.parametrize("ending", ["raised", "quiet"])
@pytest.mark.parametrize(
    "quota", ["jobs", "schedules", "submissions_per_minute", "bytes_per_minute"]
)
async def test_a_quota_is_listed_while_it_refuses(
    api: Api, tenants: Tenants, quota: str, ending: str
) -> None:
    path = "/v1/jobs/batch"
    body: Any = [{"name": "t", "delay_seconds": 999}] * 2
    if quota == "schedules":
        path = "/v1/schedules"
        body = {"name": "t", "every_seconds": 999}
    assert (await tenants("cluster", "PUT", "/v1/tenants/red", {quota: 1})).status == 200
    await tenants("red", "POST", path, body)
    assert (await tenants("red", "POST", path, body)).status == 429
    (found,) = (await tenants.get("red", PATH))["items"]
    assert found["text"] == f"the quota {quota} of tenant red is 1, and refuses new work"
    assert await kinds(api, **tenants.keys["blue"]) == []
    if ending == "raised":
        await tenants("cluster", "PUT", "/v1/tenants/red", {quota: 1000})
    else:
        wait(api, 60)
    assert await kinds(api, **tenants.keys["red"]) == []


async def test_many_stranded_jobs_are_counted_in_steps(api: Api) -> None:
    manifest = {"release": "1", "queues": ["default"], "tasks": {"t": {}}}
    announced = await api("POST", "/v1/apps/shop/versions", {"manifest": manifest})
    await start(api, "one", labels={"quorate.version": announced.json["label"]})
    await api("POST", "/v1/jobs/batch", [{"name": "t", "release": "gone"}] * 5 * JOBS_PER_STEP)
    services = api.node.services
    steps = stranded_jobs(services.raft.state, services.ready, services.registry.code_fit, "shop")
    assert len([*steps]) >= 5
    wait(api, 30)
    (found,) = (await api.get(PATH))["items"]
    assert f"{5 * JOBS_PER_STEP:,} jobs of task t" in found["text"]


async def test_pages_share_a_costly_survey(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    surveys = []

    def slow_source(services: object) -> list[None]:
        surveys.append(services)
        wait(api, 1)
        return []

    monkeypatch.setattr(survey, "open_breakers", slow_source)
    for name in "cab":
        await api.submit(name=name)
    first = await api.get(f"{PATH}?limit=2")
    second = await api.get(f"{PATH}?cursor={first['next_cursor']}")
    assert [each["subject"] for each in first["items"] + second["items"]] == ["a", "b", "c"]
    assert len(surveys) == 1
    wait(api, 15)
    await api.get(PATH)
    assert len(surveys) == 2
