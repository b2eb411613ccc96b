"""Tests the status request that also returns the completed jobs."""

from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Tenants

from cluster.history.background_writer import HistoryReaders

WITH_JOBS = {"Prefer": "return=representation"}
PATH = "/v1/jobs/status"


async def complete_all(api: Api, queue: str = "default") -> None:
    """Completes the pending jobs, and writes them to the history file."""
    worker = await api.worker(slots=1_000, queues=(queue,))
    ids = [job.job_id for job in await worker.take()]
    await api.node.registry.complete(worker.id, ids, [1] * len(ids), [b'"kept"'] * len(ids), None)
    await api.node.registry.leave(worker.id)
    await api.node.history.flushed(api.node.raft.applied_index)


async def test_only_completed_jobs_are_returned_and_only_on_request(api: Api) -> None:
    completed = await api.submit()
    await complete_all(api)
    ids = ["nonsense", await api.bury(), completed, await api.submit(), "999"]
    plain = await api("POST", PATH, {"ids": ids})
    full = (await api("POST", PATH, {"ids": ids}, **WITH_JOBS)).json
    assert full.pop("jobs") == [await api.get(f"/v1/jobs/{completed}")]
    assert full == plain.json
    statuses = [item.get("status") for item in full["items"]]
    assert statuses == [None, "failed", "completed", "pending", None]


async def test_many_jobs_take_few_reads_of_the_history(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = (await api("POST", "/v1/jobs/batch", [{"name": "t"}] * 200)).json["ids"]
    await complete_all(api)
    reads: list[object] = []
    look_up = HistoryReaders.look_up

    async def counted(readers: HistoryReaders, work: Any) -> Any:
        reads.append(work)
        return await look_up(readers, work)

    monkeypatch.setattr(HistoryReaders, "look_up", counted)
    answer = await api("POST", PATH, {"ids": ids}, **WITH_JOBS)
    assert [job["id"] for job in answer.json["jobs"]] == ids
    assert len(reads) == 4


async def test_a_key_gets_only_what_it_may_read(api: Api, tenants: Tenants) -> None:
    job = {"name": "t", "queue": "a", "payload": "kept"}
    body = {"ids": [(await tenants("red", "POST", "/v1/jobs", job)).json["id"]]}
    await complete_all(api, "red.a")
    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    own, other, viewed = [
        await tenants(who, "POST", PATH, body, **WITH_JOBS) for who in ("red", "blue", "viewer")
    ]
    assert own.json["jobs"][0]["output"] == "kept"
    assert (other.json["jobs"], other.json["items"][0]["code"]) == ([], "unknown_job")
    assert len(viewed.json["jobs"]) == 1
    assert b"kept" not in viewed.raw
