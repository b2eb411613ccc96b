"""Tests that a replaced leader that has not noticed yet never answers from its stale state.

The cases come from the route table, so new routes are covered automatically.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from route_bodies import BODIES, DAYS, MEMBER, NEVER

from cluster.api.http.endpoint_framework import Endpoint
from cluster.api.http.route_table import TABLE
from cluster.consensus import MembershipError, ProposalOutcome, ReadFailure, TransferError

NEW = 1000  # the log index of the new leader, far beyond the old one's


ASKS_ANOTHER_SERVER_FIRST = {"PUT /v1/sign-on/{name}"}


def name_of(row: Endpoint) -> str:
    return f"{row.method} {row.path}"


def by_leader() -> list[Endpoint]:
    return [
        row for row in TABLE if row.is_leader_only and name_of(row) not in ASKS_ANOTHER_SERVER_FIRST
    ]


def address(row: Endpoint) -> str:
    """Returns the route's path, filled with names that the old leader does not know."""
    parts = {"job_id": "1", "worker_id": "w1", "schedule_id": "x", "name": "c"}
    parts |= {"backfill_id": "1", "member_id": MEMBER, "key_id": "k", "workflow_id": "1"}
    parts |= {"undo_id": "1", "incident_id": "1"}
    parts |= {"secret": "s", "ending": "start", "link": "l", "question_id": "1", "tag": "t"}
    path = row.path.format(**parts, key="customer", value="c42")
    return f"{path}?owner=o" if name_of(row) == "DELETE /v1/locks/{name}" else path


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[tuple[Api, Api]]:
    """Yields `(old, new)`. Each node leads its own log until the test calls `replace`."""
    key = {"encryption_key": f"{'5e' * 32} c={'5e' * 32}"}
    async with serving(tmp_path / "old", **key) as old, serving(tmp_path / "new", **key) as new:
        old.node.rename("old", old.url)
        new.node.rename("new", new.url)
        new.node.log.applied_index = NEW
        yield old, new


def replace(old: Api, new: Api) -> None:
    """Makes `old` believe that it leads until it next proposes or confirms a read."""
    raft = old.node.raft
    honest = raft.read_index

    async def read_index(timeout_ms: int) -> int:
        index = await honest(timeout_ms)
        old.node.follow("new", new.url)
        return index

    def propose_raw(commands: Any, callback: Any) -> None:
        old.node.follow("new", new.url)
        callback(ProposalOutcome.REFUSED, "this node does not lead")

    async def add_member(*_: Any, **__: Any) -> None:
        raise MembershipError("already_member", "it was one, here")

    async def remove_member(*_: Any) -> None:
        raise MembershipError("not_a_member", "it was none, here")

    async def transfer(target: str | None) -> str:
        raise TransferError("no other node is connected")

    for stale in (read_index, propose_raw, add_member, remove_member, transfer):
        setattr(raft, stale.__name__, stale)


@pytest.mark.in_ci
@pytest.mark.parametrize("row", by_leader(), ids=name_of)
async def test_no_route_answers_for_a_leader_that_was_replaced(
    nodes: tuple[Api, Api], row: Endpoint
) -> None:
    old, new = nodes
    new.node.log.add_peer(MEMBER)
    replace(old, new)
    answer = await old(row.method, address(row), BODIES.get(name_of(row)))
    assert int(answer.headers["X-Quorate-Index"]) >= NEW, answer


async def test_no_route_answers_without_a_majority(nodes: tuple[Api, Api]) -> None:
    """One leader serves for all routes, because no request changes its state."""
    old, new = nodes
    replace(old, new)
    old.node.log.read_failure = ReadFailure.NO_QUORUM
    old.node.log.fate = ProposalOutcome.UNKNOWN
    del old.node.raft.propose_raw  # type: ignore[attr-defined]  # it goes into a log of its own
    for row in by_leader():
        answer = await old(row.method, address(row), BODIES.get(name_of(row)))
        said = answer.status, answer.code
        assert said in ((503, "no_quorum"), (504, "outcome_unknown")), name_of(row)
        assert (old.node.raft.is_leader, old.node.writes) == (True, 0), name_of(row)


SCHEDULE = "/v1/schedules/x"
A, B = NEVER, {**NEVER, "payload": "b"}


