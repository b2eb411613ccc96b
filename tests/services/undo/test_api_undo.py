"""Tests undoing bulk actions over HTTP, and who is allowed to undo them."""

import asyncio

import pytest
from api_fakes import Api, serving
from tenants_rig import Tenants

from quorate import Client


async def test_a_filter_is_cancelled_in_parts_and_undone_at_once(api: Api) -> None:
    """One of the cancelled jobs depends on a job that completes before the undo."""
    first = await api.submit()
    waits = {"name": "t", "depends_on": [first], "tags": ["x"]}
    second = (await api("POST", "/v1/jobs", waits)).json["id"]
    third = await api.submit(tags=["x"], delay_seconds=600)
    one = (await api("POST", "/v1/jobs/cancel", {"ids": [second]})).json
    two = (await api("POST", "/v1/jobs/cancel", {"ids": [third], "undo": one["undo"]})).json
    assert two["undo"] == one["undo"]
    await api.worker()
    assert (await api("PUT", f"/v1/jobs/{first}/complete", {"attempt": 1})).status == 204
    path = f"/v1/undo/{one['undo']}"
    assert (await api("POST", path, {"dry_run": True})).json["undone"] == 2
    answer = (await api("POST", path)).json
    assert (answer["undone"], answer["left"], answer["more"]) == (2, [], False)
    assert (await api.get(f"/v1/jobs/{third}"))["status"] == "pending"
    assert (await api.get(f"/v1/jobs/{second}"))["status"] in ("pending", "running")
    assert (await api("POST", path)).json["undone"] == 2  # a retry after a lost response
    assert (await api("POST", "/v1/undo/7")).code == "unknown_undo"
    (listed,) = (await api.get("/v1/undo"))["items"]
    assert (listed["jobs"], listed["undone"]) == (2, 2)


async def test_dead_letters_and_schedules_come_back(api: Api) -> None:
    dead = [await api.bury(), await api.bury()]
    for verb in ("purge", "replay"):
        done = (await api("POST", f"/v1/dlq/{verb}", {"all": True})).json
        assert done["count"] == 2
        assert (await api("POST", f"/v1/undo/{done['undo']}")).json["undone"] == 2
        assert sorted(each["id"] for each in (await api.get("/v1/dlq"))["items"]) == sorted(dead)
    await api("PUT", "/v1/schedules/s", {"name": "t", "every_seconds": 60})
    gone = await api("DELETE", "/v1/schedules/s")
    assert (await api("POST", f"/v1/undo/{gone.headers['X-Quorate-Undo']}")).json["undone"] == 1
    assert (await api.get("/v1/schedules/s"))["every_seconds"] == 60


async def test_a_purge_is_undone_before_the_replay_that_it_followed(api: Api) -> None:
    dead = await api.bury()
    replay = (await api("POST", "/v1/dlq/replay", {"all": True})).json["undo"]
    purge = (await api("POST", "/v1/queues/default/purge")).json["undo"]
    told = (await api("POST", f"/v1/undo/{replay}")).json
    assert (told["undone"], told["left_count"], told["more"]) == (0, 1, False)
    assert [(each["id"], each["code"]) for each in told["left"]] == [(dead, "cancelled")]
    for undo in (purge, replay):
        assert (await api("POST", f"/v1/undo/{undo}")).json["undone"] == 1
    assert (await api.get(f"/v1/jobs/{dead}"))["status"] == "failed"


async def test_who_could_do_it_may_undo_it(tmp_path) -> None:
    async with serving(tmp_path) as api:
        dead, keys = await api.bury(), {}
        opened = await api("POST", "/v1/access/init", {})
        admin = {"Authorization": f"Bearer {opened.json['key']}"}
        for role in ("submitter", "operator"):
            made = await api("POST", "/v1/keys", {"name": role, "role": role}, **admin)
            keys[role] = {"Authorization": f"Bearer {made.json['key']}"}
        purged = (await api("POST", "/v1/dlq/purge", {"ids": [dead]}, **admin)).json
        path = f"/v1/undo/{purged['undo']}"
        assert (await api("POST", path, **keys["submitter"])).code == "forbidden"
        assert (await api("POST", path, **keys["operator"])).json["undone"] == 1
        entry = (await api.get("/v1/audit", **admin))["items"][0]
        assert (entry["action"], entry["by"][:8]) == ("undo", "operator")


