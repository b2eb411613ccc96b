"""A run's logical time reaches clones and workers that poll."""

import msgspec
import pytest
from schedule_helpers import TIMING, X, complete, fail, store, take

from quorate.wire.workers import AssignmentAnswer
from quorate.worker.long_poll_link import _assignment

JOB = {**TIMING, "name": "t", "max_retries": 0, "payload": "{{ quorate.run_date }}"}
DAY = {"from": "2026-03-30", "to": "2026-03-30"}


@pytest.mark.parametrize("keep_runs", [None, 10])
@pytest.mark.parametrize("end", [complete, fail, None])
async def test_a_clone_has_the_time_of_its_original(api, end, keep_runs):
    await store(api, JOB, keep_runs=keep_runs)
    await api("POST", f"{X}/backfill", DAY)
    worker = await api.worker()
    (job,) = await take(worker)
    if end is not None:
        await end(api, worker, job)
    if keep_runs:
        await api("PATCH", X, {"timezone": "UTC"})
    await api("POST", "/v1/jobs/clone", {"filter": {"name": "t"}})
    await api("POST", f"/v1/jobs/{job.job_id}/clone", {})
    for clone in await take(worker, 2):
        assert (clone.logical, clone.payload) == (job.logical, b'"2026-03-30"')


async def test_a_worker_that_polls_gets_the_time(api):
    await store(api, JOB)
    await api("POST", f"{X}/backfill", DAY)
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]})).json["worker_id"]
    (job,) = (await api("POST", f"/v1/workers/{worker}/poll")).json["jobs"]
    assert (job["payload"], job["logical_time"]["run_date"]) == ("2026-03-30", "2026-03-30")
    logical = _assignment(
        msgspec.json.decode(msgspec.json.encode(job), type=AssignmentAnswer)
    ).logical
    assert [each.isoformat() for each in logical.data_interval] == [
        "2026-03-29T00:30:00+01:00",
        "2026-03-30T00:30:00+02:00",
    ]
    assert logical.schedule_id == "x"
