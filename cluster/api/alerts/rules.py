"""/v1/alerts and /v1/incidents: the routes that manage alert rules and acknowledge incidents."""

from msgspec import Raw

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Empty, Routes
from cluster.api.http.named_writes import IF_NONE_MATCH, only_creates
from cluster.services.access.role_permissions import OPERATE_TENANT, READ_TENANT
from cluster.services.alerts import rules as service
from cluster.services.alerts.rules import AlertRequest, IncidentsQuery
from cluster.services.base.decoding import BodyDecoder
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query
from quorate.wire.alerts import AlertView, IncidentView
from quorate.wire.base import Page
from quorate.wire.parsing.job_fields import Label

routes = Routes("alerts", cells=Cells.EACH)
_fields_decoder: BodyDecoder[dict[str, Raw]] = BodyDecoder(dict[str, Raw], False, AlertRequest)


@routes.add("GET", "/v1/alerts", "List the alerts by name", need=READ_TENANT)
async def list_alerts(call: ApiRequest[None, NamesQuery]) -> Page[AlertView]:
    return await service.list_alerts(call.node, call.query)


@routes.add(
    "GET", "/v1/alerts/{name}", "Show an alert", need=READ_TENANT, problems=("unknown_alert",)
)
async def get_alert(call: ApiRequest[None, Query]) -> AlertView:
    return service.get_alert(call.node, call.path("name"))


@routes.add(
    "PUT",
    "/v1/alerts/{name}",
    "Create or replace an alert",
    need=OPERATE_TENANT,
    path_parameters={"name": Label},
    problems=("quota_exceeded", "version_mismatch"),
    headers=(IF_NONE_MATCH,),
    needs_idempotency=True,
)
async def put_alert(call: ApiRequest[AlertRequest, Query]) -> AlertView:
    """An alert notifies its channels when it fires, once a day while it lasts, and when it ends.
    With `escalation`, it notifies further channels if nobody acknowledges an incident in time."""
    return await service.put_alert(
        call.node, call.path("name"), call.body, may_only_create=only_creates(call)
    )


@routes.add(
    "PATCH",
    "/v1/alerts/{name}",
    "Change fields of an alert",
    need=OPERATE_TENANT,
    body=AlertRequest,
    decodes=False,
    is_partial_update=True,
    needs_idempotency=True,
    problems=("unknown_alert",),
)
async def change_alert(call: ApiRequest[None, Query]) -> AlertView:
    """Omitted fields stay the same, and null resets a field to its default. A new `queue`, `task`,
    `schedule`, `checkin` or `problem` replaces the previous one."""
    content_type = call.request.headers.get("Content-Type")
    changes = await _fields_decoder.read(call.raw, content_type, call.node.clock)
    return await service.change_alert(call.node, call.path("name"), changes)


@routes.add(
    "DELETE",
    "/v1/alerts/{name}",
    "Delete an alert; only paging channels are notified that its incidents are over",
    need=OPERATE_TENANT,
    problems=("unknown_alert",),
    needs_idempotency=True,
)
async def delete_alert(call: ApiRequest[None, Query]) -> None:
    """Only paging channels such as PagerDuty are notified, so that they stop paging."""
    await service.delete_alert(call.node, call.path("name"))


@routes.add("GET", "/v1/incidents", "List incidents, newest first", need=READ_TENANT)
async def list_incidents(call: ApiRequest[None, IncidentsQuery]) -> Page[IncidentView]:
    return service.list_incidents(call.node, call.query)


@routes.add(
    "POST",
    "/v1/incidents/{incident_id}/acknowledge",
    "Acknowledge an incident, which stops its reminders and its escalation",
    need=OPERATE_TENANT,
    problems=("unknown_incident", "conflict"),
)
async def acknowledge_incident(call: ApiRequest[Empty, Query]) -> IncidentView:
    """Incidents that were announced in the same message are acknowledged together. Repeating the
    request changes nothing, and the response names who acknowledged first."""
    return await service.acknowledge_incident(call.node, call.path("incident_id"))
