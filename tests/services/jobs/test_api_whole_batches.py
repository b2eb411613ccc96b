"""Tests that the batches of outbox relays are atomic, and that a repeat gets the first outcome."""

import pytest
from api_fakes import continuing, serving
from tenants_rig import Tenants

from cluster.machine.stored.jobs.tables import outbox_deduplication

JOBS = [{"name": "t", "payload": i} for i in range(3)]
FULL = [{"name": "t", "queue": q} for q in ("a", "b", "b", "b")]


def numbered(number: int, name: str = "r1") -> dict[str, str]:
    return {"Idempotency-Key": f"{name}.{number}", "X-Quorate-Key-Number": str(number)}


@pytest.fixture
async def api(tmp_path):
    async with serving(tmp_path, queue_jobs_max=2) as served:
        yield served


async def test_a_repeated_batch_is_recognised_whatever_its_body(api):
    first = await api("POST", "/v1/jobs/batch", JOBS[:2], **numbered(1))
    assert (first.status, first.json["ids"]) == (201, ["1", "2"])
    assert first.headers.get("X-Quorate-Key-Number") == "1"
    other_words = [{"name": "t", "delay_seconds": 3}] * 2
    for body, status in ((JOBS[:2], 201), (other_words, 201), ([], 201), ([5, JOBS[0]], 201)):
        again = await api("POST", "/v1/jobs/batch", body, **numbered(1))
        assert (again.status, again.json["ids"]) == (status, ["1", "2"])
    assert len(api.node.raft.state.tables.jobs) == 2


async def test_a_batch_from_before_a_feature_level_raise_is_recognised(tmp_path):
    """Release 0.7.0 wrote the log at feature level 9, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "outbox_batch") as (api, _):
        answer = await api("POST", "/v1/jobs/batch", JOBS[:1], **numbered(1))
        assert (answer.status, answer.json["ids"]) == (201, ["1"])


async def test_an_invalid_job_refuses_the_whole_batch_and_uses_up_its_number(api):
    refused = await api("POST", "/v1/jobs/batch", [JOBS[0], {"name": ""}], **numbered(1))
    assert (refused.status, refused.json["ids"]) == (207, [None, None])
    assert [error["index"] for error in refused.json["errors"]] == [1]
    late = await api("POST", "/v1/jobs/batch", JOBS[:2], **numbered(1))
    assert (late.json["ids"], late.json["errors"]) == ([None, None], [])
    after = await api("POST", "/v1/jobs/batch", [JOBS[0]], **numbered(2))
    assert after.json["ids"] == ["1"]


async def test_a_batch_refused_by_a_full_queue_does_not_use_up_its_number(api):
    first = await api("POST", "/v1/jobs/batch", FULL, **numbered(1))
    assert (first.status, first.code) == (429, "queue_full")
    assert not api.node.raft.state.tables.jobs
    assert (await api("POST", "/v1/jobs/batch", FULL[:3], **numbered(1))).json["ids"][0] == "1"
    known = await api("POST", "/v1/jobs/batch", FULL[:3], **numbered(1))
    assert (known.status, known.json["ids"]) == (201, ["1", "2", "3"])


async def test_a_repeated_batch_reports_the_same_unique_key_conflict(api):
    jobs = [{"name": "t", "unique_key": "a", "on_conflict": "reject"}] * 2
    for _ in range(2):
        answer = await api("POST", "/v1/jobs/batch", jobs, **numbered(1))
        assert (answer.status, answer.json["ids"]) == (207, ["1", None])
        assert answer.json["errors"][0]["code"] == "conflict"


async def test_the_idempotency_key_must_end_in_the_batch_number(api):
    for headers in (
        {**numbered(1), "X-Quorate-Key-Number": "2"}, numbered(1, "a b"), numbered(-1),
        {**numbered(1), "Idempotency-Key": "r1.01", "X-Quorate-Key-Number": "01"},
    ):  # fmt: skip
        answer = await api("POST", "/v1/jobs/batch", JOBS, **headers)
        assert (answer.status, answer.code) == (422, "validation")


async def test_only_the_last_number_is_kept_and_idle_relays_are_evicted(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox_deduplication, "RELAYS_MAX", 2)
    async with serving(tmp_path) as api:
        table = api.node.raft.state.tables[outbox_deduplication.Relays]

        async def submit(number, name="r1"):
            return await api("POST", "/v1/jobs/batch", JOBS[:1], **numbered(number, name))

        assert [(await submit(number)).status for number in (1, 2, 5)] == [201] * 3
        assert (await submit(2)).code == "idempotency_mismatch"
        assert [row.number for row in table.rows()] == [5]
        await submit(1, "r2")
        await submit(6)
        await submit(1, "r3")
        assert [row.name for row in table.rows()] == ["r1", "r3"]
        assert not api.node.raft.state.tables.requests


async def test_relays_of_a_tenant_may_have_different_keys(tmp_path):
    async with serving(tmp_path) as api:
        tenants = Tenants(api)
        await tenants.open()
        tenants.keys["other"] = await tenants.key("red", role="submitter")
        for who, ids in (("red", ["1"]), ("other", ["1"]), ("blue", ["2"]), ("cluster", ["3"])):
            answer = await tenants(who, "POST", "/v1/jobs/batch", JOBS[:1], **numbered(1))
            assert (answer.status, answer.json["ids"]) == (201, ids)
        table = api.node.raft.state.tables[outbox_deduplication.Relays]
        assert [row.name for row in table.rows()] == ["red.r1", "blue.r1", "r1"]
