"""/v1/templates: stores, lists, tags and deletes templates, and submits work from them."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, ExtraResponse, Routes
from cluster.api.http.submission_keys import IDEMPOTENCY_KEY, KEY_TTL, request_key
from cluster.api.jobs.single_jobs import submit_job
from cluster.api.schedules.management import create_once
from cluster.api.workflows.management import submit_plans
from cluster.services.access.role_permissions import (
    DEFINE_TENANT,
    OPERATE_TENANT,
    READ_TENANT,
    SUBMIT_JOBS,
)
from cluster.services.base.pagination import NamesQuery
from cluster.services.base.parameters import Query, ReadQuery
from cluster.services.templates import management as service
from cluster.services.templates.management import DeleteQuery
from cluster.services.workflows.management import plans_of_request
from quorate.wire import templates as wire
from quorate.wire.base import Page
from quorate.wire.jobs import JobRequest, JobView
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
    return service.get_template(call.node, call.path("name"), call.query.version)


@routes.add(
    "GET",
    f"{TEMPLATE_PATH}/history",
    "Show a template's versions and when each was activated",
    need=READ_TENANT,
)
async def get_template_history(call: ApiRequest[None, ReadQuery]) -> wire.TemplateHistory:
    return service.get_template_history(call.node, call.path("name"))


@routes.add(
    "PUT",
    TEMPLATE_PATH,
    "Store a template version and activate it",
    need=DEFINE_TENANT,
    problems=("version_mismatch",),
    path_parameters={"name": PrintableLabel},
)
async def put_template(call: ApiRequest[wire.TemplateRequest, Query]) -> wire.TemplateView:
    """A draft is not activated. Content that is already stored keeps its version number."""
    return await service.put_template(call.node, call.path("name"), call.body, call.raw)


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
    await service.untag_template(call.node, call.path("name"), call.path("tag"))


@routes.add(
    "DELETE",
    TEMPLATE_PATH,
    "Delete a template; its jobs and schedules are kept",
    need=OPERATE_TENANT,
)
async def delete_template(call: ApiRequest[None, DeleteQuery]) -> None:
    await service.delete_template(call.node, call.path("name"), call.query)


@routes.add(
    "POST",
    f"{TEMPLATE_PATH}/preview",
    "Preview a template with parameter values",
    need=READ_TENANT,
    cells=Cells.NAMED,
)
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
    node = call.node
    kind, request = await service.request_from_template(
        node, call.path("name"), call.body, call.raw
    )
    if kind == "job":
        job_call: ApiRequest[JobRequest, Query] = ApiRequest(
            node, call.request, call.raw, request, call.query
        )
        job_call.proof = call.proof
        return await submit_job(job_call)
    if kind == "schedule":
        return await create_once(node, request, request_key(call.request, call.raw, node))
    plans = await plans_of_request(node, request)
    return await submit_plans(call, request, plans)
