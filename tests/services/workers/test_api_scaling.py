"""Tests the advice on how many workers each pool needs, and releasing a pool's workers."""

import re
from pathlib import Path

import pytest
import yaml
from api_fakes import Api
from scaling_helpers import scaling, submit, two_seconds  # noqa: F401 -- an autouse fixture
from tenants_rig import Tenants

KEDA = Path(__file__).parents[3] / "config" / "kubernetes" / "keda.yaml"


async def test_work_asks_for_slots_by_its_run_time(api: Api) -> None:
    await api.worker(slots=4)
    await submit(api, 600)
    found = (await scaling(api))["default"]
    assert (found["wanted_slots"], found["wanted_workers"]) == (20, 5)
    assert (found["present_slots"], found["waiting_jobs"]) == (4, 596)


async def test_the_first_that_ends_says_how_long_a_task_runs(api: Api) -> None:
    """The history's totals include the job only a minute later."""
    worker = await api.worker(slots=1)
    await submit(api, 1)
    assert (await scaling(api))["default"]["busy_slots"] == 1
    (first,) = await worker.take()
    api.node.wall.advance(28_500)
    await api("PUT", f"/v1/jobs/{first.job_id}/complete", {"attempt": 1})
    await submit(api, 600)
    assert (await scaling(api))["default"]["wanted_slots"] == 300


async def test_jobs_that_take_longer_than_they_used_to_ask_for_more(api: Api) -> None:
    """A month of history does not outweigh the run times that are observed now."""
    worker = await api.worker(slots=60)
    await scaling(api)  # reads the history, which is empty
    times = api.node.parts.scaling.times
    times._mean_by_lane, times._mean_by_task = {("default", "t"): 0.1}, {"t": 0.1}
    await submit(api, 600)
    jobs = await worker.take()
    assert len(jobs) == 60
    api.node.wall.advance(10_000)
    for job in jobs:
        await api("PUT", f"/v1/jobs/{job.job_id}/complete", {"attempt": 1})
    wanted = (await scaling(api))["default"]["wanted_slots"]
    assert 60 < wanted < 90  # 540 jobs of 10 s


async def test_a_limit_of_five_asks_for_five(api: Api) -> None:
    worker = await api.worker(slots=1)
    await api("PATCH", "/v1/tasks/t", {"concurrency": 5})
    await submit(api, 6_000)
    found = (await scaling(api))["default"]
    assert (found["wanted_slots"], found["held_by"]) == (5, ["task_limit"])
    await worker.take()
    assert (await scaling(api))["default"]["wanted_slots"] == 5


async def test_a_key_limit_applies_before_the_dispatcher_has_seen_the_jobs(api: Api) -> None:
    await api("PUT", "/v1/limits/api", {"concurrency": 3})
    await submit(api, 3_000, keys={"api": "a"})
    assert (await scaling(api))["default"]["wanted_slots"] == 3


@pytest.mark.parametrize("limit", [{"concurrency": 3}, {"rate": "5/s"}])
async def test_a_paused_key_with_a_limit_needs_no_slots(api: Api, limit: dict[str, object]) -> None:
    assert (await api("PUT", "/v1/limits/api", limit)).status < 300
    assert (await api("POST", "/v1/limits/api/a/pause", {})).status < 300
    await submit(api, 3, keys={"api": "a"})
    found = (await scaling(api))["default"]
    assert (found["wanted_slots"], found["held_by"]) == (0, ["key_limit"])


async def test_paused_and_dependent_jobs_need_no_slots(api: Api) -> None:
    await api.worker(slots=1, tasks=("t", "u"))
    first = await api.submit(name="u")
    await submit(api, 1_000, depends_on=[first])
    assert (await scaling(api))["default"]["wanted_slots"] == 1  # for the running job
    await api("POST", "/v1/queues/default/pause", {})
    await submit(api, 1_000)
    found = (await scaling(api))["default"]
    assert (found["wanted_slots"], found["held_by"]) == (1, ["queue_paused"])


async def test_jobs_due_within_the_worker_startup_time_are_counted(api: Api) -> None:
    await api.worker(slots=4)
    await submit(api, 600, delay_seconds=200)
    assert (await scaling(api))["default"]["wanted_slots"] == 0
    found = (await scaling(api, after_ms=150_000))["default"]
    assert (found["wanted_slots"], found["due_jobs"]) == (20, 600)


async def test_a_pool_without_workers_is_known(api: Api) -> None:
    worker = await api.worker(slots=4, queues=("gpu", "big"), labels={"pool": "gpu"})
    await api("DELETE", f"/v1/workers/w{worker.id}")
    assert (await scaling(api))["gpu"]["wanted_workers"] == 0
    await submit(api, 600, queue="big")
    assert (await scaling(api, "pool=gpu"))["gpu"]["wanted_workers"] == 5


