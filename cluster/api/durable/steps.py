"""The routes that save and show the steps of durable functions (see `docs/use/functions.md`)."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.large_responses import until_response_fits
from cluster.machine.durable.step_journal import (
    Function,
)
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS, REPORT
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.durable import steps as service
from cluster.services.durable.child_job_submission import (
    acting_as_job,
)
from cluster.services.durable.steps import StepsQuery
from cluster.services.jobs.lookup_and_listing import find_job
from cluster.services.jobs.step_journal_queries import (
    find_step_journal,
    load_records,
    records_before_step,
)
from quorate.wire import durable as wire

routes = Routes("jobs", cells=Cells.NAMED)


@routes.add(
    "POST",
    "/v1/steps",
    "Save the steps and waits of running durable functions",
    need=REPORT,
    large=True,
)
async def save_steps(call: ApiRequest[wire.MovesRequest, Query]) -> wire.MovesAnswer:
    """The response has one result for each move, in the order of the request."""
    return await service.save_steps(call.node, call.body)


@routes.add(
    "GET",
    "/v1/jobs/{job_id}/steps",
    "Show the steps of a durable function, and what it waits for",
    need=READ_QUEUE_PAYLOADS,
)
async def get_steps(call: ApiRequest[None, StepsQuery]) -> wire.StepsAnswer:
    """Steps are listed in the order in which they ended, followed by the open waits."""
    node = call.node
    view = await find_job(node, parse_job_id(call.path("job_id")))
    row = await find_step_journal(node, view) or Function(view.id)
    after = call.query.after
    if call.query.from_step:
        after = max(after, records_before_step(node, row, call.query.from_step))
    row, query = replace(row), replace(call.query, after=after)  # The row may change meanwhile.
    wanted = service.page_of_steps(row, query)
    await until_response_fits(call, sum([record.size for record in wanted]))
    page = await load_records(node, view, wanted)
    with acting_as_job(node, view.spec.queue, view.id):  # shows event names without the tenant
        return service.steps_answer(node, view, row, query, page)
