"""Tests that a node with gaps in its history asks its peers before it calls a job unknown."""

from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from api_fakes import Api
from history_helpers import finish, knows

JOB = {"name": "t", "payload": 1}


@pytest.fixture
async def heir(pair: tuple[Api, Api]) -> AsyncIterator[tuple[Api, Api]]:
    """Returns `(old, new)`. Jobs 1 and 2 ended on `old`. `new` leads but lacks the history."""
    old, new = pair
    assert (await old("POST", "/v1/jobs", JOB, Idempotency_Key="k1")).status == 201
    assert (await old("POST", "/v1/jobs/1/cancel")).status == 200
    await finish(old, 1)  # job 2
    knows(new, old)
    new.node.lead()
    yield old, new
    await new.node.fetcher.on_stop()


def falls_silent(api: Api) -> None:
    """Disconnects the node's only peer."""
    api.node.log.others = [replace(api.node.log.others[0], connected=False)]


LEVELS = ("leader", "linearizable")


@pytest.mark.parametrize("level", LEVELS)
async def test_bulk_status_asks_peers_for_missing_jobs(heir: tuple[Api, Api], level: str) -> None:
    _, new = heir
    body = {"ids": ["2", "1", "77", "02", "x"]}
    answer = await new("POST", f"/v1/jobs/status?consistency={level}", body)
    items = [(item["id"], item.get("status"), item.get("code")) for item in answer.json["items"]]
    assert items == [
        ("2", "completed", None),
        ("1", "cancelled", None),
        ("77", None, "unknown_job"),
        ("02", "completed", None),
        ("x", None, "unknown_job"),
    ]


async def test_a_stale_read_asks_nobody(heir: tuple[Api, Api]) -> None:
    _, new = heir
    answer = await new("POST", "/v1/jobs/status?consistency=stale", {"ids": ["2"]})
    assert answer.json["items"][0]["code"] == "unknown_job"


async def test_a_job_is_not_called_unknown_while_a_peer_that_may_have_it_is_down(
    heir: tuple[Api, Api],
) -> None:
    _, new = heir
    falls_silent(new)
    for path in ("/v1/jobs/2", "/v1/jobs/2/result", "/v1/jobs/2/timeline", "/jobs/2"):
        answer = await new("GET", path)
        assert (answer.status, answer.code) == (503, "history_unavailable"), path
        assert "a, which may have the job, does not answer" in answer.json["detail"]
    answer = await new("POST", "/v1/jobs/status", {"ids": [2, 77]})
    codes = [item["code"] for item in answer.json["items"]]
    assert codes == ["history_unavailable", "unknown_job"]
    answer = await new("POST", "/v1/jobs", JOB, Idempotency_Key="k1")
    assert (answer.status, answer.code) == (504, "outcome_unknown")


async def test_an_unreachable_peer_with_the_same_gap_does_not_prevent_a_404(
    heir: tuple[Api, Api], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, new = heir
    falls_silent(new)
    everything = [(1, new.node.raft.applied_index)]
    monkeypatch.setattr(new.node.fetcher, "known_to_lack", lambda member_id: everything)
    answer = await new("GET", "/v1/jobs/2")
    assert (answer.status, answer.code) == (404, "unknown_job")


async def test_a_repeated_submission_gets_its_first_answer(heir: tuple[Api, Api]) -> None:
    old, new = heir
    answer = await new("POST", "/v1/jobs", JOB, Idempotency_Key="k1")
    assert (answer.status, answer.headers["Location"]) == (201, "/v1/jobs/1")
    assert answer.json == await old.get("/v1/jobs/1")


async def test_a_job_that_is_not_fetched_yet_can_be_cloned(heir: tuple[Api, Api]) -> None:
    _, new = heir
    assert (await new("POST", "/v1/jobs/2/clone")).status == 201
    falls_silent(new)
    answer = await new("POST", "/v1/jobs/2/clone")
    assert (answer.status, answer.code) == (503, "history_unavailable")
    assert (await new("POST", "/v1/jobs/77/clone")).status == 404


async def test_lists_and_dependencies_use_the_history_of_peers(heir: tuple[Api, Api]) -> None:
    old, new = heir
    for path in ("/v1/jobs", "/v1/jobs?status=cancelled", "/v1/jobs?limit=1", "/jobs"):
        answer = await new("GET", path)
        assert answer.json == await old.get(path)
        assert "X-Quorate-History" not in answer.headers
    completed = {"filter": {"status": "completed"}}
    requests = [
        ("POST", "/v1/jobs/status", completed),
        ("POST", "/v1/jobs/clone", completed | {"dry_run": True}),
        ("GET", "/v1/jobs?status=completed&finished_after=2001-01-01T00:00:00Z"),
    ]
    for request in requests:
        assert len((await new(*request)).json["items"]) == 1
    dependent = "POST", "/v1/jobs", {"name": "t", "depends_on": ["2"]}
    assert (await new(*dependent)).status == 201
    assert not await new.node.history.list(), "a peer's rows are shown, not stored"
    falls_silent(new)
    for request in (*requests, dependent, ("GET", "/v1/schedules/s/runs")):
        answer = await new(*request)
        assert (answer.status, answer.code) == (503, "history_unavailable"), request
    assert (await new("GET", "/v1/jobs?status=pending")).status == 200
    assert (await new("GET", "/v1/jobs?consistency=stale")).status == 200


async def test_a_list_has_what_only_this_node_dropped(heir: tuple[Api, Api]) -> None:
    _, new = heir
    history = new.node.history
    await history.flushed(new.node.raft.applied_index)
    await history.exchange.drop_expired_gaps(1 << 60)
    history.pruner.dropped = history.pruner.dropped._replace(successes_ms=new.node.clock.now_ms())
    assert history.is_complete
    assert len((await new.get("/v1/jobs"))["items"]) == 2


async def test_cancel_and_retry_of_a_finished_job_need_no_history(
    heir: tuple[Api, Api],
) -> None:
    _, new = heir
    for verb, code in (("cancel", "not_cancellable"), ("retry", "not_retryable")):
        answer = await new("POST", f"/v1/jobs/2/{verb}")
        assert (answer.status, answer.code) == (409, code)
