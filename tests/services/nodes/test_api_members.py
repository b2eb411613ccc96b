"""Tests /v1/cluster/members: forwarding, error codes, and handover before a leader's removal."""

import asyncio

import pytest
from api_fakes import serving, until
from worker_stream_link import linked

from cluster.api.workers.member_change_notifications import MEMBER_CHANGES
from cluster.consensus import ConsensusStartError, MembershipError

NEW = "10.0.0.4:7001"


async def test_a_node_is_added_and_removed(api, node):
    answer = await api("POST", "/v1/cluster/members", {"id": NEW})
    assert (answer.status, answer.headers["Location"]) == (201, f"/v1/cluster/members/{NEW}")
    assert answer.json["epoch"] == 1
    assert {(m["id"], m["standing"]) for m in answer.json["members"]} >= {(NEW, "joining")}
    assert (await api.get("/v1/cluster/members"))["members"] == answer.json["members"]
    answer = await api("DELETE", f"/v1/cluster/members/{NEW}")
    assert (answer.status, [m["id"] for m in answer.json["members"]]) == (200, [node.raft.node_id])
    await api("POST", "/v1/cluster/members", {"id": NEW, "learner": True})
    assert node.log.changes == [("add", NEW, "joining"), ("remove", NEW), ("add", NEW, "learner")]


@pytest.mark.parametrize(
    ("refusal", "status", "code"),
    [
        (MembershipError("already_member", "x is one"), 409, "already_member"),
        (MembershipError("not_a_member", "x is none"), 404, "unknown_member"),
        (MembershipError("change_pending", "y is joining"), 409, "change_pending"),
        (MembershipError("last_voter", "nobody left"), 409, "membership_refused"),
        (MembershipError("too_many", "64"), 409, "membership_refused"),
        (MembershipError("no_majority", "bring it back"), 409, "membership_refused"),
        (MembershipError("unknown", "who knows"), 504, "outcome_unknown"),
        (ConsensusStartError("'x' is not an address"), 422, "validation"),
    ],
)
async def test_refusals_say_what_is_wrong(api, node, refusal, status, code):
    node.log.refusals = [refusal]
    answer = await api("POST", "/v1/cluster/members", {"id": NEW})
    assert (answer.status, answer.code) == (status, code)
    if code == "validation":
        assert answer.json["errors"][0]["pointer"] == "/id"
    elif code != "outcome_unknown":
        assert answer.json["detail"] == str(refusal)
    assert node.log.standings == {}


@pytest.fixture
async def pair(tmp_path):
    """`(leader a, follower b)`; on request `a` hands over to `b`."""
    async with serving(tmp_path / "a") as old, serving(tmp_path / "b") as new:
        old.node.rename("a", old.url)
        new.node.rename("b", new.url)
        old.node.log.add_peer("b", new.url)
        new.node.follow("a", old.url)

        async def hand_over(target):
            new.node.lead()
            await asyncio.sleep(0.05)  # long enough for the old leader to be given up
            old.node.follow("b", new.url)
            return "b"

        old.node.raft.transfer = hand_over
        old.node.log.refusals = [MembershipError("is_leader", "a leads")]
        yield old, new


async def test_a_leader_hands_over_and_the_next_one_removes_it(pair, monkeypatch):
    """The request goes to a follower. The old leader must not serve it, because it will exit."""
    monkeypatch.setattr("cluster.api.http.forwarding.SUPERSEDED_SECONDS", 0.0)
    old, new = pair
    answer = await new("DELETE", "/v1/cluster/members/a")
    assert (answer.status, new.node.log.standings) == (200, {})
    assert (old.node.log.changes, new.node.log.changes) == ([("remove", "a")],) * 2


