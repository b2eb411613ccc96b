"""Tests that a bulk action covers exactly the jobs that were counted and not excluded."""

import pytest

from cluster.actors.workers.connection_types import AttemptError
from cluster.services.bulk import cancel_retry_status
from cluster.services.dead_letters import operations
from cluster.services.jobs import bulk_selection

ACTIONS = [
    ("/v1/jobs/cancel", {"filter": {"queue": "default"}}, "queue:default"),
    ("/v1/queues/default/purge", {}, "status:pending queue:default"),
    ("/v1/dlq/replay", {"filter": {"name": "t", "error": "no good"}}, "name:t error:…"),
    ("/v1/dlq/purge", {"all": True}, "all"),
]


@pytest.mark.parametrize("path", ["/v1/dlq/replay", "/v1/dlq/purge"])
async def test_the_undo_entry_of_a_group_names_its_task(api, path):
    await api.bury()
    (group,) = (await api.get("/v1/dlq/groups"))["items"]
    await api("POST", path, {"filter": {"group": group["group"]}})
    (entry,) = (await api.get("/v1/undo"))["items"]
    assert entry["covered"] == f"name:t group:{group['group']}"


async def count(api, path, body):
    return (await api("POST", path, {**body, "dry_run": True})).json["counted"]


@pytest.mark.parametrize(("path", "selection", "covered"), ACTIONS)
async def test_excluded_and_later_jobs_are_spared(api, monkeypatch, path, selection, covered):
    for module in (operations, cancel_retry_status, bulk_selection):
        monkeypatch.setattr(module, "IDS_MAX", 2)
    make, listing = (
        (api.bury, "/v1/dlq") if "dlq" in path else (api.submit, "/v1/jobs?status=pending")
    )
    ids = [await make() for _ in range(6)]
    body = {**selection, "exclude": [ids[2]]}
    counted = await count(api, path, body)
    assert (counted["jobs"], counted["irreversible"]) == (5, 0)
    later = await make()
    body["counted"] = counted["token"]
    for more in (True, True, False):
        answer = (await api("POST", path, body)).json
        assert answer["more"] is more
        body["undo"] = answer["undo"]
    assert [job["id"] for job in (await api.get(listing))["items"]] == [later, ids[2]]
    (entry,) = (await api.get("/v1/undo"))["items"]
    assert (entry["jobs"], entry["covered"]) == (5, f"{covered}, except 1")


async def test_more_matches_than_were_counted_change_nothing(api):
    old = await api.bury()
    await api.submit()
    path = "/v1/queues/default/purge"
    counted = await count(api, path, {})
    await api("POST", f"/v1/jobs/{old}/retry")
    assert (await api("POST", path, {"counted": counted["token"]})).code == "conflict"
    assert (await api.get("/v1/jobs/count"))["pending"] == 2


async def test_an_old_job_that_fails_after_the_count_is_spared(api):
    old = await api.bury()
    await api.bury()
    await api("POST", f"/v1/jobs/{old}/retry", {"delay_seconds": 0})
    counted = await count(api, "/v1/dlq/purge", {"all": True})
    api.node.wall.advance(1_000)
    worker = await api.worker()
    (job,) = await worker.take()
    await api.node.registry.fail(worker.id, [AttemptError(job.job_id, job.attempt, "E", "again")])
    answer = await api("POST", "/v1/dlq/purge", {"all": True, "counted": counted["token"]})
    assert answer.json["count"] == 1
    assert old in [job["id"] for job in (await api.get("/v1/dlq"))["items"]]


async def test_a_counted_cancellation_by_ids_gets_its_first_answer_again(api):
    body = {"ids": [await api.submit()]}
    body["counted"] = (await count(api, "/v1/jobs/cancel", body))["token"]
    first = await api("POST", "/v1/jobs/cancel", body, Idempotency_Key="k")
    again = await api("POST", "/v1/jobs/cancel", body, Idempotency_Key="k")
    assert again.json == first.json
    assert (await api.get("/v1/undo"))["items"][0]["covered"] == f"job {body['ids'][0]}"


