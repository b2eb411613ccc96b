"""Tests how operators list, pause, limit, order and purge queues and task names."""

import asyncio

import pytest
from api_fakes import Api, FakeWorker


async def taken(worker: FakeWorker) -> list[str]:
    """Returns the ids of the next jobs that the worker is assigned."""
    return [str(job.job_id) for job in await worker.take()]


async def test_nothing_of_a_paused_queue_starts_until_it_is_resumed(api: Api) -> None:
    worker = await api.worker(queues=("*",))
    paused = await api("POST", "/v1/queues/default/pause", {"note": "disk full"})
    assert (paused.status, paused.json["paused"], paused.json["note"]) == (200, True, "disk full")
    held, other = await api.submit(), await api.submit(queue="other")
    assert await taken(worker) == [other]
    assert (await api.get(f"/v1/jobs/{held}"))["reason"] == "queue_paused"
    shown = await api.get("/v1/queues/default")
    assert (shown["ready"], shown["running"], shown["oldest_ready_seconds"]) == (1, 0, 0.0)
    resumed = await api("POST", "/v1/queues/default/resume")
    assert (resumed.json["paused"], resumed.json["note"], resumed.json["paused_at"]) == (
        False, None, None
    )  # fmt: skip
    assert await taken(worker) == [held]


async def test_everything_is_paused_at_once(api: Api) -> None:
    worker = await api.worker(queues=("*",))
    assert (await api("POST", "/v1/queues/*/pause", {"note": "fire"})).json["paused"]
    held = await api.submit(queue="a")
    why = await api.get(f"/v1/jobs/{held}/why")
    assert why["explanation"].endswith(": fire")
    assert why["obstacles"][0]["gate"] == "queue_paused"
    assert (await api("PATCH", "/v1/queues/*", {"concurrency": 1})).code == "validation"
    assert (await api("POST", "/v1/queues/*/purge")).code == "validation"
    await api("POST", "/v1/queues/*/resume")
    assert await taken(worker) == [held]


async def test_a_task_name_is_paused_in_all_queues(api: Api) -> None:
    worker = await api.worker(queues=("*",), tasks=("t", "u"))
    assert (await api("POST", "/v1/tasks/t/pause")).json["paused"]
    held = [await api.submit(), await api.submit(queue="other")]
    free = await api.submit(name="u")
    assert await taken(worker) == [free]
    (listed,) = (await api.get("/v1/jobs?name=t&limit=1"))["items"]
    assert listed["reason"] == "task_paused"
    assert [task["name"] for task in (await api.get("/v1/tasks"))["items"]] == ["t"]
    assert not (await api("POST", "/v1/tasks/t/resume")).json["paused"]
    assert await taken(worker) == held
    assert (await api.get("/v1/tasks"))["items"] == []


async def test_a_bounded_queue_refuses_what_is_too_much(api: Api) -> None:
    changed = await api("PATCH", "/v1/queues/default", {"jobs_max": 2})
    assert (changed.json["jobs_max"], changed.json["paused"]) == (2, False)
    await api.submit()
    await api.submit()
    refused = await api("POST", "/v1/jobs", {"name": "t"})
    assert (refused.status, refused.code) == (429, "queue_full")
    assert refused.headers["Retry-After"] == "1"
    await api.submit(queue="other")
    freed = await api("PATCH", "/v1/queues/default", {"jobs_max": None})
    assert freed.json["jobs_max"] is None
    await api.submit()


