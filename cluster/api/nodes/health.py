"""/livez and /readyz: for supervisors and load balancers. Each node answers for itself."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.api.access.no_auth_warning import access_warnings
from cluster.api.access.principals import UNAUTHENTICATED, WHO
from cluster.api.access.role_permissions import OPEN
from cluster.api.access.secrets import secret_warnings
from cluster.api.channels import channel_warnings
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.nodes.readiness import checks_of, failing
from quorate.wire.health import HealthAnswer

routes = Routes("health")


class ReadyQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`verbose`, with or without a value, lists the checks and the warnings. Warnings do not make a
    node unready."""

    verbose: str | None = None


def warnings_of(services: Services) -> list[str]:
    """Returns this node's warnings for operators, one sentence each."""
    return [
        *access_warnings(services),
        *secret_warnings(services),
        *services.clocks.agreement.warnings(),
        *services.clocks.warnings(),
        *services.vitals.warnings(),
        *services.proposer.overload.warnings(),
        *services.step_room.warnings(),
        *services.fetcher.warnings(),
        *channel_warnings(services),
        *(services.cells.warnings() if services.cells is not None else ()),
        *(services.region_watch.warnings() if services.region_watch is not None else ()),
        *(services.backup_scheduler.warnings() if services.backup_scheduler is not None else ()),
    ]


@routes.add(
    "GET", "/livez", "Liveness probe: check that the event loop responds", need=OPEN, local=True
)
async def livez(call: Call[None, Query]) -> HealthAnswer:
    return HealthAnswer("ok")


@routes.add(
    "GET",
    "/readyz",
    "Readiness probe: check that this node has joined, is caught up, can write and is not draining",
    need=OPEN,
    local=True,
    problems=("not_ready",),
)
async def readyz(call: Call[None, ReadyQuery]) -> HealthAnswer:
    wrong = failing(call.services)
    if wrong:
        raise ProblemError("not_ready", wrong)
    # Every node has the same steps, so a lack of room is no reason to send clients elsewhere.
    public = call.services.step_room.warnings()
    if call.query.verbose is None:
        return HealthAnswer("ok", warnings=public or None)
    checks = {name: not reason for name, reason in checks_of(call.services).items()}
    # Warnings name other nodes, addresses and folders.
    return HealthAnswer(
        "ok", checks, public if WHO.get() == UNAUTHENTICATED else warnings_of(call.services)
    )
