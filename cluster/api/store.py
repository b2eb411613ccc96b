"""/v1/store: tells workers and clients which files in the external store for large payloads and
outputs can be deleted. Nodes never access that store and need no credentials for it."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.peer_statuses import peer_statuses
from cluster.services.access.role_permissions import SUBMIT_QUEUE, WORK
from cluster.services.base.parameters import Query
from cluster.services.store import cleanup as service
from quorate.wire.large_value_store import (
    ENCRYPTS_HEADER,
    StoredFilesAnswer,
    StoredFilesRequest,
    StoredJobsAnswer,
    StoredJobsRequest,
    StoreView,
)

routes = Routes("jobs", cells=Cells.NAMED)


@routes.add(
    "GET",
    "/v1/store",
    "Show the size from which payloads go to the external store, and how its files are named",
    cells=Cells.NAMED,
    need=SUBMIT_QUEUE,
)
async def get_store(call: ApiRequest[None, Query]) -> StoreView:
    return service.store_view(call.node, call.request.headers.get(ENCRYPTS_HEADER))


@routes.add(
    "POST",
    "/v1/store/jobs",
    "Report which jobs the cluster no longer keeps, so that their files can be deleted",
    need=WORK,
    reads_history=True,
    problems=("history_unavailable",),
)
async def forgotten_jobs(call: ApiRequest[StoredJobsRequest, Query]) -> StoredJobsAnswer:
    """The check covers all tenants. A job that still exists and an id that was never issued are
    both left out, so the response reveals nothing about other tenants' jobs."""
    return await service.forgotten_jobs(call.node, call.body, peer_statuses(call))


@routes.add(
    "POST",
    "/v1/store/files",
    "Report which files in the external store are still in use",
    need=WORK,
    forward_timeout_s=300.0,
    problems=("overloaded",),
)
async def used(call: ApiRequest[StoredFilesRequest, Query]) -> StoredFilesAnswer:
    """Files that the caller may not clean up are always reported as in use. So are files from
    before a failover, for as long as its lost work can be imported."""
    return await service.files_in_use(call.node, call.body)