@pytest.mark.parametrize(
    ("path", "body", "jobs"),
    [
        ("/v1/jobs", {"name": "t"}, 1),
        ("/v1/jobs", {"name": "t", "keys": {"customer": "c1"}}, 1),
        ("/v1/jobs/batch", [{"name": "t", "payload": 1}] * 3, 3),
        ("/v1/workflows", {"name": "w", "steps": [{"id": "a", "name": "t"}]}, 1),
        ("/v1/schedules/s/trigger", {}, 1),
    ],
)
async def test_requests_at_the_same_time_do_not_exceed_the_bound_of_a_queue(
    api: Api, path: str, body: object, jobs: int
) -> None:
    schedule = {"name": "t", "schedule": "0 0 1 1 *"}
    assert (await api("PUT", "/v1/schedules/s", schedule)).status == 201
    await api("PATCH", "/v1/queues/default", {"jobs_max": 7})
    answers = await asyncio.gather(*[api("POST", path, body) for _ in range(20)])
    refused = [answer.code for answer in answers if answer.status != 201]
    assert refused == ["queue_full"] * (20 - 7 // jobs)
    assert (await api.get("/v1/queues/default"))["ready"] == 7 // jobs * jobs


async def test_jobs_for_other_queues_are_taken_when_others_have_filled_one_meanwhile(
    api: Api,
) -> None:
    for queue in "ab":
        await api("PATCH", f"/v1/queues/{queue}", {"jobs_max": 3})
    batches = [[{"name": "t", "queue": each} for each in order] for order in ("abc", "cba")] * 10
    await asyncio.gather(*[api("POST", "/v1/jobs/batch", batch) for batch in batches])
    assert [(await api.get(f"/v1/queues/{queue}"))["ready"] for queue in "abc"] == [3, 3, 20]


async def test_a_limited_queue_or_name_runs_so_many_at_a_time(api: Api) -> None:
    worker = await api.worker(slots=9, queues=("*",), tasks=("t", "u"))
    limited = await api("PATCH", "/v1/queues/default", {"concurrency": 2, "rate": "2/2m"})
    assert (limited.json["concurrency"], limited.json["rate"]) == (2, "2/2m")
    ids = [await api.submit() for _ in range(3)]
    assert await taken(worker) == ids[:1]  # one a minute
    assert (await api.get(f"/v1/jobs/{ids[1]}"))["reason"] == "queue_limit"
    freed = await api("PATCH", "/v1/queues/default", {"rate": None})
    assert (freed.json["concurrency"], freed.json["rate"]) == (2, None)
    assert await taken(worker) == ids[1:2]
    named = await api("PATCH", "/v1/tasks/u", {"concurrency": 1, "paused": False})
    assert (named.json["concurrency"], named.json["paused"]) == (1, False)
    others = [await api.submit(name="u", queue=f"q{n}") for n in range(2)]
    assert await taken(worker) == others[:1]
    assert (await api.get(f"/v1/jobs/{others[1]}"))["reason"] == "task_limit"
    assert [task["name"] for task in (await api.get("/v1/tasks"))["items"]] == ["u"]
    await api("PATCH", "/v1/tasks/u", {"concurrency": None})
    await api("PATCH", "/v1/queues/default", {"concurrency": None})
    assert [*await taken(worker), *await taken(worker)] == [others[1], ids[2]]
    assert (await api.get("/v1/tasks"))["items"] == []


async def test_a_burst_belongs_to_a_rate_and_stays_with_it(api: Api) -> None:
    set_ = await api("PATCH", "/v1/queues/q", {"rate": " 60 / m", "burst": 5})
    assert (set_.json["rate"], set_.json["burst"]) == ("60/m", 5)
    assert (await api("PATCH", "/v1/queues/q", {"rate": "1/3h"})).json["burst"] == 5
    assert (await api("PATCH", "/v1/queues/q", {"burst": None})).json["rate"] == "1/3h"


async def test_a_purge_cancels_what_is_pending(api: Api) -> None:
    await api.worker(slots=1)
    running = await api.submit()
    await api.submit(delay_seconds=60)
    kept = await api.submit(queue="other")
    purged = await api("POST", "/v1/queues/default/purge")
    assert (purged.json["cancelled"], purged.json["more"]) == (1, False)
    statuses = [(await api.get(f"/v1/jobs/{job_id}"))["status"] for job_id in (running, kept)]
    assert statuses == ["running", "pending"]


async def test_queues_are_listed_by_name(api: Api) -> None:
    names = ["ä" * 128, "b", "a/b?c", "default"]
    for name in names[:3]:
        await api.submit(queue=name)
    await api("PATCH", "/v1/queues/default", {"paused": True})  # nobody has used it yet
    found, path = [], "/v1/queues?limit=1"
    while True:
        page = await api.get(path)
        found += [queue["name"] for queue in page["items"]]
        if page["next_cursor"] is None:
            break
        path = f"/v1/queues?limit=1&cursor={page['next_cursor']}"
    assert found == sorted(names)
    assert (await api.get("/v1/queues/a%2Fb%3Fc"))["ready"] == 1


INVALID_REQUESTS = [
    ("PATCH", "/v1/queues/q", {"jobs_max": 0}),
    ("PATCH", "/v1/queues/q", {"jobs_max": 2**31}),
    ("PATCH", "/v1/queues/q", {"rate": 3}),
    ("PATCH", "/v1/queues/q", {"rate": "100"}),
    ("PATCH", "/v1/queues/q", {"rate": "0/s"}),
    ("PATCH", "/v1/queues/q", {"rate": "1/0s"}),
    ("PATCH", "/v1/queues/q", {"rate": "5/99d"}),
    ("PATCH", "/v1/queues/q", {"rate": "5/s", "burst": 0}),
    ("PATCH", "/v1/queues/q", {"rate": "1/30d", "burst": 100}),
    ("PATCH", "/v1/queues/q", {"paused": True, "burst": 3}),
    ("PATCH", "/v1/tasks/t", {"paused": True, "concurrency": 0}),
    ("PATCH", "/v1/tasks/t", {"jobs_max": 3}),
    ("PATCH", f"/v1/queues/{'q' * 129}", {"paused": True}),
    ("POST", "/v1/queues/q/pause", {"note": "x" * 501}),
    ("GET", "/v1/queues?cursor=aTc", None),
    ("GET", "/v1/queues?cursor=%2A%2A%2A", None),
]


async def test_what_makes_no_sense_is_refused(api: Api) -> None:
    for method, path, body in INVALID_REQUESTS:
        refused = await api(method, path, body)
        assert refused.status == 422, (path, body)
        assert refused.code == "validation"
    assert (await api.get("/v1/tasks"))["items"] == (await api.get("/v1/queues"))["items"] == []


async def test_a_queue_has_an_order(api: Api) -> None:
    ordered = await api("PATCH", "/v1/queues/q", {"aging_seconds": 300, "by_deadline": True})
    assert (ordered.json["aging_seconds"], ordered.json["by_deadline"]) == (300, True)
    late = (await api("POST", "/v1/jobs", {"name": "t", "queue": "q"})).json["id"]
    soon = {"name": "t", "queue": "q", "total_timeout_seconds": 60}
    first = (await api("POST", "/v1/jobs", soon)).json["id"]
    worker = await api.worker(queues=("q",))
    assert [str(job.job_id) for job in await worker.take()] == [first, late]
    for refused in ({"aging_seconds": 0}, {"by_deadline": None}, {"by_deadline": "yes"}):
        assert (await api("PATCH", "/v1/queues/q", refused)).status == 422
    plain = await api("PATCH", "/v1/queues/q", {"aging_seconds": None, "by_deadline": False})
    assert (plain.json["aging_seconds"], plain.json["by_deadline"]) == (None, False)


async def test_jobs_of_a_key_go_to_one_worker(api: Api) -> None:
    sticky = await api("PATCH", "/v1/queues/q", {"sticky_by": "customer"})
    assert (sticky.status, sticky.json["sticky_by"]) == (200, "customer")
    workers = [await api.worker(queues=("q",)) for _ in range(3)]
    homes: dict[str, set[int]] = {}
    for customer in [f"c{n}" for n in range(8)] * 3:
        await api.submit(queue="q", keys={"customer": customer})
        taking = {asyncio.create_task(worker.take()): worker.id for worker in workers}
        (given,), others = await asyncio.wait(taking, return_when=asyncio.FIRST_COMPLETED)
        for task in others:
            task.cancel()
        homes.setdefault(customer, set()).add(taking[given])
    assert all(len(found) == 1 for found in homes.values())
    assert len(set.union(*homes.values())) > 1
    for refused in ({"sticky_by": ""}, {"sticky_by": 5}):
        assert (await api("PATCH", "/v1/queues/q", refused)).status == 422
    assert (await api("PATCH", "/v1/queues/*", {"sticky_by": "customer"})).status == 422
    assert (await api("PATCH", "/v1/queues/q", {"sticky_by": None})).json["sticky_by"] is None


async def test_a_queue_has_a_weight(api: Api) -> None:
    weighed = await api("PATCH", "/v1/queues/paid", {"weight": 3})
    assert (weighed.status, weighed.json["weight"]) == (200, 3)
    assert (await api("PATCH", "/v1/queues/paid", {"weight": 0})).status == 422
    assert (await api("PATCH", "/v1/queues/*", {"weight": 2})).status == 422
    assert (await api("PATCH", "/v1/queues/paid", {"weight": None})).json["weight"] is None
