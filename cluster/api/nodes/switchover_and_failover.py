"""/v1/cluster/switchover, failover and lease: moving a cluster between regions."""

from cluster.api.auth.auth_middleware import AUTH_MIDDLEWARE
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.services.access.principals import ANYBODY, PRINCIPAL
from cluster.services.access.role_permissions import ADMIN, RequiredPermission
from cluster.services.base.parameters import Query
from cluster.services.nodes import switchover_and_failover as service
from quorate.wire.cluster import (
    FailoverAnswer,
    FailoverRequest,
    LeaseRequest,
    RegionsView,
    SwitchoverRequest,
)

routes = Routes("cluster", cells=Cells.NODE)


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
    return await service.switch_over(call.node, call.body, call.proof)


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

    async def require_permission() -> None:
        """Refuse a request without a key unless access control is off on the other nodes too. The
        region's most complete log survives, and it may have keys that this one lacks."""
        if PRINCIPAL.get() is ANYBODY:
            app = call.request.app
            await app[AUTH_MIDDLEWARE].unapplied.require_off_everywhere(app[SESSION])

    return await service.fail_over_to(call.node, call.body, require_permission)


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
    return await service.set_lease(call.node, call.body)
