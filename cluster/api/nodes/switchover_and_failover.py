"""/v1/cluster/switchover, failover and lease: moving a cluster between regions."""

from __future__ import annotations

import asyncio
import contextlib
import logging

import msgspec

from cluster.actors.errors import NotLeader
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.services_for_api import Services
from cluster.api.access.auth_middleware import AUTH_MIDDLEWARE
from cluster.api.access.principals import ANYBODY, PRINCIPAL
from cluster.api.access.role_permissions import ADMIN, RequiredPermission
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError, UnconfirmedChangeError, outcome_unknown
from cluster.api.http.forwarding import SESSION
from cluster.api.job_rendering import time_field
from cluster.api.nodes.members import CHANGE_TIMEOUT_MS, failover_view, regions_view
from cluster.consensus import MembershipError
from cluster.consensus.read_only_views import log_tail
from cluster.consensus.regions.region_coordinator import NO_REGIONS
from cluster.machine.commands import decode_batch
from quorate.wire.cluster import (
    LEASE_SECONDS_MIN,
    FailoverAnswer,
    FailoverRequest,
    LeaseRequest,
    RegionsView,
    SwitchoverRequest,
)

log = logging.getLogger("quorate.regions")

routes = Routes("cluster", cells=Cells.NODE)


def _require_regions(services: Services) -> RegionsView:
    """Return the cluster's regions. Raises ProblemError if it has none."""
    if (view := regions_view(services)) is None:
        raise ProblemError("region_refused", NO_REGIONS)
    return view


def _last_replicated_ms(services: Services) -> int:
    """Return the time of the last log entry. A node that has restarted may not have applied it."""
    raft = services.raft
    if unapplied := log_tail(raft.consensus, raft.consensus.applied_index).entries:
        with contextlib.suppress(msgspec.DecodeError):
            return decode_batch(bytes(unapplied[-1][1])).now_ms
    return raft.state.now_ms


def _problem(services: Services, error: MembershipError) -> Exception:
    if error.code == "unknown":
        return outcome_unknown()
    if error.code in ("not_leader", "refused"):
        return NotLeader(services.raft.leader_http)
    code = "change_pending" if error.code == "change_pending" else "region_refused"
    return ProblemError(code, str(error))


@routes.add(
    "POST",
    "/v1/cluster/switchover",
    "Start moving the voters and the leader to another region, without losing anything",
    need=RequiredPermission(("admin",), audit_action="switch over"),
    transfers_leadership=True,
    problems=("region_refused", "change_pending"),
)
async def switch_over(call: ApiRequest[SwitchoverRequest, Query]) -> RegionsView:
    """The cluster finishes the switchover by itself, also if its leader fails. It is complete when
    `regions.moving_to` in `GET /v1/cluster` is null again."""
    services = call.services
    _require_regions(services)
    try:
        await services.raft.consensus.switch_over(call.body.to, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        raise _problem(services, error) from None
    call.proof.mark_proven()  # the change is in the log
    return _require_regions(services)


@routes.add(
    "POST",
    "/v1/cluster/failover",
    "Make this node's region the primary by force, because the primary is lost",
    need=ADMIN,
    local=True,
    problems=("region_refused", "failover_unfinished"),
)
async def fail_over(call: ApiRequest[FailoverRequest, Query]) -> FailoverAnswer:
    """Send this request to a member of the standby. It waits until the lease, if there is one, has
    expired. Writes that the standby has not received are lost. The request may be repeated."""
    services, request = call.services, call.body
    raft, had_lease = services.raft, _require_regions(services).lease_seconds is not None
    heard_ms = replicated_ms = _last_replicated_ms(services)
    if services.region_watch is not None:
        services.region_watch.check()
        heard_ms = max(heard_ms, await asyncio.to_thread(services.region_watch.last_contact_ms))
    if not request.dry_run:
        caller = SIGNER.get() or "an operator"
        log.warning("a failover to the region %s is requested by %s", request.to, caller)

    async def require_permission() -> None:
        """Refuse a request without a key unless access control is off on the other nodes too. The
        region's most complete log survives, and it may have keys that this one lacks."""
        if PRINCIPAL.get() is ANYBODY:
            app = call.request.app
            await app[AUTH_MIDDLEWARE].unapplied.require_off_everywhere(app[SESSION])

    try:
        if request.dry_run:
            result = await raft.consensus.preview_failover(
                request.to, ignore_obstacles=request.force
            )
            await require_permission()
        else:
            result = await raft.consensus.fail_over(
                request.to, ignore_obstacles=request.force, at_ms=services.clock.now_ms(),
                by=SIGNER.get(), approve=require_permission,
            )  # fmt: skip
    except MembershipError as error:
        code = "failover_unfinished" if error.code == "unknown" else "region_refused"
        raise ProblemError(code, str(error)) from None
    if (silent_s := result.silent_s) is None:
        silent_s = max(0, services.clock.now_ms() - heard_ms) / 1000
    return FailoverAnswer(
        request.to, failover_view(result.founding), time_field(replicated_ms),
        round(silent_s, 3), had_lease, list(result.absent), dry_run=request.dry_run,
        awaits_cells=services.cells is not None or services.settings.restore_awaits_cells,
    )  # fmt: skip


@routes.add(
    "POST",
    "/v1/cluster/lease",
    "Set the standby lease, or lift it",
    need=RequiredPermission(("admin",), audit_action="set standby lease"),
    local=True,  # A leader whose lease has expired takes no forwarded requests.
    problems=("region_refused", "change_pending", "no_quorum"),
)
async def set_lease(call: ApiRequest[LeaseRequest, Query]) -> RegionsView:
    """Only the elected leader accepts this request. With a lease, the primary stops when a majority
    of the standby is that far behind, and a failover waits that long. Two regions then never start
    jobs at the same time. The response waits until a majority of the standby knows the lease."""
    services, seconds = call.services, call.body.seconds
    if 0 < seconds < LEASE_SECONDS_MIN:
        text = f"a lease must last at least {LEASE_SECONDS_MIN:g} seconds; 0 lifts it"
        raise ProblemError("validation", text, pointer="/seconds")
    before, lease_ms = _require_regions(services).lease_seconds, round(seconds * 1000)
    try:
        await services.raft.consensus.set_lease(lease_ms, CHANGE_TIMEOUT_MS)
    except MembershipError as error:
        after = _require_regions(services).lease_seconds
        if error.code == "change_pending" and before != after == lease_ms / 1000:
            raise UnconfirmedChangeError(error.code, str(error)) from None
        raise _problem(services, error) from None
    log.warning("%s has set the standby lease to %g s", SIGNER.get() or "an operator", seconds)
    return _require_regions(services)
