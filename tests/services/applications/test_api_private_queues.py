"""Tests the workers of a named application that serve queues which its code does not name."""

import asyncio
from random import Random
from typing import Any

import pytest
from api_fakes import Api, stored_log

from cluster.machine.reducers.tasks.views import declarations
from cluster.services.schedules.inherited_task_options import sync_task_defaults


async def start(api: Api, *queues: str, app: str = "shop", **options: Any) -> None:
    """Announces a worker whose task `t` has these options, by default seven retries."""
    tasks = {"t": {"options": options or {"max_retries": 7}}, "plain": {}}
    manifest = {"queues": [options.get("queue", "default")], "tasks": tasks}
    body = {"manifest": manifest, "queues": queues, "starts_worker": True}
    answer = await api("POST", f"/v1/apps/{app}/versions", body)
    assert answer.status == 200, answer.json


async def retries_in(api: Api, queue: str) -> int:
    job_id = await api.submit(queue=queue)
    return int((await api.get(f"/v1/jobs/{job_id}"))["max_retries"])


async def test_a_start_with_a_private_queue_records_only_the_queue(api: Api) -> None:
    raft = api.node.parts.raft
    await start(api, "default", "host-1")
    assert await retries_in(api, "host-2") != 7
    index = raft.applied_index
    writes = declarations(raft.state).writes
    await start(api, "default", "host-2")
    assert raft.applied_index == index + 1
    assert declarations(raft.state).writes == writes
    for queue in ("default", "host-1", "host-2"):
        assert await retries_in(api, queue) == 7
    assert await retries_in(api, "host-3") != 7


async def test_private_queues_do_not_count_towards_the_size_of_a_tasks_options(api: Api) -> None:
    queues = [f"{number:0100}" for number in range(200)]
    await start(api, *queues)
    assert await retries_in(api, queues[0]) == 7


async def test_at_the_limit_the_oldest_queues_make_room_but_not_those_of_the_new_worker(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.machine.reducers.deploys.versions.QUEUES_MAX", 5)
    for number in range(9, 0, -1):
        await start(api, "default", "shared", f"host-{number}")
        for queue in ("default", "shared", f"host-{number}", f"host-{min(number + 1, 9)}"):
            assert await retries_in(api, queue) == 7
    assert await retries_in(api, "host-9") != 7


async def test_a_deleted_application_leaves_its_defaults_in_private_queues(api: Api) -> None:
    await start(api, "host-1")
    await start(api, "host-2")
    assert (await api("DELETE", "/v1/apps/shop")).status == 204
    assert await retries_in(api, "host-2") == 7


async def test_a_schedule_gets_the_defaults_once_its_queue_is_served(api: Api) -> None:
    await start(api, "host-1")
    await api("PUT", "/v1/schedules/s", {"name": "t", "queue": "host-2", "every_seconds": 3_600})
    input_hashes: dict[str, int] = {}
    await sync_task_defaults(api.node.parts, input_hashes)
    await start(api, "host-2")
    await sync_task_defaults(api.node.parts, input_hashes)
    assert (await api.get("/v1/schedules/s"))["max_retries"] == 7


async def defaults_after_each_start(api: Api, seed: int) -> list[list[int]]:
    random = Random(seed)
    queues = ["default", "mail", "a", "b", "c", "host.example"]
    history = []
    release = 0
    for _ in range(10):
        served = random.sample([*queues, "*"], random.randint(1, 2))
        program = random.choice([*["shop"] * 6, "deploy", "billing", "unnamed"])
        release += program == "deploy"
        if program == "unnamed":
            body = {"tasks": {"t": {"max_retries": 5}}, "queues": served}
            assert (await api("POST", "/v1/tasks", body)).status == 200
        elif program == "billing":
            await start(api, *served, app="billing", max_retries=6, queue=queues[seed % 3])
        else:
            await start(api, *served, max_retries=10 + release, queue=queues[seed % 2])
        history.append(await asyncio.gather(*(retries_in(api, queue) for queue in queues)))
    return history


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.usefixtures("may_share_tasks")
async def test_jobs_get_the_same_defaults_as_if_each_task_listed_each_queue(
    api: Api, seed: int
) -> None:
    """The reference is release 0.7.0 at feature level 14, at which each task listed each queue.
    `stored_logs/make.py` has recorded its answers."""
    *_, expected = stored_log(f"task_defaults_{seed}")
    assert await defaults_after_each_start(api, seed) == expected