async def test_an_undo_is_one_entry_of_the_audit_trail(tmp_path) -> None:
    """This holds although each job with a dependency is restored on a separate page."""
    async with serving(tmp_path) as api:
        jobs = [await api.submit(delay_seconds=600) for _ in range(5)]
        for job_id in jobs:
            await api("POST", "/v1/jobs", {"name": "t", "depends_on": [job_id]})
        opened = await api("POST", "/v1/access/init", {})
        admin = {"Authorization": f"Bearer {opened.json['key']}"}
        undo = (await api("POST", "/v1/jobs/cancel", {"ids": jobs}, **admin)).json["undo"]
        assert (await api("POST", f"/v1/undo/{undo}", **admin)).json["undone"] == 10
        actions = [each["action"] for each in (await api.get("/v1/audit", **admin))["items"]]
        assert actions.count("undo") == 1


async def test_single_cancellations_can_share_one_undo(api: Api) -> None:
    """Only requests with the X-Quorate-Undo header pay for an undo record."""
    jobs, undo = [await api.submit(delay_seconds=600) for _ in range(2)], "0"
    for job_id in jobs:
        answer = await api("POST", f"/v1/jobs/{job_id}/cancel", **{"X-Quorate-Undo": undo})
        assert answer.json["status"] == "cancelled"
        undo = answer.headers["X-Quorate-Undo"]
    assert (await api("POST", f"/v1/undo/{undo}")).json["undone"] == 2
    answer = await api("POST", f"/v1/jobs/{jobs[0]}/cancel")
    assert "X-Quorate-Undo" not in answer.headers
    assert len((await api.get("/v1/undo"))["items"]) == 1
    answer = await api("POST", f"/v1/jobs/{jobs[1]}/cancel", **{"X-Quorate-Undo": "-1"})
    assert answer.code == "validation"


async def test_jobs_come_back_before_those_that_wait_for_them(api: Api) -> None:
    """This holds for any order of cancellation and for concurrent undo requests. The response lists
    the jobs that could not be restored."""
    first = await api.submit()
    second = (await api("POST", "/v1/jobs", {"name": "t", "depends_on": [first]})).json["id"]
    third = (await api("POST", "/v1/jobs", {"name": "t", "depends_on": [second]})).json["id"]
    key = {"name": "t", "unique_key": "k", "unique_ttl_seconds": 0}
    taken, undo = (await api("POST", "/v1/jobs", key)).json["id"], None
    for job_id in (taken, third, second, first):
        body = {"ids": [job_id], "undo": undo}
        undo = (await api("POST", "/v1/jobs/cancel", body)).json["undo"]
    await api("POST", "/v1/jobs", key)
    answers = await asyncio.gather(*(api("POST", f"/v1/undo/{undo}") for _ in range(3)))
    answers.append(await api("POST", f"/v1/undo/{undo}"))
    told = answers[-1].json
    assert (told["undone"], told["left_count"], told["more"]) == (3, 1, False)
    assert [(each["id"], each["code"]) for each in told["left"]] == [(taken, "key_taken")]
    assert {answer.status for answer in answers} == {200}
    (listed,) = (await api.get("/v1/undo"))["items"]
    assert (listed["jobs"], listed["undone"], listed["left"]) == (4, 3, 1)


