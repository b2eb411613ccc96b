"""Lists, adds and removes members while the cluster runs.

A new member starts as a learner and becomes a voter automatically once it has caught up. A second
membership change is refused until the first is committed.
"""

import asyncio
from typing import Any

from cluster.actors.errors import NotLeader
from cluster.actors.history.member_removal_check import HistoryAtRisk
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.consensus import ConsensusStartError, MembershipError, TransferError
from cluster.consensus.members.regions_and_generations import FailoverRecord, generation_of
from cluster.consensus.read_only_views import other_clusters, regions_of
from cluster.consensus.regions.region_coordinator import RegionCoordinator
from cluster.services.base.errors import LeaderRemovalError, ProblemError, outcome_unknown
from cluster.services.base.parameters import Query
from cluster.services.nodes.health import visible_failures
from cluster.services.nodes.identity import identity_view
from quorate.wire import decoders
from quorate.wire.cluster import (
    FailoverView,
    MemberRequest,
    MembersAnswer,
    MemberView,
    RegionsView,
)

CHANGE_TIMEOUT_MS = 5_000
# This wait plus CHANGE_TIMEOUT_MS must stay below the clients' request timeout.
HISTORY_WAIT_S = 2.0
HISTORY_POLL_S = 0.1

_CODES = {
    "already_member": "already_member",
    "not_a_member": "unknown_member",
    "change_pending": "change_pending",
    "last_voter": "membership_refused",
    "too_many": "membership_refused",
    "no_majority": "membership_refused",
    "unsafe": "membership_refused",
}


def list_members(node: NodeParts) -> MembersAnswer:
    rows = sorted(members_view(node), key=lambda row: row.id)
    return MembersAnswer(
        node.raft.members_epoch,
        rows,
        current_generation(node),
        identity_view(node.raft),
    )


def _regions(node: NodeParts) -> RegionCoordinator | None:
    return None if node.region_watch is None else regions_of(node.raft.consensus)


def current_generation(node: NodeParts) -> int:
    return 0 if _regions(node) is None else generation_of(node.raft.consensus.term)


def failover_view(founding: FailoverRecord) -> FailoverView:
    return FailoverView(
        generation=founding.generation,
        voters=[*founding.founders],
        last_index=founding.cut,
        committed_index=founding.committed,
        term=founding.term,
        tail=[*founding.tail],
    )


def regions_view(node: NodeParts) -> RegionsView | None:
    """Returns the regions as this node sees them, or None if the cluster has recorded none."""
    regions = _regions(node)
    if regions is None or not (regions.layout.regions or regions.layout.foundings):
        return None
    layout, voting = regions.layout, regions.voting_regions()
    return RegionsView(
        primary=voting[0] if len(voting) == 1 else None,
        standby=[name for name in layout.names if name not in voting],
        moving_to=layout.moving_to or None,
        lease_seconds=layout.lease_ms / 1000 or None,
        failovers=[*map(failover_view, layout.foundings)],
        successor=layout.successor or None,
        incarnation=node.raft.consensus.members().incarnation or None,
    )


def members_view(node: NodeParts) -> list[MemberView]:
    """Returns the members as this node sees them, with their reported clocks and releases."""
    raft, clocks = node.raft, node.clocks
    skews_s = clocks.skews_s()
    supports = {member.id: member.support for member in raft.levels()}
    disk_full_by_member = (
        {peer.id: peer.disk_full for peer in raft.consensus.peers()} if raft.is_leader else {}
    )
    disk_full_by_member[raft.node_id] = raft.health.disk_is_full
    regions = _regions(node)
    lags_s = node.region_watch.lags_s() if node.region_watch is not None else {}
    strangers = other_clusters(raft.consensus)
    failing = visible_failures(node)

    def reported(member_id: str) -> dict[str, Any]:
        facts: dict[str, Any] = {"disk_full": disk_full_by_member.get(member_id)}
        facts["is_other_cluster"] = member_id in strangers
        facts["failing_checks"] = failing.get(member_id)
        peer_clock = clocks.peers.get(member_id)
        if member_id == raft.node_id:
            facts |= {"version": clocks.version, "releases": clocks.releases}
            facts["clock_skew_seconds"] = 0.0
        elif peer_clock is not None:
            facts |= {"version": peer_clock.answer.version, "releases": peer_clock.answer.releases}
            facts["clock_skew_seconds"] = skews_s[member_id]
        if (support := supports.get(member_id)) is not None:
            facts["feature_levels"] = (support.lowest, support.highest)
            facts["feature_level_max"] = support.held or None
        if regions is not None:
            facts["region"] = regions.placement.region_of(member_id) or None
            facts["lag_seconds"] = lags_s.get(member_id)
        return facts

    members = raft.status()["members"]
    return [
        decoders.convert({**member, **reported(member["id"])}, MemberView) for member in members
    ]


