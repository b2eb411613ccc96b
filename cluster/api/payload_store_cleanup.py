"""/v1/store: tells workers and clients which files in the external store for large payloads and
outputs can be deleted. Nodes never access that store and need no credentials for it."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import unquote

from cluster.actors.payloads.referenced_file_scan import StateScanError, used_files
from cluster.actors.payloads.tenant_key_cache import SOURCE_TENANT, tenant_of
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import SUBMIT_QUEUE, WORK
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.http.forwarding import SESSION
from cluster.api.job_rendering import time_field
from cluster.api.jobs.finished_job_peer_lookup import statuses_from_peers
from cluster.api.jobs.lookup_and_listing import parse_job_id
from cluster.api.payload_store_name_prefixes import (
    INCARNATION_DIGITS,
    FilePrefixes,
    file_prefixes_of,
)
from cluster.machine import views
from quorate.wire.large_value_store import (
    ENCRYPTS_HEADER,
    StoredFilesAnswer,
    StoredFilesRequest,
    StoredJobsAnswer,
    StoredJobsRequest,
    StoreView,
)
from quorate.wire.lost_work import IMPORT_DAYS_MAX

routes = Routes("jobs", cells=Cells.NAMED)

DAY_SECONDS = 86_400
NEVER_STORED_BYTES = 1 << 40  # Such a caller sends its payload, which the node takes or refuses.
WARNING_MS = 3 * 3_600_000  # Each sweep renews a warning, and sweeps are up to two hours apart.


@routes.add(
    "GET",
    "/v1/store",
    "Show the size from which payloads go to the external store, and how its files are named",
    cells=Cells.NAMED,
    need=SUBMIT_QUEUE,
)
async def get_store(call: ApiRequest[None, Query]) -> StoreView:
    services = call.services
    settings, marks = services.settings, file_prefixes_of(services)
    queue = call.request.headers.get(ENCRYPTS_HEADER)
    tenant = PRINCIPAL.get().tenant or tenant_of(unquote(queue or ""))
    encrypt = services.data_keys.encrypts_files(tenant, SOURCE_TENANT.get())
    return StoreView(
        NEVER_STORED_BYTES if encrypt and queue is None else settings.payload_max_bytes,
        marks.own,
        marks.cleanup_prefix,
        time_field(services.raft.state.now_ms),
        settings.history_retention_days * DAY_SECONDS,
        encrypt,
    )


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
    services = call.services
    ids = dict.fromkeys(map(parse_job_id, call.body.job_ids))
    await services.raft.between_entries()
    if not services.history.is_complete:
        return StoredJobsAnswer(complete=False)
    # An id that was never issued may come from before this cluster was restored to a backup.
    issued = [job_id for job_id in ids if views.was_issued(services.raft.state, job_id)]
    forgotten = _without_live(services, issued)
    in_history = await services.history.ids.existing(forgotten)
    forgotten = [job_id for job_id in forgotten if job_id not in in_history]
    if forgotten:  # Other nodes may keep a job for minutes or hours longer, and still show it.
        request = call.request
        on_peers = await statuses_from_peers(
            request, services, request.app[SESSION], [*map(str, forgotten)]
        )
        forgotten = [job_id for job_id in forgotten if str(job_id) not in on_peers]
    # A job may have been retried in the meantime.
    return StoredJobsAnswer([str(job_id) for job_id in _without_live(services, forgotten)])


def _without_live(services: Services, job_ids: Sequence[int]) -> list[int]:
    """Returns the ids of the jobs that are neither in the state nor in the history's memory."""
    state, history = services.raft.state, services.history
    return [i for i in job_ids if views.job(state, i) is None and history.get(i) is None]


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
    services, files = call.services, call.body.files
    prefixes = file_prefixes_of(services)
    cleanable = {*filter(prefixes.covers, files)}
    if held := {*filter(prefixes.may_be_of_lost_work, cleanable)}:
        cleanable -= held
        _warn(
            services,
            "the store of large outputs has unused files from before the last failover, which "
            f"workers keep because lost work can be imported for {IMPORT_DAYS_MAX} days; run "
            "`quorate cluster lost` within that time, after which workers delete the files",
        )
    _report_files_from_before_restore(services, prefixes, files)
    keys, in_use = services.data_keys, set[str]()
    try:
        if cleanable:
            async with services.full_scan_lock:
                in_use = await used_files(
                    services.raft, keys.decrypt if keys.is_on else None, cleanable
                )
    except (StateScanError, OSError) as error:
        raise ProblemError("overloaded", str(error)) from None
    if file_prefixes_of(services) != prefixes:  # A split has removed references during the scan.
        cleanable = set()
    return StoredFilesAnswer([each for each in files if each in in_use or each not in cleanable])


def _report_files_from_before_restore(
    services: Services, prefixes: FilePrefixes, files: Sequence[str]
) -> None:
    """Cells share one store, so a cell cannot tell its earlier files from those of other cells."""
    if not services.raft.state.first_id_after_restore or services.cells is not None:
        return
    own_prefix = prefixes.own[:INCARNATION_DIGITS]
    if not all(each.startswith(own_prefix) for each in files):
        _warn(
            services,
            "the store of large outputs has files from before a restore, or of another cluster, "
            "which this cluster's workers never delete; when no restored job and no other cluster "
            f"needs them, delete the files whose 32-digit id does not begin with {own_prefix}",
        )


def _warn(services: Services, text: str) -> None:
    services.store_warnings[text] = services.clock.monotonic_ms() + WARNING_MS
