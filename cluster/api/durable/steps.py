"""The routes that save and show the steps of durable functions (see `docs/use/functions.md`)."""

from functools import partial

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.large_responses import until_response_fits
from cluster.services.access.role_permissions import READ_QUEUE_PAYLOADS, REPORT
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import Query
from cluster.services.durable import steps as service
from cluster.services.durable.steps import StepsQuery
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
    job_id = parse_job_id(call.path("job_id"))
    return await service.get_steps(
        call.node, job_id, call.query, partial(until_response_fits, call)
    )
