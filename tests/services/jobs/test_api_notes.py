"""Tests that a job's description and metadata (notes) are shown and searchable in any status."""

from typing import Any

import pytest
from api_fakes import Api

from cluster.actors.workers.connection_types import AttemptError

NOTES = {"description": "Invoice of May, über 5 €", "metadata": {"order": "42", "a b": 'x"=:&\n'}}
ENDS = ["pending", "running", "cancelled", "failed", "completed"]


async def bring_to(api: Api, job_id: str, end: str) -> None:
    if end == "cancelled":
        assert (await api("POST", f"/v1/jobs/{job_id}/cancel")).status == 200
    elif end != "pending":
        worker = await api.worker(labels={"price": "9999/h"})
        (job,) = await worker.take()
        api.node.wall.advance(1_000)
        if end == "completed":
            await api.node.registry.complete(worker.id, [job.job_id], [job.attempt], None, None)
        elif end == "failed":
            error = AttemptError(job.job_id, job.attempt, "E", "")
            await api.node.registry.fail(worker.id, [error])


async def ids(api: Api, query: str, path: str = "/v1/jobs") -> list[str]:
    return [job["id"] for job in (await api.get(f"{path}?{query}"))["items"]]


@pytest.mark.parametrize("end", ENDS)
async def test_a_job_is_shown_found_and_cloned_with_its_notes(api: Api, end: str) -> None:
    job_id = await api.submit(**NOTES, max_retries=0)
    await bring_to(api, job_id, end)
    await api.submit(metadata={"order": "4"}, description="invoices", delay_seconds=9)
    await api.submit(description='"order":"42"', delay_seconds=9)
    shown = await api.get(f"/v1/jobs/{job_id}")
    assert (shown["status"], {name: shown[name] for name in NOTES}) == (end, NOTES)
    for query in (
        *("metadata=order:42", "metadata=order%3D42", "metadata=a%20b:x%22%3D%3A%26%0A"),
        *("metadata=order:42&metadata=a%20b%3Dx%22%3D%3A%26%0A", "description=INVOICE+%C3%BCber"),
        *(f"metadata=order:42&status={end}", "description=may&metadata=order:42&name=t"),
    ):
        (found,) = (await api.get(f"/v1/jobs?{query}"))["items"]
        assert (found["id"], found["metadata"]) == (job_id, NOTES["metadata"]), query
    for query in ("metadata=order:4&description=may", "description=invo", "metadata=a:42"):
        assert await ids(api, query) == []
    clone = await api("POST", f"/v1/jobs/{job_id}/clone")
    assert {name: clone.json[name] for name in NOTES} == NOTES


@pytest.mark.parametrize("end", ENDS)
async def test_a_list_shows_the_same_fields_as_the_single_job(api: Api, end: str) -> None:
    job_id = await api.submit(**NOTES, keys={"customer": "c"}, prefers={"a": "b"}, max_retries=0)
    await bring_to(api, job_id, end)
    alone = await api.get(f"/v1/jobs/{job_id}")
    assert alone["keys"] and alone["placement"]
    assert (alone["cost"] is not None) == (end in ("failed", "completed"))
    for path in ("/v1/jobs", *(("/v1/dlq", "/v1/dlq?queue=default") if end == "failed" else ())):
        assert (await api.get(path))["items"] == [alone], path


async def test_a_batch_has_notes_beside_keys_and_plain_jobs(api: Api) -> None:
    jobs: list[dict[str, Any]] = [
        {"name": "t"}, {"name": "t", "metadata": {"order": "1"}, "keys": {"customer": "c"}},
        {"name": "t", "metadata": {"order": "2"}}, {"name": "t", "keys": {"customer": "c"}},
    ]  # fmt: skip
    made = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    shown = [await api.get(f"/v1/jobs/{each}") for each in made]
    assert [job["metadata"] for job in shown] == [None, {"order": "1"}, {"order": "2"}, None]
    assert [job["keys"] for job in shown] == [None, *[{"customer": "c"}], None, {"customer": "c"}]
    table = api.node.raft.state.tables
    assert (len(table.job_keys), len(table.job_notes)) == (2, 2)