async def test_an_exclusion_that_cannot_be_read_is_refused(api):
    await api.submit()
    answer = await api("POST", "/v1/queues/default/purge", {"exclude": ["x"]})
    assert (answer.status, answer.pointer) == (422, "/exclude/0")


async def test_a_job_that_starts_after_the_count_is_not_cancelled(api):
    worker = await api.worker()
    running = await api.submit()
    await worker.take()
    starting = await api.submit(queue="later")
    waiting = await api.submit(queue="unserved")
    body = {"ids": [running, starting, waiting]}
    body["counted"] = (await count(api, "/v1/jobs/cancel", body))["token"]
    api.node.wall.advance(1)
    await (await api.worker(queues=("later",))).take()
    answer = (await api("POST", "/v1/jobs/cancel", body)).json
    assert [item["ok"] for item in answer["items"]] == [True, False, True]
    assert (await api.get(f"/v1/jobs/{starting}"))["status"] == "running"
    assert (await api.get("/v1/undo"))["items"][0]["jobs"] == 2


@pytest.mark.parametrize("path", ["/v1/dlq/replay", "/v1/dlq/purge"])
async def test_a_job_that_fails_again_after_the_count_is_spared(api, path):
    job_id = await api.bury()
    body = {"ids": [job_id]}
    token = (await count(api, path, body))["token"]
    api.node.wall.advance(1)
    await api("POST", "/v1/dlq/replay", {**body, "payload": "corrected"})
    worker = await api.worker()
    (job,) = await worker.take()
    await api.node.registry.fail(worker.id, [AttemptError(job.job_id, job.attempt, "E", "again")])
    assert (await api("POST", path, {**body, "counted": token})).json["count"] == 0
    assert (await api.get(f"/v1/dlq/{job_id}"))["payload"] == "corrected"


@pytest.mark.parametrize(("path", "selection", "covered"), ACTIONS)
async def test_a_count_names_its_tasks(api, path, selection, covered):
    make = api.bury if "dlq" in path else api.submit
    await make()
    await make()
    assert (await count(api, path, selection))["tasks"] == [{"name": "t", "jobs": 2}]


@pytest.mark.parametrize(("path", "selection", "covered"), ACTIONS[:2])
async def test_a_count_has_the_dependents_that_end_too(api, path, selection, covered):
    first = await api.submit()
    inside = await api.submit(depends_on=[first])
    outside = await api.submit(queue="other", depends_on=[first, inside])
    await api.submit(queue="other", depends_on=[outside])
    cancelled = await api.submit(queue="other", depends_on=[first])
    await api("POST", "/v1/jobs/cancel", {"ids": [cancelled]})
    await api.submit(queue="other")
    counted = await count(api, path, selection)
    assert (counted["jobs"], counted["dependents"]) == (2, 2)
    await api("POST", path, selection)
    assert (await api.get("/v1/jobs/count"))["pending"] == 1


@pytest.mark.parametrize("by_ids", [False, True])
async def test_jobs_that_a_patch_does_not_fit_can_be_left_out(api, by_ids):
    ids = [await api.bury(payload=each) for each in ({"amont": 1}, {"total": 2}, {"amont": 3})]
    body = {"ids": ids} if by_ids else {"all": True}
    body["payload_patch"] = [{"op": "move", "from": "/amont", "path": "/amount"}]
    assert (await api("POST", "/v1/dlq/replay", body)).pointer == "/payload_patch/0"
    body["skip_unfit"] = True
    assert (await count(api, "/v1/dlq/replay", body))["jobs"] == 2
    assert (await api("POST", "/v1/dlq/replay", body)).json["count"] == 2
    assert [job["id"] for job in (await api.get("/v1/dlq"))["items"]] == [ids[1]]
    assert (await api.get(f"/v1/jobs/{ids[2]}"))["payload"] == {"amount": 3}