@pytest.mark.parametrize(
    ("method", "path", "body", "match", "status", "told"),
    [
        ("PUT", SCHEDULE, A, None, 200, {"outcome": "changed", "version": 3, "payload": "a"}),
        ("PUT", SCHEDULE, B, '"2"', 200, {"outcome": "unchanged", "version": 2}),
        ("PATCH", SCHEDULE, {"payload": "a"}, '"1"', 412, {"code": "version_mismatch"}),
        ("PATCH", SCHEDULE, {"payload": "a"}, '"2"', 200, {"version": 3, "payload": "a"}),
        ("POST", f"{SCHEDULE}/resume", None, None, 200, {"paused": False}),
        ("POST", "/v1/jobs/cancel", {"filter": {"tag": "y"}}, None, 200, {"more": False}),
        ("PATCH", "/v1/schedules/new", {"payload": "c"}, None, 200, {"payload": "c"}),
        ("PUT", SCHEDULE, {**A, "calendars": ["new"]}, None, 200, {"calendars": ["new"]}),
        ("POST", "/v1/calendars", {"name": "gone", **DAYS}, None, 201, {"version": 1}),
        ("POST", "/v1/jobs/1/clone", None, None, 201, {"job_id": "2"}),
    ],
)
async def test_a_replaced_leader_has_the_new_one_answer(
    nodes: tuple[Api, Api],
    method: str,
    path: str,
    body: Any,
    match: str | None,
    status: int,
    told: dict[str, Any],
) -> None:
    old, new = nodes
    for api in nodes:
        assert (await api("PUT", SCHEDULE, A)).status == 201
    assert (await old("POST", "/v1/calendars", {"name": "gone", **DAYS})).status == 201
    assert (await new("POST", "/v1/calendars", {"name": "new", **DAYS})).status == 201
    assert (await new("PUT", "/v1/schedules/new", A)).status == 201
    assert (await new("PUT", SCHEDULE, B)).json["version"] == 2
    assert (await new("POST", f"{SCHEDULE}/pause")).status == 200
    job_id = await new.submit(tags=["y"])
    replace(old, new)
    answer = await old(method, path, body, **({"If_Match": match} if match else {}))
    assert answer.status == status, answer
    assert {name: answer.json[name] for name in told} == told
    if path == "/v1/jobs/cancel":
        assert [item["id"] for item in answer.json["items"]] == [job_id]


async def test_writes_through_the_log_need_no_read_index(nodes: tuple[Api, Api]) -> None:
    api, _ = nodes
    for method, path, body, status in (
        ("POST", "/v1/jobs", {"name": "t"}, 201),
        ("POST", "/v1/jobs/1/cancel", None, 200),
        ("POST", "/v1/jobs/1/cancel", None, 409),  # the log itself refuses it
        ("PUT", SCHEDULE, A, 201),
        ("PUT", SCHEDULE, B, 200),
        ("POST", f"{SCHEDULE}/pause", None, 200),
        ("POST", f"{SCHEDULE}/resume", None, 200),
        ("DELETE", SCHEDULE, None, 204),
        ("DELETE", SCHEDULE, None, 404),
        ("POST", "/v1/cluster/members", {"id": MEMBER}, 201),
        ("DELETE", f"/v1/cluster/members/{MEMBER}", None, 200),
    ):
        assert (await api(method, path, body)).status == status, path
    assert api.node.log.read_indexes == 0
    assert (await api("DELETE", "/v1/schedules/x/backfills/one")).status == 404
    assert api.node.log.read_indexes == 1


async def test_a_half_applied_change_is_not_forwarded_to_the_next_leader(
    nodes: tuple[Api, Api],
) -> None:
    """The next leader would see the version from the first half, and refuse the request."""
    old, new = nodes
    for api in nodes:
        assert (await api("PUT", SCHEDULE, {**A, "paused": True})).status == 201
    raft = old.node.raft
    raft.on_effects(lambda effects, index: replace(old, new))  # once the definition is stored
    answer = await old("PUT", SCHEDULE, {**B, "paused": False}, If_Match='"1"')
    assert (answer.status, answer.code) == (504, "outcome_unknown")
    assert (await new.get(SCHEDULE))["version"] == 1
