"""/v1/cluster/overload: shows the leader's load-shedding stage, and lets an operator override
it."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.api.access.role_permissions import READ, RequiredPermission
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.http.consistency import confirm_leadership
from cluster.api.nodes.cluster_status_and_leadership import ClusterQuery
from cluster.policy.load_shedding import STAGES
from quorate.wire.load_shedding import OverloadRequest, OverloadView

routes = Routes("cluster", cells=Cells.NODE)


def _answer(services: Services) -> OverloadView:
    overload = services.proposer.overload
    text = "; ".join(STAGES[1 : overload.stage + 1]) or STAGES[0]
    waited_s = round(overload.waited_s, 3)
    return OverloadView(overload.stage, text, overload.forced is not None, waited_s)


@routes.add(
    "GET",
    "/v1/cluster/overload",
    "Show the leader's load-shedding stage",
    need=READ,
)
async def get_overload(call: ApiRequest[None, ClusterQuery]) -> OverloadView:
    return _answer(call.services)


@routes.add(
    "POST",
    "/v1/cluster/overload",
    "Force a load-shedding stage, or let the leader choose it again",
    need=RequiredPermission(("operate",), audit_action="decide on overload"),
)
async def set_overload(call: ApiRequest[OverloadRequest, Query]) -> OverloadView:
    await confirm_leadership(call.proof)  # A deposed leader must not accept this.
    call.services.proposer.overload.forced = call.body.stage
    call.services.registry.wake()
    return _answer(call.services)
