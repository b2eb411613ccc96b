"""/v1/workflows: submits, shows, cancels, retries, pauses and resumes workflows."""

from typing import Any

from aiohttp import web

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Empty, ExtraResponse, Routes, respond
from cluster.api.http.idempotency import REPLAYED
from cluster.api.http.submission_keys import (
    ANY_BODY,
    FROM_JOB,
    IDEMPOTENCY_KEY,
    KEY_TTL,
    key_reader,
)
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.role_permissions import READ_QUEUE, SUBMIT_JOBS, SUBMIT_QUEUE
from cluster.services.base.parameters import Query
from cluster.services.workflows import management as service
from cluster.services.workflows.failure_rules import DEFAULT_RULE, plans_with_rule
from cluster.services.workflows.management import WorkflowQuery, WorkflowsQuery
from quorate.wire import workflows as wire
from quorate.wire.base import Page

routes = Routes("workflows", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/workflows",
    "Submit a workflow (a DAG of jobs)",
    need=SUBMIT_JOBS,
    answer=wire.WorkflowView,
    status=201,
    other_responses=(
        ExtraResponse(200, wire.WorkflowView, "The existing workflow that already has this `key`"),
    ),
    headers=(IDEMPOTENCY_KEY, KEY_TTL, ANY_BODY, FROM_JOB),
    problems=("queue_full", "conflict", "idempotency_mismatch", "spans_shards"),
)
async def submit_workflow(call: ApiRequest[wire.WorkflowRequest, Query]) -> web.Response:
    plans = await service.plans_of_request(call.node, call.body)
    return await submit_plans(call, call.body, plans_with_rule(plans, DEFAULT_RULE))


async def submit_plans(
    call: ApiRequest[Any, Query], request: wire.WorkflowRequest, plans: tuple[StepPlan, ...]
) -> web.Response:
    submitted = await service.submit_workflow_plans(call.node, request, key_reader(call), plans)
    headers = {"Location": f"/v1/workflows/{submitted.result.first}"}
    if submitted.result.replayed:
        headers.update(REPLAYED)
    return respond(submitted.view, 201 if submitted.is_new else 200, headers)


@routes.add("GET", "/v1/workflows", "List workflows, newest first", need=READ_QUEUE)
async def list_workflows(call: ApiRequest[None, WorkflowsQuery]) -> Page[wire.WorkflowSummary]:
    return await service.list_workflows(call.node, call.query)


@routes.add(
    "GET",
    "/v1/workflows/{workflow_id}",
    "Show a workflow; with `wait`, long-poll until it has finished",
    need=READ_QUEUE,
    forward_timeout_s=330.0,
)
async def get_workflow(call: ApiRequest[None, WorkflowQuery]) -> wire.WorkflowView:
    return await service.get_workflow(
        call.node, call.path("workflow_id"), call.query, call.while_connected
    )


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/cancel",
    "Cancel a workflow: stop its jobs and run the undo jobs of its completed steps",
    need=SUBMIT_QUEUE,
    problems=("conflict",),
)
async def cancel_workflow(call: ApiRequest[Empty, Query]) -> wire.WorkflowView:
    return await service.cancel_workflow(call.node, call.path("workflow_id"))


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/retry",
    "Retry the steps that did not complete, and the steps that depend on them",
    need=SUBMIT_QUEUE,
    needs_idempotency=lambda body: not body.dry_run,
    problems=("conflict", "unconfirmed", "confirmation_required"),
)
async def retry_workflow(call: ApiRequest[wire.WorkflowRetryRequest, Query]) -> wire.WorkflowView:
    return await service.retry_workflow(call.node, call.path("workflow_id"), call.body)


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/pause",
    "Pause a workflow; jobs that it has already submitted continue",
    need=SUBMIT_QUEUE,
    problems=("conflict",),
)
async def pause_workflow(call: ApiRequest[Empty, Query]) -> wire.WorkflowView:
    return await service.pause_workflow(call.node, call.path("workflow_id"))


@routes.add(
    "POST",
    "/v1/workflows/{workflow_id}/resume",
    "Resume a paused workflow",
    need=SUBMIT_QUEUE,
    problems=("conflict",),
)
async def resume_workflow(call: ApiRequest[Empty, Query]) -> wire.WorkflowView:
    return await service.resume_workflow(call.node, call.path("workflow_id"))
