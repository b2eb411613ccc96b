"""Moves a cluster between regions."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

import msgspec

from cluster.actors.errors import NotLeader
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.consensus import MembershipError
from cluster.consensus.read_only_views import log_tail
from cluster.consensus.regions.region_coordinator import NO_REGIONS
from cluster.machine.commands import decode_batch
from cluster.services.base.errors import ProblemError, UnconfirmedChangeError, outcome_unknown
from cluster.services.base.times import time_field
from cluster.services.nodes.members import CHANGE_TIMEOUT_MS, failover_view, regions_view
from quorate.wire.cluster import (
    LEASE_SECONDS_MIN,
    FailoverAnswer,
    FailoverRequest,
    LeaseRequest,
    RegionsView,
    SwitchoverRequest,
)

log = logging.getLogger("quorate.regions")


def _require_regions(node: NodeParts) -> RegionsView:
    """Return the cluster's regions. Raises ProblemError if it has none."""
    if (view := regions_view(node)) is None:
        raise ProblemError("region_refused", NO_REGIONS)
    return view


def _last_replicated_ms(node: NodeParts) -> int:
    """Return the time of the last log entry. A node that has restarted may not have applied it."""
    raft = node.raft
    if unapplied := log_tail(raft.consensus, raft.consensus.applied_index).entries:
        with contextlib.suppress(msgspec.DecodeError):
            return decode_batch(bytes(unapplied[-1][1])).now_ms
    return raft.state.now_ms


def _problem(node: NodeParts, error: MembershipError) -> Exception:
    if error.code == "unknown":
        return outcome_unknown()
    if error.code in ("not_leader", "refused"):
        return NotLeader(node.raft.leader_http)
    code = "change_pending" if error.code == "change_pending" else "region_refused"
    return ProblemError(code, str(error))


async def switch_over(
    node: NodeParts, request: SwitchoverRequest, proof: LeadershipProof
) -> RegionsView:
    _require_regions(node)
    try:
        await node.raft.consensus.switch_over(request.to, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        raise _problem(node, error) from None
    proof.mark_proven()  # the change is in the log
    return _require_regions(node)


async def fail_over_to(
    node: NodeParts, request: FailoverRequest, require_permission: Callable[[], Awaitable[None]]
) -> FailoverAnswer:
    raft, had_lease = node.raft, _require_regions(node).lease_seconds is not None
    heard_ms = replicated_ms = _last_replicated_ms(node)
    if node.region_watch is not None:
        node.region_watch.check()
        heard_ms = max(heard_ms, await asyncio.to_thread(node.region_watch.last_contact_ms))
    if not request.dry_run:
        caller = SIGNER.get() or "an operator"
        log.warning("a failover to the region %s is requested by %s", request.to, caller)

    try:
        if request.dry_run:
            result = await raft.consensus.preview_failover(
                request.to, ignore_obstacles=request.force
            )
            await require_permission()
        else:
            result = await raft.consensus.fail_over(
                request.to,
                ignore_obstacles=request.force,
                at_ms=node.clock.now_ms(),
                by=SIGNER.get(),
                approve=require_permission,
            )
    except MembershipError as error:
        code = "failover_unfinished" if error.code == "unknown" else "region_refused"
        raise ProblemError(code, str(error)) from None
    if (silent_s := result.silent_s) is None:
        silent_s = max(0, node.clock.now_ms() - heard_ms) / 1000
    return FailoverAnswer(
        primary=request.to,
        failover=failover_view(result.founding),
        replicated_until=time_field(replicated_ms),
        silent_seconds=round(silent_s, 3),
        lease_lifted=had_lease,
        absent_voters=list(result.absent),
        dry_run=request.dry_run,
        awaits_cells=node.cells is not None or node.settings.restore_awaits_cells,
    )


async def set_lease(node: NodeParts, request: LeaseRequest) -> RegionsView:
    seconds = request.seconds
    if 0 < seconds < LEASE_SECONDS_MIN:
        text = f"a lease must last at least {LEASE_SECONDS_MIN:g} seconds; 0 lifts it"
        raise ProblemError("validation", text, pointer="/seconds")
    before, lease_ms = _require_regions(node).lease_seconds, round(seconds * 1000)
    try:
        await node.raft.consensus.set_lease(lease_ms, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        after = _require_regions(node).lease_seconds
        if error.code == "change_pending" and before != after == lease_ms / 1000:
            raise UnconfirmedChangeError(error.code, str(error)) from None
        raise _problem(node, error) from None
    log.warning("%s has set the standby lease to %g s", SIGNER.get() or "an operator", seconds)
    return _require_regions(node)
