"""/v1/cluster/members: lists, adds and removes members while the cluster runs.

A new member starts as a learner and becomes a voter automatically once it has caught up. A second
membership change is refused until the first is committed.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any
from urllib.parse import quote

from aiohttp import web
from msgspec import Meta

from cluster.actors.errors import NotLeader
from cluster.actors.history.member_removal_check import HistoryAtRisk
from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import READ_QUEUE, RequiredPermission
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, ReadQuery, Routes, respond
from cluster.api.errors import ProblemError, outcome_unknown
from cluster.api.http.client_disconnect import while_connected
from cluster.api.http.cluster_identity import identity_view
from cluster.api.http.forwarding import HANDED_OVER
from cluster.api.nodes.health import visible_failures
from cluster.api.nodes.member_change_notifications import MEMBER_CHANGES
from cluster.consensus import ConsensusStartError, MembershipError, TransferError
from cluster.consensus.members.regions_and_generations import FailoverRecord, generation_of
from cluster.consensus.read_only_views import other_clusters, regions_of
from cluster.consensus.regions.region_coordinator import RegionCoordinator
from quorate.wire import decoders
from quorate.wire.base import WAIT_SECONDS_MAX
from quorate.wire.cluster import (
    FailoverView,
    MemberRequest,
    MembersAnswer,
    MemberView,
    RegionsView,
)

routes = Routes("cluster", cells=Cells.NODE)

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


def _answer(services: Services) -> MembersAnswer:
    rows = sorted(members_view(services), key=lambda row: row.id)
    return MembersAnswer(
        services.raft.members_epoch,
        rows,
        current_generation(services),
        identity_view(services.raft),
    )


def _regions(services: Services) -> RegionCoordinator | None:
    return None if services.region_watch is None else regions_of(services.raft.consensus)


def current_generation(services: Services) -> int:
    return 0 if _regions(services) is None else generation_of(services.raft.consensus.term)


def failover_view(founding: FailoverRecord) -> FailoverView:
    return FailoverView(
        founding.generation, [*founding.founders], founding.cut, founding.committed, founding.term,
        [*founding.tail],
    )  # fmt: skip


def regions_view(services: Services) -> RegionsView | None:
    """Returns the regions as this node sees them, or None if the cluster has recorded none."""
    regions = _regions(services)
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
        incarnation=services.raft.consensus.members().incarnation or None,
    )


def members_view(services: Services) -> list[MemberView]:
    """Returns the members as this node sees them, with their reported clocks and releases."""
    raft, clocks = services.raft, services.clocks
    skews_s = clocks.skews_s()
    supports = {member.id: member.support for member in raft.levels()}
    disk_full_by_member = (
        {peer.id: peer.disk_full for peer in raft.consensus.peers()} if raft.is_leader else {}
    )
    disk_full_by_member[raft.node_id] = raft.health.disk_is_full
    regions = _regions(services)
    lags_s = services.region_watch.lags_s() if services.region_watch is not None else {}
    strangers = other_clusters(raft.consensus)
    failing = visible_failures(services)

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


def _refusal(services: Services, error: MembershipError) -> Exception:
    if error.code == "unknown":
        return outcome_unknown()
    if error.code in ("not_leader", "refused"):
        return NotLeader(services.raft.leader_http)  # Nothing changed, so a retry is safe.
    return ProblemError(_CODES[error.code], str(error))


class MembersQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`wait` is the number of seconds to wait for the members of `epoch`, or their addresses, to
    change."""

    wait: Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)] = 0.0
    epoch: Annotated[int, Meta(ge=0)] | None = None


@routes.add(
    "GET",
    "/v1/cluster/members",
    "List the members; with `wait` and `epoch`, long-poll until they change",
    need=READ_QUEUE,
    forward_timeout_s=WAIT_SECONDS_MAX + 30.0,
)
async def list_members(call: ApiRequest[None, MembersQuery]) -> MembersAnswer:
    query = call.query
    if query.wait and query.epoch == call.services.raft.members_epoch:
        async with while_connected(call.request):
            await call.request.app[MEMBER_CHANGES].wait_for_change(query.wait)
    return _answer(call.services)


@routes.add(
    "POST",
    "/v1/cluster/members",
    "Add a member; it becomes a voter once it has caught up",
    need=RequiredPermission(("admin",), audit_action="add member"),
    answer=MembersAnswer,
    status=201,
    problems=("already_member", "change_pending", "membership_refused"),
)
async def add_member(call: ApiRequest[MemberRequest, Query]) -> web.StreamResponse:
    """Before or after this request, start the new node with `--join`, and with members of this
    cluster as `--peers`. If the node is a learner already, this request promotes it."""
    services, request = call.services, call.body
    if not request.learner and request.id in services.raft.guests():
        raise ProblemError(
            "membership_refused",
            f"{request.id} is copying this cell for a split, so it cannot become a voter here. "
            "Add another node, or cancel the split first.",
        )
    try:
        await services.raft.add_member(request.id, CHANGE_TIMEOUT_MS, is_learner=request.learner)
    except ConsensusStartError as error:
        raise ProblemError("validation", str(error), pointer="/id") from None
    except MembershipError as error:
        raise _refusal(services, error) from None
    call.proof.mark_proven()  # the change is in the log
    location = f"/v1/cluster/members/{quote(request.id, safe=':')}"
    return respond(_answer(services), 201, {"Location": location})


class RemoveQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`force` removes the member even if it has the only copy of some finished jobs."""

    force: bool = False


@routes.add(
    "DELETE",
    "/v1/cluster/members/{member_id}",
    "Remove a member permanently; a leader transfers leadership first",
    need=RequiredPermission(("admin",), audit_action="remove member"),
    transfers_leadership=True,
    problems=("change_pending", "membership_refused", "history_at_risk", "transfer_failed"),
)
async def remove_member(call: ApiRequest[None, RemoveQuery]) -> MembersAnswer:
    """A removed node cannot rejoin with its old data folder. To add it again, start it with an
    empty folder."""
    services, member_id = call.services, call.path("member_id")
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + HISTORY_WAIT_S
    while True:
        async with services.holders.lock:
            risk = None if call.query.force else await services.holders.risk_without(member_id)
            if risk is None:
                answer = await _remove(services, member_id)
                call.proof.mark_proven()  # the change is in the log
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


async def _remove(services: Services, member_id: str) -> MembersAnswer:
    try:
        await services.raft.remove_member(member_id, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        if error.code != "is_leader":
            raise _refusal(services, error) from None
        try:
            await services.raft.transfer(None)
        except TransferError as transfer_error:
            raise ProblemError("transfer_failed", str(transfer_error)) from None
        # This node stops once it is removed, so it must not forward the request and relay the
        # response.
        raise ProblemError(
            "handed_over",
            "the leader cannot remove itself, so it has handed over leadership and is still a "
            f"member: {services.raft.leader_id} leads now; ask again to remove this node",
            leader=services.raft.leader_http,
            headers={HANDED_OVER: "1"},
        ) from None
    return _answer(services)
