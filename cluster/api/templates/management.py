"""/v1/templates: stores, lists, tags and deletes templates, and submits work from them."""

from __future__ import annotations

from typing import Annotated, Any

from aiohttp import web
from msgspec import Meta

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, KEY_TTL
from cluster.api.jobs import single_jobs
from cluster.api.schedules import management as schedules
from cluster.api.workflows import management as workflows_routes
from cluster.machine.templates import (
    TagTemplate,
)
from cluster.services.access.role_permissions import (
    DEFINE_TENANT,
    OPERATE_TENANT,
    READ_TENANT,
    SUBMIT_JOBS,
)
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.template_filling.filling import (
    read_request,
)
from cluster.services.template_filling.lookup import (
    find,
    find_own,
    version_of,
)
from cluster.services.templates import management as service
from cluster.services.templates.management import DeleteQuery
from cluster.services.workflows import management as workflows
from quorate.wire import templates as wire
from quorate.wire.base import Page
from quorate.wire.jobs import JobView
from quorate.wire.parsing.job_fields import Label, PrintableLabel
from quorate.wire.schedules import ScheduleView
from quorate.wire.workflows import WorkflowView

PATH_PARAMETERS = {"name": Label, "tag": Label}
routes = Routes("templates", PATH_PARAMETERS, cells=Cells.EACH)
TEMPLATE_PATH = "/v1/templates/{name}"


class VersionQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`version` is a version number or a tag. The default is the active version."""

    version: Annotated[str, Meta(max_length=128)] = ""


@routes.add("GET", "/v1/templates", "List the templates by name", need=READ_TENANT)
async def list_templates(call: ApiRequest[None, NamesQuery]) -> Page[wire.TemplateView]:
    """The list includes templates that other tenants share. `shared_by` names their owner."""
    return await service.list_templates(call.node, call.query)


@routes.add("GET", TEMPLATE_PATH, "Show a version of a template", need=READ_TENANT)
async def get_template(call: ApiRequest[None, VersionQuery]) -> wire.TemplateView:
    row = find(call.node, call.path("name"))
    return service.render_template_view(call.node, row, version_of(row, call.query.version))


@routes.add(
    "GET", f"{TEMPLATE_PATH}/history", "Show a template's versions and when each was activated",
    need=READ_TENANT,
)  # fmt: skip
async def get_template_history(call: ApiRequest[None, ReadQuery]) -> wire.TemplateHistory:
    return service.get_template_history(call.node, call.path("name"))


@routes.add(
    "PUT", TEMPLATE_PATH, "Store a template version and activate it", need=DEFINE_TENANT,
    problems=("version_mismatch",), path_parameters={"name": PrintableLabel},
)  # fmt: skip
async def put_template(call: ApiRequest[wire.TemplateRequest, Query]) -> wire.TemplateView:
    """A draft is not activated. Content that is already stored keeps its version number."""
    return await service.put_template(
        call.node, call.path("name"), with_tenant(call.path("name")), call.body, call.raw
    )


@routes.add(
    "PUT",
    f"{TEMPLATE_PATH}/tags/{{tag}}",
    "Point a tag at a version of a template",
    need=OPERATE_TENANT,
    path_parameters={**PATH_PARAMETERS, "tag": wire.VersionTag},
)
async def tag_template(call: ApiRequest[wire.TagRequest, Query]) -> wire.TemplateView:
    """A tagged version is never pruned."""
    return await service.tag_template(call.node, call.path("name"), call.path("tag"), call.body)


@routes.add(
    "DELETE", f"{TEMPLATE_PATH}/tags/{{tag}}", "Remove a tag from a template", need=OPERATE_TENANT
)
async def untag_template(call: ApiRequest[None, Query]) -> None:
    row = find_own(call.node, call.path("name"))
    await service.propose_template_change(call.node, TagTemplate(row.name, call.path("tag"), 0))


@routes.add(
    "DELETE",
    TEMPLATE_PATH,
    "Delete a template; its jobs and schedules are kept",
    need=OPERATE_TENANT,
)
async def delete_template(call: ApiRequest[None, DeleteQuery]) -> None:
    await service.delete_template(call.node, call.path("name"), call.query)


@routes.add(
    "POST", f"{TEMPLATE_PATH}/preview", "Preview a template with parameter values",
    need=READ_TENANT, cells=Cells.NAMED,
)  # fmt: skip
async def preview_template(call: ApiRequest[wire.FillRequest, Query]) -> wire.FilledAnswer:
    """The request is validated as it would be when submitted."""
    return await service.preview_template(call.node, call.path("name"), call.body, call.raw)


@routes.add(
    "POST",
    f"{TEMPLATE_PATH}/submit",
    "Create a job, a schedule or a workflow from a template",
    cells=Cells.NAMED,
    need=SUBMIT_JOBS,
    answer=JobView,
    status=201,
    other_responses=(
        ExtraResponse(201, ScheduleView, "The schedule, for a schedule template"),
        ExtraResponse(201, WorkflowView, "The workflow, for a workflow template"),
        ExtraResponse(200, JobView, "The existing job that already has this `key`"),
    ),
    headers=(IDEMPOTENCY_KEY, KEY_TTL),
    problems=("queue_full", "conflict", "idempotency_mismatch"),
)
async def submit_template(call: ApiRequest[wire.FillRequest, Query]) -> web.StreamResponse:
    kind, _, filled_fields = await service.instantiate_template(
        call.node, call.path("name"), call.body, call.raw
    )
    request = await read_request(call.node, kind, filled_fields)
    inner_call: ApiRequest[Any, Query] = ApiRequest(
        call.node, call.request, call.raw, request, call.query
    )
    inner_call.proof = call.proof
    if kind == "job":
        return await single_jobs.submit_job(inner_call)
    if kind == "schedule":
        return await schedules.create_as_given(inner_call, request)
    plans = await workflows.plans_of_request(call.node, request)
    return await workflows_routes.submit_plans(inner_call, plans)