async def test_a_dry_run_lists_the_follow_up_jobs_that_it_cannot_undo(api: Api) -> None:
    job_id = await api.submit(on_failure={"name": "t"}, delay_seconds=600)
    undo = (await api("POST", "/v1/jobs/cancel", {"ids": [job_id]})).json["undo"]
    assert (await api("POST", f"/v1/undo/{undo}", {"dry_run": True})).json["left"] == []
    (alarm,) = (await api.get("/v1/jobs?status=pending"))["items"]
    await api("POST", "/v1/jobs/cancel", {"ids": [alarm["id"]]})
    foreseen = (await api("POST", f"/v1/undo/{undo}", {"dry_run": True})).json
    done = (await api("POST", f"/v1/undo/{undo}")).json
    assert (foreseen["undone"], foreseen["left"]) == (done["undone"], done["left"])
    assert [each["id"] for each in done["left"]] == [alarm["id"]]


async def test_counts_of_dead_letters_follow_a_purge_and_its_undo(api: Api) -> None:
    first, second = await api.bury(tags=["a"]), await api.bury(tags=["b"])

    async def count() -> int:
        return sum(each["count"] for each in (await api.get("/v1/dlq/groups?tag=a"))["items"])

    done = (await api("POST", "/v1/dlq/purge", {"ids": [first]})).json
    assert await count() == 0
    await api("POST", f"/v1/undo/{done['undo']}")
    await api("POST", "/v1/dlq/purge", {"ids": [second]})
    api.node.wall.advance(60_000)
    assert await count() == 1


async def test_an_admin_is_told_which_jobs_belonged_to_a_deleted_tenant(tenants: Tenants) -> None:
    ids = [
        (await tenants(who, "POST", "/v1/jobs", {"name": "t"})).json["id"]
        for who in ("red", "blue")
    ]
    done = (await tenants("cluster", "POST", "/v1/jobs/cancel", {"ids": ids})).json
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status == 204
    answer = (await tenants("cluster", "POST", f"/v1/undo/{done['undo']}")).json
    assert answer["undone"] == 1
    assert [(each["id"], each["code"]) for each in answer["left"]] == [(ids[0], "tenant_deleted")]


async def test_jobs_that_the_undo_log_had_no_room_for_count_as_not_restored(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept, lost = await api.submit(), await api.submit()
    undo = (await api("POST", "/v1/jobs/cancel", {"ids": [kept]})).json["undo"]
    (page,) = api.node.raft.state.tables.undo_log.pages[int(undo)].values()
    monkeypatch.setattr("cluster.machine.stored.undo.tables.BYTES_MAX", page.size)
    await api("POST", "/v1/jobs/cancel", {"ids": [lost], "undo": undo})
    for body in ({"dry_run": True}, {}, {}):
        answer = (await api("POST", f"/v1/undo/{undo}", body)).json
        assert (answer["undone"], answer["left_count"]) == (1, 1)
    assert (await api.get(f"/v1/jobs/{lost}"))["status"] == "cancelled"


async def test_a_job_counts_as_not_restored_even_if_its_reason_has_no_room(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.bury()
    undo = (await api("POST", "/v1/dlq/replay", {"all": True})).json["undo"]
    await api.worker()  # The replayed job starts.
    monkeypatch.setattr("cluster.machine.stored.undo.tables.BYTES_MAX", 0)
    answer = (await api("POST", f"/v1/undo/{undo}")).json
    assert (answer["undone"], answer["left_count"], answer["left"]) == (0, 1, [])


async def test_the_list_has_pages_and_a_search(api: Api) -> None:
    queues = [f"q-{number:03}" for number in range(503)]
    await api("POST", "/v1/jobs/batch", {"jobs": [{"name": "t", "queue": each} for each in queues]})
    undo_ids = []
    for queue in queues:
        selection = {"filter": {"queue": queue}}
        undo_ids.append((await api("POST", "/v1/jobs/cancel", selection)).json["undo"])
    async with Client(api.url) as client:
        assert [each.id for each in await client.undo.list()] == undo_ids[::-1]
    first = await api.get("/v1/undo")
    last = await api.get(f"/v1/undo?limit=3&cursor={first['next_cursor']}")
    assert [each["id"] for each in last["items"]] == undo_ids[2::-1]
    assert last["next_cursor"] is None
    (found,) = (await api.get("/v1/undo?search=q-001"))["items"]
    assert found["id"] == undo_ids[1]