def _refusal(node: NodeParts, error: MembershipError) -> Exception:
    if error.code == "unknown":
        return outcome_unknown()
    if error.code in ("not_leader", "refused"):
        return NotLeader(node.raft.leader_http)  # Nothing changed, so a retry is safe.
    return ProblemError(_CODES[error.code], str(error))


async def add_member(
    node: NodeParts, request: MemberRequest, proof: LeadershipProof
) -> MembersAnswer:
    if not request.learner and request.id in node.raft.guests():
        raise ProblemError(
            "membership_refused",
            f"{request.id} is copying this cell for a split, so it cannot become a voter here. "
            "Add another node, or cancel the split first.",
        )
    try:
        await node.raft.add_member(request.id, CHANGE_TIMEOUT_MS, is_learner=request.learner)
    except ConsensusStartError as error:
        raise ProblemError("validation", str(error), pointer="/id") from None
    except MembershipError as error:
        raise _refusal(node, error) from None
    proof.mark_proven()  # the change is in the log
    return list_members(node)


class RemoveQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`force` removes the member even if it has the only copy of some finished jobs."""

    force: bool = False


async def remove_member(
    node: NodeParts, member_id: str, query: RemoveQuery, proof: LeadershipProof
) -> MembersAnswer:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + HISTORY_WAIT_S
    while True:
        async with node.holders.lock:
            risk = None if query.force else await node.holders.risk_without(member_id)
            if risk is None:
                answer = await _remove(node, member_id)
                proof.mark_proven()  # the change is in the log
                return answer
        if loop.time() >= deadline_s:
            raise _history_at_risk_error(member_id, risk)
        await asyncio.sleep(HISTORY_POLL_S)


def _history_at_risk_error(member_id: str, risk: HistoryAtRisk) -> ProblemError:
    if risk.answers:
        text = (
            f"only {member_id} has the jobs that finished in {risk}: try again when the other "
            "members have fetched them (GET /v1/cluster/history on each member shows its "
            "progress)"
        )
    else:
        text = (
            f"{member_id} does not answer, and no reachable member has the jobs that finished in "
            f"{risk}: start it, so that the other members can fetch them"
        )
    return ProblemError(
        "history_at_risk",
        f"{text}. Removing that node by force (force=true, --force) loses these finished jobs "
        "from the history",
        entries_at_risk=risk.entries,
        retry_after_s=int(risk.answers),
    )


async def _remove(node: NodeParts, member_id: str) -> MembersAnswer:
    try:
        await node.raft.remove_member(member_id, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        if error.code != "is_leader":
            raise _refusal(node, error) from None
        try:
            await node.raft.transfer(None)
        except TransferError as transfer_error:
            raise ProblemError("transfer_failed", str(transfer_error)) from None
        # This node stops once it is removed, so it must not forward the request and relay the
        # response.
        raise LeaderRemovalError(
            "handed_over",
            "the leader cannot remove itself, so it has handed over leadership and is still a "
            f"member: {node.raft.leader_id} leads now; ask again to remove this node",
            leader=node.raft.leader_http,
        ) from None
    return list_members(node)
