"""Tests that a clone inherits the locks, keys and requirements of an original in any status."""

import asyncio

import pytest
from api_fakes import Api

from cluster.actors.workers.connection_types import AttemptError
from cluster.history.job_rows_to_records import needs_bytes
from cluster.machine.reducers.jobs.ending.side_data_for_history import needs_of
from cluster.machine.stored.jobs.rows import Needs

NEEDS = {
    "locks": ["db:42", "tape"],
    "keys": {"customer": "c42"},
    "costs": {"customer": 7},
    "resources": {"gpu": 1},
    "requires": {"zone": "eu"},
}


@pytest.mark.parametrize("end", ["pending", "running", "cancelled", "failed", "completed"])
async def test_a_clone_has_the_locks_keys_and_wants_of_its_original(api: Api, end: str) -> None:
    tables = api.node.raft.state.tables
    job_id = await api.submit(**NEEDS, max_retries=0)
    needs = needs_of(tables, int(job_id))
    assert needs is not None
    if end == "cancelled":
        assert (await api("POST", f"/v1/jobs/{job_id}/cancel")).status == 200
    elif end != "pending":
        worker = await api.worker(labels={"zone": "eu", "resource.gpu": "2"})
        (job,) = await worker.take()
        if end == "completed":
            await api.node.registry.complete(worker.id, [job.job_id], [job.attempt], None, None)
        elif end == "failed":
            await api.node.registry.fail(
                worker.id, [AttemptError(job.job_id, job.attempt, "E", "")]
            )
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == end
    clone = await api("POST", f"/v1/jobs/{job_id}/clone")
    assert clone.status == 201, clone.json
    assert needs_of(tables, int(clone.json["job_id"])) == needs
    assert (await api.get(f"/v1/jobs/{job_id}"))["keys"] == NEEDS["keys"]


@pytest.mark.parametrize("keys", [{"customer": "c42"}, {"customer": "c|42", "region": "eu west"}])
async def test_finished_jobs_keep_plain_keys(api: Api, keys: dict[str, str]) -> None:
    job_id = await api.submit(keys=keys)
    row = api.node.raft.state.tables.job_keys.jobs[int(job_id)]
    assert needs_bytes(row) == needs_bytes(Needs((), row.keys)), "as older releases read it"
    worker = await api.worker()
    (job,) = await worker.take()
    await api.node.registry.complete(worker.id, [job.job_id], [job.attempt], None, None)
    seen = await api.get(f"/v1/jobs/{job_id}")
    assert (seen["status"], seen["keys"]) == ("completed", keys)


async def test_cancelled_jobs_are_cloned_by_filter(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.bulk.clones.AT_ONCE", 3)
    ids = [
        await api.submit(queue="mail", payload={"n": n}, keys={"customer": f"c{n}"})
        for n in range(5)
    ]
    await api.submit(queue="other")
    await api("POST", "/v1/jobs/cancel", {"filter": {"status": "pending"}})
    found: list[dict[str, str]] = []
    cursor: str | None = ""
    while cursor is not None:
        body = {"filter": {"status": "cancelled", "queue": "mail"}, "cursor": cursor}
        answer = (await api("POST", "/v1/jobs/clone", body, Idempotency_Key=f"k{cursor}")).json
        again = (await api("POST", "/v1/jobs/clone", body, Idempotency_Key=f"k{cursor}")).json
        assert again == answer
        found, cursor = found + answer["items"], answer["next_cursor"]
    assert [item["id"] for item in found] == ids[::-1]
    for number, item in enumerate(reversed(found)):
        clone = await api.get(f"/v1/jobs/{item['clone_id']}")
        assert (clone["status"], clone["payload"]) == ("pending", {"n": number})
        assert clone["keys"] == {"customer": f"c{number}"}
    late = {"filter": {"status": "cancelled"}, "ended_since": "2999-01-01T00:00:00Z"}
    assert (await api("POST", "/v1/jobs/clone", late)).json["items"] == []
    assert (await api("POST", "/v1/jobs/clone", {"filter": {}})).code == "validation"


async def test_the_clone_of_a_future_job_keeps_its_run_time(api: Api) -> None:
    later = {"run_at": "2999-01-01T00:00:00.000Z", "expires_at": "2999-01-02T00:00:00.000Z"}
    await api.submit(name="remind", **later)
    first = await api.submit(name="first")
    waiting = await api.submit(name="after", depends_on=[first])
    await api("POST", "/v1/jobs/cancel", {"ids": [waiting]})
    await api("POST", "/v1/jobs/cancel", {"filter": {"name": "remind"}})
    answer = (await api("POST", "/v1/jobs/clone", {"filter": {"status": "cancelled"}})).json
    after, remind = [await api.get(f"/v1/jobs/{item['clone_id']}") for item in answer["items"]]
    assert (remind["reason"], remind["next_run"]) == ("scheduled", later["run_at"])
    assert remind["expires_at"] == later["expires_at"]
    assert after["reason"] != "scheduled"


async def test_the_total_timeout_of_a_clone_starts_anew(api: Api) -> None:
    job_id = await api.submit(total_timeout_seconds=900)
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    await asyncio.sleep(1_000)
    clone = (await api("POST", f"/v1/jobs/{job_id}/clone")).json
    assert (clone["status"], clone["total_timeout_seconds"]) == ("pending", 900)
    too_late = await api("POST", f"/v1/jobs/{job_id}/clone", {"delay_seconds": 901})
    assert (too_late.status, too_late.code) == (422, "validation")
