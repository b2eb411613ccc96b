"""Tests the list of problems: who sees an entry, and when it begins and ends."""

import asyncio
import shlex
from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.actors.applications.stored_work import JOBS_PER_STEP
from cluster.actors.applications.stranded_work import stranded_jobs
from cluster.actors.workers.session import Session
from cluster.machine.commands import RegisterWorker, RemoveWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.services.problems import survey
from quorate.cli import main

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


async def test_a_missing_label_is_not_reported_as_a_missing_task(api: Api) -> None:
    await start(api, "one")
    await api.submit(requires={"zone": "eu"})
    wait(api, 31)
    (found,) = (await api.get(PATH))["items"]
    assert "has the required labels" in found["text"]
    assert "--queues" not in found["fix"]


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
    follower.node.vitals.loop.busy.share = 0.97
    (later,) = (await leader.get(f"{PATH}?consistency=linearizable"))["items"]
    assert "97%" in later["text"]
    assert later["id"] == found["id"]


async def test_the_leader_answers_a_linearizable_read(pair: tuple[Api, Api]) -> None:
    leader, follower = pair
    assert (await follower.get(f"{PATH}?consistency=linearizable"))["items"] == []
    assert leader.node.log.read_indexes == 1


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
    services = api.node.parts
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


@pytest.mark.parametrize("flags", ["", "--consistency stale", "--cell all --consistency leader"])
async def test_the_command_needs_no_leader_with_a_key(
    api: Api,
    tenants: Tenants,
    flags: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("QUORATE_KEY", tenants.keys["cluster"]["Authorization"].split()[1])
    monkeypatch.setenv("QUORATE_CELL", "")
    monkeypatch.setattr("cluster.api.http.forwarding.LEADER_WAIT_SECONDS", 0)
    api.node.follow(None)
    argv = ["problems", "--nodes", api.url, "--json", "--retry-seconds", "0.1", *flags.split()]
    assert await asyncio.to_thread(main, argv) == 0
    assert "no_leader" in capsys.readouterr().out


@pytest.mark.parametrize("is_spot", [False, True])
async def test_an_awaited_worker_is_frozen_unless_it_is_preemptible(
    api: Api, is_spot: bool
) -> None:
    worker_id = await start(api, "one", labels={"preemptible": "true"} if is_spot else {})
    session = Session(worker_id, None, api.node.parts.clock.monotonic_ms(), 60_000)
    session.is_awaited = True
    api.node.registry.add(session)
    assert await kinds(api) == ([] if is_spot else ["worker_frozen"])


PAUSES = [
    ("cluster", "queues/*"),
    ("cluster", "tasks/t"),
    ("red", "queues/mail"),
    ("red", "tasks/t"),
]


@pytest.mark.parametrize("reader", ["cluster", "red"])
@pytest.mark.parametrize("pauses", [*([each] for each in PAUSES), PAUSES])
async def test_the_fix_lifts_the_pauses_that_hold_a_job(
    api: Api, tenants: Tenants, reader: str, pauses: list[tuple[str, str]]
) -> None:
    await start(api, "one", "red.mail")
    for who, path in pauses:
        assert (await tenants(who, "POST", f"/v1/{path}/pause", {})).status == 200
    await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": "mail"})
    (fix,) = [
        each["fix"]
        for each in (await tenants.get(reader, PATH))["items"]
        if each["kind"].endswith("_paused")
    ]
    assert fix.count("resume") == len(pauses)
    own, _, of_admin = fix.partition("cluster's admin")
    for who, text in ((reader, own), ("cluster", of_admin)):
        for command in text.split("`")[1::2]:
            _, resource, verb, name = shlex.split(command)
            assert (await tenants(who, "POST", f"/v1/{resource}/{name}/{verb}", {})).status == 200
    assert await kinds(api, **tenants.keys["red"]) == []


@pytest.mark.parametrize("ending", ["raised", "quiet"])
async def test_an_empty_queue_that_refuses_a_batch_is_listed(api: Api, ending: str) -> None:
    await api("PATCH", "/v1/queues/mail", {"jobs_max": 3})
    assert (await api("POST", "/v1/jobs/batch", [{"name": "t", "queue": "mail"}] * 5)).status == 429
    (found,) = (await api.get(PATH))["items"]
    assert found["text"] == "queue mail has a limit of 3 pending jobs, and refuses a batch of 5"
    if ending == "raised":
        await api("PATCH", "/v1/queues/mail", {"jobs_max": 5})
    else:
        wait(api, 60)
    assert await kinds(api) == []


async def test_a_quota_that_refuses_a_deploy_is_listed(api: Api, tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red", {"schedules": 1})
    schedules = {name: {"name": "t", "every_seconds": 999} for name in "ab"}
    manifest = {"release": "1", "queues": ["default"], "tasks": {"t": {}}, "schedules": schedules}
    answer = await tenants("red", "POST", "/v1/apps/shop/versions", {"manifest": manifest})
    assert answer.code == "quota_exceeded", answer
    assert await kinds(api, **tenants.keys["red"]) == ["quota_exceeded"]
    (found,) = (await tenants("cluster", "GET", PATH)).json["items"]
    assert found["severity"] == "warning", "one tenant's refusals page the cluster's operator"


@pytest.mark.parametrize("command", ["problems", "workers list"])
async def test_the_command_line_escapes_control_characters(
    api: Api, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    await lose(api, await start(api, "lost\x1b[2J\x9b"), silent_ms=10_000)
    await start(api, "alive\x1b[2J\x9b", "other")
    assert await asyncio.to_thread(main, [*command.split(), "--nodes", api.url, "--no-json"]) == 0
    printed = capsys.readouterr().out
    assert r"\x1b[2J\x9b" in printed and "\x1b" not in printed