async def test_a_queue_that_nobody_has_served_is_a_pool(api: Api) -> None:
    refused = await api("GET", "/v1/scaling?pool=new")
    assert (refused.status, refused.code) == (404, "unknown_pool")
    await submit(api, 1, queue="new")
    assert (await scaling(api, "pool=new"))["new"]["wanted_workers"] == 1


async def test_plain_jobs_buy_no_gpu_and_one_worker_has_room_for_two(api: Api) -> None:
    await api.worker(slots=8, labels={"pool": "cpu"})
    await api.worker(slots=8, labels={"pool": "gpu", "resource.gpu": "2"})
    await submit(api, 240)
    await submit(api, 280, resources={"gpu": 1})
    found = await scaling(api)
    assert [found[name]["wanted_workers"] for name in ("cpu", "gpu")] == [1, 5]


async def test_pools_of_one_name_are_told_apart(api: Api) -> None:
    await api.worker(tasks=("a",))
    await api.worker(tasks=("b",))
    names = [*await scaling(api)]
    refused = await api("GET", "/v1/scaling?pool=default")
    assert refused.code == "ambiguous_pool" and " or ".join(names) in refused.json["detail"]


async def test_a_pool_is_known_as_soon_as_its_first_worker(api: Api) -> None:
    await scaling(api, "")  # fills the one-second cache
    await api.worker(labels={"pool": "new"})
    assert (await scaling(api, "pool=new", after_ms=0))["new"]["workers"] == 1
    await api.worker(labels={"pool": "newer"})
    left = await api("POST", "/v1/workers/release", {"pool": "newer"})
    assert len(left.json["items"]) == 1
    assert (await api("POST", "/v1/workers/release", {"pool": "newest"})).code == "unknown_pool"


async def test_idle_workers_leave_first_and_nobody_twice(api: Api) -> None:
    busy, *_ = [await api.worker(slots=1) for _ in range(3)]
    await api.submit()
    await busy.take()
    left = [
        (await api("POST", "/v1/workers/release", {"pool": "default", "count": 2})).json["items"]
        for _ in range(2)
    ]
    assert [len(each) for each in left] == [2, 1]
    assert [each["running"] for each in left[0] + left[1]] == [0, 0, 1]
    assert {each["status"] for each in (await api.get("/v1/workers"))["items"]} == {"draining"}


async def test_keda_finds_what_its_triggers_ask_for(api: Api) -> None:
    await api.worker(slots=4)
    await submit(api, 600)
    text = KEDA.read_text()
    trigger = [*yaml.safe_load_all(text)][1]["spec"]["triggers"][0]["metadata"]
    path = trigger["url"].removeprefix("http://quorate-api.default.svc:8000")
    found = await api.get(path, **{trigger["keyParamName"]: "none"})
    for part in trigger["valueLocation"].split("."):  # as GJSON does
        found = found[int(part) if part.isdigit() else part]
    assert found == 5
    asked = re.search(r"(quorate_pool\w+)\{(.*?)\}", text)
    assert asked is not None
    lines = (await api("GET", "/metrics")).raw.decode().splitlines()
    (line,) = (
        each
        for each in lines
        if each.startswith(asked[1]) and all(label in each for label in asked[2].split(","))
    )
    assert line.endswith(" 5.0")


async def test_tenants_see_and_release_their_own_pools(tenants: Tenants) -> None:
    offer = {"tasks": ["t"], "labels": {"pool": "gpu"}, "speaks": []}
    for who in ("red", "blue"):
        await tenants(who, "POST", "/v1/workers", offer)
    found = (await tenants("red", "GET", "/v1/scaling")).json["items"]
    assert [(each["pool"], each["queues"], each["workers"]) for each in found] == [
        ("gpu", ["default"], 1)
    ]
    left = await tenants("red", "POST", "/v1/workers/release", {"pool": "gpu", "count": 9})
    assert len(left.json["items"]) == 1
    assert [
        each["status"] for each in (await tenants("blue", "GET", "/v1/workers")).json["items"]
    ] == ["active"]


async def test_cpu_and_memory_are_shown_and_do_not_change_the_advice(api: Api) -> None:
    for _ in range(3):
        await api.worker(slots=4)
    before = (await scaling(api))["default"]
    for worker_id in [*api.node.raft.state.tables.workers][:2]:
        api.node.parts.registry.report_usage(worker_id, (0.9, 10**9))
    assert before["cpu_cores"] is None
    assert (await scaling(api))["default"] == before | {"cpu_cores": 1.8, "memory_bytes": 2 * 10**9}
