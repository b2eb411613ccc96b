"""Tests how scaling advice assigns work to pools across releases, shared queues and new tasks."""

import pytest
from api_fakes import Api
from scaling_helpers import scaling, submit, two_seconds

from quorate.executors import BUILT_IN
from quorate.wire.workers import BUILT_IN_TASKS

__all__ = ["two_seconds"]


def test_the_cluster_knows_which_tasks_all_workers_have() -> None:
    assert BUILT_IN.keys() == BUILT_IN_TASKS


async def test_releases_of_the_same_code_are_one_pool(api: Api) -> None:
    """An autoscaler for `default` keeps working during and after a release that adds a task."""
    old = await api.worker(slots=4, tasks=("t", "http"))
    await api.worker(slots=4, tasks=("t", "u", "http"))
    assert (await scaling(api, "pool=default"))["default"]["workers"] == 2
    await api("DELETE", f"/v1/workers/w{old.id}")
    await submit(api, 600)
    assert (await scaling(api, "pool=default"))["default"]["wanted_workers"] == 5


async def test_other_code_on_the_same_queue_is_a_pool_of_its_own(api: Api) -> None:
    await api.worker(tasks=("mail", "http"))
    await api.worker(tasks=("report", "http"))
    assert len(await scaling(api)) == 2


async def test_a_new_task_scales_up_the_pool_that_served_its_queue(api: Api) -> None:
    """The pool's next release has the task, but no worker is running that could report it."""
    worker = await api.worker(slots=4, tasks=("t",), labels={"pool": "gpu"})
    await api("DELETE", f"/v1/workers/w{worker.id}")
    await submit(api, 600, name="new")
    found = await scaling(api)
    assert {name: each["wanted_workers"] for name, each in found.items()} == {"gpu": 5}


async def test_draining_workers_still_define_their_pools_worker_size(api: Api) -> None:
    worker = await api.worker(slots=4)
    await submit(api, 604)
    await worker.take()
    await api("POST", f"/v1/workers/w{worker.id}/drain")
    found = (await scaling(api, "pool=default"))["default"]
    assert (found["workers"], found["wanted_workers"]) == (0, 5)


async def test_pools_that_share_a_queue_do_not_both_grow_for_it(api: Api) -> None:
    workers = [await api.worker(slots=16, labels={"pool": name}) for name in "ab"]
    await submit(api, 992)
    for worker in workers:
        await worker.take()
    found = await scaling(api)
    assert [found[name]["wanted_slots"] for name in "ab"] == [17, 16]


async def test_worker_slots_applies_only_to_pools_of_unknown_size(api: Api) -> None:
    await submit(api, 600, queue="new")
    assert (await scaling(api))["new"]["wanted_workers"] == 2
    assert (await scaling(api, "worker_slots=4"))["new"]["wanted_workers"] == 5
    worker = await api.worker(slots=2, queues=("new",))
    await api("DELETE", f"/v1/workers/w{worker.id}")
    assert (await scaling(api, "worker_slots=4"))["new"]["wanted_workers"] == 10


async def test_a_release_down_to_a_size_may_be_repeated(api: Api) -> None:
    for _ in range(5):
        await api.worker()
    asked = {"pool": "default", "keep": 3}
    first, second = [(await api("POST", "/v1/workers/release", asked)).json for _ in range(2)]
    assert first == second and len(first["items"]) == 2
    refused = await api("POST", "/v1/workers/release", {**asked, "count": 1})
    assert refused.status == 422


GPU = {"pool": "gpu"}


@pytest.mark.real
@pytest.mark.parametrize(
    ("before", "after"), [(("a",), ("a", "b")), (("a", "b"), ("b",)), (("a",), ("b",))]
)
async def test_a_label_stays_one_pool_when_a_release_changes_its_queues(
    api: Api, before: tuple[str, ...], after: tuple[str, ...]
) -> None:
    old = await api.worker(slots=4, queues=before, labels=GPU)
    new = await api.worker(slots=4, queues=after, labels=GPU)
    found = (await scaling(api, "pool=gpu"))["gpu"]
    assert (found["workers"], found["queues"]) == (2, ["a", "b"])
    forecast = await api("GET", "/v1/forecast?pool=gpu%3D4")
    assert forecast.status == 200, forecast.json
    released = await api("POST", "/v1/workers/release", {"pool": "gpu", "keep": 0})
    assert len(released.json["items"]) == 2
    for worker in (old, new):
        await api("DELETE", f"/v1/workers/w{worker.id}")
        api.node.wall.advance(120_000)
        assert (await scaling(api, "pool=gpu"))["gpu"]["queues"] == [*after]
    await submit(api, 600, queue="b")
    assert (await scaling(api, "pool=gpu"))["gpu"]["wanted_workers"] == 5


async def test_a_queue_that_a_release_has_dropped_asks_for_no_workers_of_its_pool(api: Api) -> None:
    old = await api.worker(queues=("a", "b"), labels=GPU)
    await api.worker(queues=("b",), labels=GPU)
    await api("DELETE", f"/v1/workers/w{old.id}")
    await submit(api, 600, queue="a")
    found = await scaling(api)
    assert {name: each["wanted_workers"] for name, each in found.items()} == {"a": 2, "gpu": 0}


async def test_the_old_name_of_a_pool_without_a_label_says_where_the_jobs_wait(api: Api) -> None:
    old = await api.worker(queues=("a",))
    await api.worker(queues=("a", "b"))
    await api("DELETE", f"/v1/workers/w{old.id}")
    await submit(api, 600, queue="a")
    why = (await scaling(api, "pool=a"))["a"]["why"]
    assert "jobs wait in pool a,b" in why and "--label pool=NAME" in why


async def test_the_worker_that_sends_notifications_is_no_pool(api: Api) -> None:
    """That worker runs inside the leader, so an autoscaler cannot start more of it."""
    worker = await api.worker(queues=("notifications",), tasks=("quorate.notify",))
    assert await scaling(api) == {}
    await api("DELETE", f"/v1/workers/w{worker.id}")
    assert await scaling(api) == {}
    await submit(api, 600, queue="notifications")  # An application may use this queue name too.
    assert (await scaling(api))["notifications"]["wanted_workers"] == 2