@pytest.mark.parametrize("more", [{}, {"keys": {"customer": "c"}}, {"priority": 3}])
async def test_similar_jobs_of_a_batch_share_blocks_despite_different_notes(
    api: Api, more: dict[str, Any]
) -> None:
    notes = [{"metadata": {"order": str(n)}, "description": f"No. {n}"} for n in range(1, 1_200)]
    jobs = [{"name": "t", **more, **each} for each in ({}, *notes)]
    made = (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]
    tables = api.node.raft.state.tables
    assert len(tables.jobs.blocks) == 2  # a block holds at most 1,000 jobs
    assert len(tables.job_notes) == len(made) - 1
    for number in (1, 999, 1_000, 1_001, 1_199):
        assert await ids(api, f"metadata=order:{number}") == [made[number]]
    jobs[5]["metadata"] = {"a:b": "1"}
    answer = await api("POST", "/v1/jobs/batch", jobs)
    assert [(error["index"], error["pointer"]) for error in answer.json["errors"]] == [
        (5, "/5/metadata")
    ]


async def test_notes_are_changed_while_a_job_waits(api: Api) -> None:
    job_id = await api.submit(**NOTES, keys={"customer": "c"})
    path = f"/v1/jobs/{job_id}"
    changed = (await api("PATCH", path, {"metadata": {"order": "7"}})).json
    assert changed["description"] == NOTES["description"]
    assert (changed["metadata"], changed["keys"]) == ({"order": "7"}, {"customer": "c"})
    assert [await ids(api, f"metadata=order:{n}") for n in (42, 7)] == [[], [job_id]]
    bare = (await api("PATCH", path, {"metadata": None, "description": None})).json
    assert (bare["metadata"], bare["description"]) == (None, None)
    assert not api.node.raft.state.tables.job_notes


async def test_jobs_are_cancelled_cloned_and_retried_by_their_metadata(api: Api) -> None:
    wanted = {"filter": {"metadata": {"order": "42"}}}
    live, other = await api.submit(**NOTES), await api.submit(metadata={"order": "4"})
    assert (await api.get("/v1/jobs/count?metadata=order:42"))["pending"] == 1
    cancelled = (await api("POST", "/v1/jobs/cancel", wanted)).json["items"]
    assert [each["id"] for each in cancelled] == [live]
    (copy,) = (await api("POST", "/v1/jobs/clone", wanted)).json["items"]
    assert copy["id"] == live
    assert (await api("POST", "/v1/jobs/cancel", {"ids": [other, copy["clone_id"]]})).status == 200
    dead = await api.bury(**NOTES)
    assert await ids(api, "metadata=order:42", "/v1/dlq") == [dead]
    assert await ids(api, "metadata=order:4", "/v1/dlq") == []
    for query in ("description=may", "metadata=order:42", "metadata=order:42&error=boom"):
        found = (await api.get(f"/v1/jobs/count?{query}"))["failed"]
        assert found == ("error" not in query), query
    assert len((await api.get("/v1/dlq/groups?metadata=order:42"))["items"]) == 1
    retried = (await api("POST", "/v1/jobs/retry", wanted)).json["items"]
    assert [each["id"] for each in retried] == [dead]
    assert (await api.get(f"/v1/jobs/{dead}"))["metadata"] == NOTES["metadata"]


async def test_a_follow_up_job_has_notes_of_its_own(api: Api) -> None:
    after = {"name": "after", "metadata": {"order": "42"}}
    job_id = await api.submit(on_success=after)
    await bring_to(api, job_id, "completed")
    (found,) = (await api.get("/v1/jobs?metadata=order:42"))["items"]
    assert found["name"] == "after"


