"""/v1/checkins: heartbeat monitoring for work that runs outside the cluster, such as cron jobs."""

from typing import Annotated, Any

from msgspec import Meta

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.machine.stored.alerts.rows import CheckinSignal
from cluster.services.access.role_permissions import OPEN, OPERATE_TENANT, READ_TENANT
from cluster.services.alerts import checkins as service
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from quorate.wire.base import Page
from quorate.wire.checkins import CheckinRequest, CheckinView
from quorate.wire.parsing.job_fields import AddressName, Label

routes = Routes("checkins", cells=Cells.NAMED)
ITEM_ROUTE: dict[str, Any] = {
    "path": "/v1/checkins/{name}",
    "path_parameters": {"name": AddressName},
}
Ending = Annotated[
    str,
    Meta(
        pattern=r"^(start|fail|[0-9]{1,3})$",
        description="`start`, `fail` or the exit code: 0 is a success.",
    ),
]


class PingQuery(Query, forbid_unknown_fields=True, frozen=True):
    """The query of a GET that writes. It is not a `ReadQuery`, so the leader answers it."""


@routes.add("GET", "/v1/checkins", "List the check-ins by name", need=READ_TENANT)
async def list_checkins(call: ApiRequest[None, NamesQuery]) -> Page[CheckinView]:
    return await service.list_checkins(call.node, call.query)


@routes.add("GET", summary="Show a check-in", need=READ_TENANT, **ITEM_ROUTE)
async def get_checkin(call: ApiRequest[None, ReadQuery]) -> CheckinView:
    return service.get_checkin(call.node, call.path("name"))


@routes.add("PUT", summary="Create or replace a check-in", need=OPERATE_TENANT, **ITEM_ROUTE)
async def put_checkin(call: ApiRequest[CheckinRequest, Query]) -> CheckinView:
    """A replaced check-in keeps its URL. To get a new URL, delete the check-in first."""
    return await service.put_checkin(call.node, call.path("name"), call.body)


@routes.add("DELETE", summary="Delete a check-in", need=OPERATE_TENANT, **ITEM_ROUTE)
async def delete_checkin(call: ApiRequest[None, Query]) -> None:
    await service.delete_checkin(call.node, call.path("name"))


SIGNAL_ROUTE_OPTIONS: dict[str, Any] = {"need": OPEN, "problems": ("unknown_checkin",)}
PING_PATH = "/v1/checkins/{name}/{secret}"
PATH_PARAMETERS = {"name": AddressName, "secret": Label}


@routes.add(
    "GET",
    PING_PATH,
    "Report a successful run",
    path_parameters=PATH_PARAMETERS,
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_success(call: ApiRequest[None, PingQuery]) -> None:
    """The URL is the check-in's `path`. HEAD has the same effect."""
    await service.record_ping(
        call.node, call.path("name"), call.path("secret"), call.raw, "success"
    )


@routes.add(
    "POST",
    PING_PATH,
    "Report a successful run, with a message",
    path_parameters=PATH_PARAMETERS,
    decodes=False,
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_text(call: ApiRequest[None, Query]) -> None:
    """The end of the body is stored as the check-in's message."""
    await service.record_ping(
        call.node, call.path("name"), call.path("secret"), call.raw, "success"
    )


@routes.add(
    "GET",
    f"{PING_PATH}/{{ending}}",
    "Report the start or end of a run",
    path_parameters={**PATH_PARAMETERS, "ending": Ending},
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_ending(call: ApiRequest[None, PingQuery]) -> None:
    """Records the start or the end of a run. For example, `backup.sh; curl -fsS .../$?` reports the
    exit code."""
    await service.record_ping(
        call.node,
        call.path("name"),
        call.path("secret"),
        call.raw,
        _signal_of(call.path("ending")),
    )


@routes.add(
    "POST",
    f"{PING_PATH}/{{ending}}",
    "Report the start or end of a run, with a message",
    path_parameters={**PATH_PARAMETERS, "ending": Ending},
    decodes=False,
    **SIGNAL_ROUTE_OPTIONS,
)
async def hear_ending_text(call: ApiRequest[None, Query]) -> None:
    """The end of the body is stored as the check-in's message."""
    await service.record_ping(
        call.node,
        call.path("name"),
        call.path("secret"),
        call.raw,
        _signal_of(call.path("ending")),
    )


def _signal_of(ending: str) -> CheckinSignal:
    if ending == "start":
        return "start"
    return "success" if ending.isdecimal() and not int(ending) else "failure"