async def test_a_leader_that_is_asked_itself_says_who_leads_now(pair):
    old, new = pair
    answer = await old("DELETE", "/v1/cluster/members/a")
    assert (answer.status, answer.code) == (503, "handed_over")
    assert (answer.json["leader"], answer.headers["Retry-After"]) == (new.url, "1")
    assert new.node.log.standings == {"a": "voter"}
    assert (await old("DELETE", "/v1/cluster/members/a")).status == 200


async def test_a_leader_without_a_successor_is_not_removed(api, node):
    node.log.refusals = [MembershipError("is_leader", "this one leads")]
    answer = await api("DELETE", f"/v1/cluster/members/{node.raft.node_id}?force=true")
    assert (answer.status, answer.code) == (409, "transfer_failed")


async def test_a_refused_change_is_retried_only_while_there_is_a_leader(api, node, monkeypatch):
    monkeypatch.setattr("cluster.api.http.forwarding.LEADER_WAIT_SECONDS", 0.05)
    node.log.refusals = [MembershipError("refused", "leadership was lost")]
    request = asyncio.create_task(api("POST", "/v1/cluster/members", {"id": NEW}))
    answer = await request
    assert (answer.status, node.log.standings) == (201, {NEW: "joining"})  # retried by the leader
    node.follow(None)
    answer = await api("POST", "/v1/cluster/members", {"id": NEW})
    assert (answer.status, answer.code) == (503, "no_quorum")


@pytest.mark.parametrize("body", [{}, {"id": 7}, {"id": ""}, {"id": NEW, "role": "voter"}])
async def test_bodies_are_checked(api, node, body):
    answer = await api("POST", "/v1/cluster/members", body)
    assert (answer.status, answer.code) == (422, "validation")
    assert node.log.changes == []


async def test_a_client_can_long_poll_for_membership_changes(api, node, monkeypatch):
    monkeypatch.setattr("cluster.api.workers.member_change_notifications.POLL_SECONDS", 0.01)
    path = "/v1/cluster/members?consistency=stale"
    assert (await api.get(f"{path}&epoch=5&wait=60"))["epoch"] == 0  # the epoch differs already
    assert (await api.get(f"{path}&epoch=0&wait=0.03"))["epoch"] == 0
    changes = node.app[MEMBER_CHANGES]
    waiting = asyncio.ensure_future(api.get(f"{path}&epoch=0&wait=60"))
    await until(lambda: changes._listeners)
    await api("POST", "/v1/cluster/members", {"id": NEW})
    assert [m["id"] for m in (await waiting)["members"]] == [NEW, node.raft.node_id]
    assert not changes._listeners
    await until(lambda: changes._timer is None)  # polling stops with the last listener


async def test_a_node_that_stops_keeps_nobody_waiting(api, node):
    waiting = asyncio.ensure_future(api.get("/v1/cluster/members?epoch=0&wait=60"))
    await until(lambda: node.app[MEMBER_CHANGES]._listeners)
    await node.app[MEMBER_CHANGES].close(node.app)
    assert (await waiting)["epoch"] == 0
    assert (await api.get("/v1/cluster/members?epoch=0&wait=60"))["epoch"] == 0


async def test_workers_that_opt_in_get_membership_changes_on_their_stream(api, node, monkeypatch):
    monkeypatch.setattr("cluster.api.workers.member_change_notifications.POLL_SECONDS", 0.01)
    own = [node.raft.node_id, node.raft.own_url]
    async with linked(api) as link, linked(api) as old:
        await link.register(speaks=["members"])
        await old.register()
        assert await link.next() == ["members", [own]]
        await api("POST", "/v1/cluster/members", {"id": NEW})
        assert await link.next() == ["members", [[NEW, None], own]]
        await api("DELETE", f"/v1/cluster/members/{NEW}")
        assert await link.next() == ["members", [own]]
        job = int(await api.submit())
        await old.send("credit", 1)
        assert (await old.next())[:2] == [
            "jobs",
            [[job, 1, "t", "default", b"null", 3_600_000, 0, 0, 3]],
        ]
    await until(lambda: not node.app[MEMBER_CHANGES]._listeners)