async def test_steps_of_a_workflow_have_notes_and_so_do_jobs_of_rules(api: Api) -> None:
    step = {"id": "a", "name": "step", "metadata": {"order": "42"}}
    made = await api("POST", "/v1/workflows", {"name": "w", "steps": [step]})
    assert made.status == 201, made.json
    rule = {"event": "paid:*", "job": {"name": "ruled", "metadata": {"a:b": "c"}}}
    refused = await api("PUT", "/v1/rules/r", rule)
    assert refused.status == 422, refused.json
    rule["job"] = {"name": "ruled", **NOTES}
    assert (await api("PUT", "/v1/rules/r", rule)).status < 300
    assert (await api("POST", "/v1/events/paid:1", {"payload": 1})).status < 300
    found = (await api.get("/v1/jobs?metadata=order:42"))["items"]
    assert {job["name"] for job in found} == {"step", "ruled"}


async def test_runs_of_a_schedule_have_its_notes(api: Api) -> None:
    made = await api("POST", "/v1/schedules", {"name": "t", "every_seconds": 9_999, **NOTES})
    assert made.status == 201, made.json
    assert {name: made.json[name] for name in NOTES} == NOTES
    run = await api("POST", f"/v1/schedules/{made.json['id']}/trigger")
    assert run.status < 300, run.json
    (found,) = (await api.get("/v1/jobs?metadata=order:42"))["items"]
    assert found["schedule_id"] == made.json["id"]


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({"description": "x" * 501}, "500"),
        ({"metadata": {"order": 42}}, "str"),
        ({"metadata": {"order": "x" * 501}}, "500"),
        ({"metadata": {"a:b": "c"}}, "name"),
        ({"metadata": {str(n): "" for n in range(33)}}, "32"),
    ],
)
async def test_bad_notes_are_refused(api: Api, fields: dict[str, Any], told: str) -> None:
    answer = await api("POST", "/v1/jobs", {"name": "t", **fields})
    assert (answer.status, told in answer.json["detail"]) == (422, True), answer.json
    assert await ids(api, "") == []


@pytest.mark.parametrize(
    "query", ["metadata=order", "metadata=:4", "metadata=a:1&metadata=a:2", "description=!"]
)
async def test_invalid_note_filters_are_refused(api: Api, query: str) -> None:
    assert (await api("GET", f"/v1/jobs?{query}")).status == 422


@pytest.mark.parametrize("wanted", [{"metadata": {}}, {"description": ""}, {"description": "!"}])
async def test_an_empty_filter_cancels_nothing(api: Api, wanted: dict[str, Any]) -> None:
    job_id = await api.submit()
    assert (await api("POST", "/v1/jobs/cancel", {"filter": wanted})).status == 422
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "pending"


@pytest.mark.parametrize("query", ["", "queue=default", "metadata=order:42"])
@pytest.mark.parametrize("end", ["completed", "failed", "cancelled"])
async def test_a_job_that_ends_while_a_list_is_read_is_in_it(
    api: Api, monkeypatch: pytest.MonkeyPatch, query: str, end: str
) -> None:
    job_id = await api.submit(**NOTES, max_retries=0)
    history = api.node.parts.history
    read = history.list

    async def ends_behind(**asked: Any) -> Any:
        found = await read(**asked)
        monkeypatch.undo()
        await bring_to(api, job_id, end)
        return found

    monkeypatch.setattr(history, "list", ends_behind)
    (found,) = (await api.get(f"/v1/jobs?{query}"))["items"]
    assert (found["id"], found["status"]) == (job_id, end)


LATER = {"name": "t", "metadata": {"order": "42"}}
STEPS = [{"id": "a", "name": "t"}, {"id": "b", "after": ["a"], "undo": LATER, "name": "t"}]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("jobs", {"name": "t", "on_success": {"name": "t", "on_failure": LATER}}),
        ("schedules", {"schedule": "0 3 * * *", **LATER}),
        ("schedules", {"name": "t", "schedule": "0 3 * * *", "on_failure": LATER}),
        ("workflows", {"name": "w", "steps": [{"id": "a", **LATER}]}),
        ("workflows", {"name": "w", "steps": STEPS}),
    ],
)
async def test_every_kind_of_later_job_may_have_notes(
    api: Api, path: str, body: dict[str, Any]
) -> None:
    assert (await api("POST", f"/v1/{path}", body)).status == 201
