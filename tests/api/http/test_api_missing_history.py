"""A node that lacks history denies no job that others know: it asks them, or says so."""

from __future__ import annotations

from dataclasses import replace

import pytest
from api_fakes import Api
from test_api_history import finish, knows

JOB = {"name": "t", "payload": 1}


@pytest.fixture
async def heir(pair: tuple[Api, Api]) -> tuple[Api, Api]:
    """`(old, new)`: job 1 ended on the old node; the new one leads and still lacks the history."""
    old, new = pair
    assert (await old("POST", "/v1/jobs", JOB, Idempotency_Key="k1")).status == 201
    assert (await old("POST", "/v1/jobs/1/cancel")).status == 200
    await finish(old, 1)  # job 2
    knows(new, old)
    new.node.lead()
    return old, new


def falls_silent(api: Api) -> None:
    """Its only peer."""
    api.node.log.others = [replace(api.node.log.others[0], connected=False)]


LEVELS = ("leader", "linearizable")


@pytest.mark.parametrize("level", LEVELS)
async def test_the_status_of_many_is_asked_of_the_others(heir: tuple[Api, Api], level: str) -> None:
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


async def test_while_a_member_that_may_have_it_is_silent_no_job_is_denied(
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


async def test_a_silent_member_that_lacked_the_same_keeps_nothing_open(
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


async def test_a_clone_of_what_is_not_here_yet_is_put_off(heir: tuple[Api, Api]) -> None:
    _, new = heir
    answer = await new("POST", "/v1/jobs/2/clone")
    assert (answer.status, answer.code) == (503, "history_unavailable")
    assert "nothing was changed" in answer.json["detail"]
    assert (await new("POST", "/v1/jobs/77/clone")).status == 404


async def test_cancelling_and_retrying_what_has_ended_is_told_from_the_state(
    heir: tuple[Api, Api],
) -> None:
    _, new = heir
    for verb, code in (("cancel", "not_cancellable"), ("retry", "not_retryable")):
        answer = await new("POST", f"/v1/jobs/2/{verb}")
        assert (answer.status, answer.code) == (409, code)
