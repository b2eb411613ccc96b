"""Tests that a member is not removed while it has the only copy of some job history."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from api_fakes import Api
from history_helpers import fetched, finish, knows

from cluster.actors.history.gap_fetcher import HistoryGapFetcher
from cluster.actors.history.member_removal_check import RemovalCheck
from cluster.api.nodes.peer_history_client import PeerHistoryClient

MEMBERS = "/v1/cluster/members"


@pytest.fixture
async def source() -> AsyncIterator[PeerHistoryClient]:
    client = PeerHistoryClient()
    yield client
    await client.close()


@pytest.fixture
async def heir(
    pair: tuple[Api, Api], source: PeerHistoryClient, monkeypatch: pytest.MonkeyPatch
) -> tuple[Api, Api]:
    """Returns `(old, new)`. The new leader has the state but no history. Removals do not wait."""
    monkeypatch.setattr("cluster.services.nodes.members.HISTORY_WAIT_S", 0.0)
    old, new = pair
    await finish(old, 5)
    knows(new, old)
    new.node.lead()
    asks(new, source)
    return old, new


def asks(api: Api, source: PeerHistoryClient) -> None:
    """Gives the node a history fetcher and a removal check, which query its peers."""
    node, services = api.node, api.node.parts
    services.fetcher = HistoryGapFetcher(services.raft, node.history, source, None, 0)
    services.holders = RemovalCheck(services.raft, node.history, services.fetcher)


async def test_a_member_that_alone_has_finished_jobs_stays(heir: tuple[Api, Api]) -> None:
    old, new = heir
    answer = await new("DELETE", f"{MEMBERS}/a")
    assert (answer.status, answer.code) == (409, "history_at_risk")
    index = old.node.raft.applied_index
    assert answer.json["entries_at_risk"] == index
    assert f"only a has the jobs that finished in log entries 1 to {index}" in answer.json["detail"]
    assert answer.headers["Retry-After"] == "1"
    assert new.node.log.standings == {"a": "voter"}


async def test_a_member_is_removed_once_its_history_is_fetched(
    heir: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    _, new = heir
    await fetched(new, source)
    assert (await new("DELETE", f"{MEMBERS}/a")).status == 200
    assert new.node.log.standings == {}


async def test_a_removal_waits_for_a_history_that_is_almost_there(
    heir: tuple[Api, Api], source: PeerHistoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.nodes.members.HISTORY_WAIT_S", 60.0)
    _, new = heir
    removal = asyncio.create_task(new("DELETE", f"{MEMBERS}/a"))
    await fetched(new, source)
    assert (await removal).status == 200


async def test_force_removes_a_member_at_once(heir: tuple[Api, Api]) -> None:
    _, new = heir
    assert (await new("DELETE", f"{MEMBERS}/a?force=true")).status == 200
    assert new.node.log.standings == {}
    assert (await new("DELETE", f"{MEMBERS}/a?force=perhaps")).status == 422


async def test_a_dead_member_is_assumed_to_have_the_missing_history(heir: tuple[Api, Api]) -> None:
    _, new = heir
    new.node.log.others = [replace(new.node.log.others[0], connected=False)]
    answer = await new("DELETE", f"{MEMBERS}/a")
    assert (answer.status, answer.code) == (409, "history_at_risk")
    assert "a does not answer" in answer.json["detail"]
    assert "Retry-After" not in answer.headers


async def test_a_dead_member_that_had_the_same_gap_can_be_removed(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    """All members have the same gap after a restore from a backup without history."""
    old, new = pair
    old.node.history.skip_to(old.node.raft.applied_index, 0)
    knows(new, old)
    asks(new, source)
    assert await new.node.parts.holders.risk_without("a") is None
    log = new.node.log
    log.others = [replace(log.others[0], connected=False)]
    assert await new.node.parts.holders.risk_without("a") is None
    log.others = [replace(log.others[0], id="c"), *log.others]
    assert await new.node.parts.holders.risk_without("a") is None
    log.others = log.others[1:]
    asks(new, source)  # a restarted node has forgotten what its peers lacked
    risk = await new.node.parts.holders.risk_without("a")
    assert risk is not None
    assert (risk.entries, risk.answers) == (log.applied_index, False)


async def test_what_a_dead_member_fetched_from_one_that_has_left_counts(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    old, new = pair
    old.node.history.skip_to(old.node.raft.applied_index, 0)
    knows(new, old)
    asks(new, source)
    log = new.node.log
    log.others.append(replace(log.others[0], id="c", connected=False))
    assert await new.node.parts.holders.risk_without("a") is None
    log.others = [replace(log.others[0], connected=False)]
    assert await new.node.parts.holders.risk_without("a") is not None


@pytest.mark.parametrize("standing", ["joining", "voter"])
async def test_a_member_that_never_caught_up_can_be_removed(
    heir: tuple[Api, Api], standing: str
) -> None:
    _, new = heir
    peer = replace(new.node.log.others[0], id="x", connected=False, standing=standing)
    new.node.log.others.append(peer)
    answer = await new("DELETE", f"{MEMBERS}/x")
    # A reachable member has all the history that this member could have.
    assert answer.status == 200


async def test_a_leader_is_removed_only_when_a_peer_has_its_history(
    heir: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    old, new = heir
    old.node.log.add_peer("b", new.url)
    asks(old, source)
    answer = await old("DELETE", f"{MEMBERS}/a")
    assert (answer.status, answer.code) == (409, "history_at_risk")
    await fetched(new, source)
    assert (await old("DELETE", f"{MEMBERS}/a")).status == 200


async def test_a_node_that_lacks_history_warns_of_it(heir: tuple[Api, Api]) -> None:
    old, new = heir
    [warning] = (await new.get("/readyz?verbose"))["warnings"]
    assert f"lacks the finished jobs of {old.node.raft.applied_index} log entries" in warning
    assert (await new.get("/v1/cluster"))["warnings"] == [warning]
    assert (await old.get("/v1/cluster"))["warnings"] == []
