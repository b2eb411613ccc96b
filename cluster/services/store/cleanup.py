"""Tells workers and clients which files in the external store for large values may be deleted."""

from collections.abc import Sequence
from urllib.parse import unquote

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.referenced_file_scan import StateScanError, used_files
from cluster.actors.payloads.tenant_key_cache import SOURCE_TENANT
from cluster.machine import views
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import parse_job_id
from cluster.services.base.parameters import PeerStatuses
from cluster.services.base.times import time_field
from cluster.services.store.name_prefixes import INCARNATION_DIGITS, FilePrefixes, file_prefixes_of
from quorate.wire.large_value_store import (
    StoredFilesAnswer,
    StoredFilesRequest,
    StoredJobsAnswer,
    StoredJobsRequest,
    StoreView,
)
from quorate.wire.lost_work import IMPORT_DAYS_MAX

DAY_SECONDS = 86_400
NEVER_STORED_BYTES = 1 << 40  # Such a caller sends its payload, which the node takes or refuses.
WARNING_MS = 3 * 3_600_000  # Each sweep renews a warning, and sweeps are up to two hours apart.


def store_view(node: NodeParts, queue: str | None) -> StoreView:
    """`queue` is None if the caller cannot encrypt files."""
    settings, marks = node.settings, file_prefixes_of(node)
    tenant = PRINCIPAL.get().tenant or node.data_keys.owner_of(unquote(queue or ""))
    encrypt = node.data_keys.encrypts_files(tenant, SOURCE_TENANT.get())
    return StoreView(
        payload_max_bytes=NEVER_STORED_BYTES
        if encrypt and queue is None
        else settings.payload_max_bytes,
        mark=marks.own,
        cleans=marks.cleanup_prefix,
        now=time_field(node.raft.state.now_ms),
        kept_seconds=settings.history_retention_days * DAY_SECONDS,
        encrypt=encrypt,
    )


async def forgotten_jobs(
    node: NodeParts, request: StoredJobsRequest, ask_peers: PeerStatuses
) -> StoredJobsAnswer:
    """Returns the given jobs that the cluster no longer keeps, whatever their tenant."""
    ids = dict.fromkeys(map(parse_job_id, request.job_ids))
    await node.raft.between_entries()
    if not node.history.is_complete:
        return StoredJobsAnswer(complete=False)
    # An id that was never issued may come from before this cluster was restored to a backup.
    issued = [job_id for job_id in ids if views.was_issued(node.raft.state, job_id)]
    forgotten = _without_live(node, issued)
    in_history = await node.history.ids.existing(forgotten)
    forgotten = [job_id for job_id in forgotten if job_id not in in_history]
    if forgotten:  # Other nodes may keep a job for minutes or hours longer, and still show it.
        on_peers = await ask_peers([*map(str, forgotten)])
        forgotten = [job_id for job_id in forgotten if str(job_id) not in on_peers]
    # A job may have been retried in the meantime.
    return StoredJobsAnswer([str(job_id) for job_id in _without_live(node, forgotten)])


def _without_live(node: NodeParts, job_ids: Sequence[int]) -> list[int]:
    """Returns the ids of the jobs that are neither in the state nor in the history's memory."""
    state, history = node.raft.state, node.history
    return [i for i in job_ids if views.job(state, i) is None and history.get(i) is None]


async def files_in_use(node: NodeParts, request: StoredFilesRequest) -> StoredFilesAnswer:
    """Files that the caller may not clean up count as in use, and so do those of lost work."""
    files = request.files
    prefixes = file_prefixes_of(node)
    cleanable = {*filter(prefixes.covers, files)}
    if held := {*filter(prefixes.may_be_of_lost_work, cleanable)}:
        cleanable -= held
        _warn(
            node,
            "the store of large outputs has unused files from before the last failover, which "
            f"workers keep because lost work can be imported for {IMPORT_DAYS_MAX} days; run "
            "`quorate cluster lost` within that time, after which workers delete the files",
        )
    _report_files_from_before_restore(node, prefixes, files)
    keys, in_use = node.data_keys, set[str]()
    try:
        if cleanable:
            async with node.full_scan_lock:
                in_use = await used_files(
                    node.raft, keys.decrypt if keys.is_on else None, cleanable
                )
    except (StateScanError, OSError) as error:
        raise ProblemError("overloaded", str(error)) from None
    if file_prefixes_of(node) != prefixes:  # A split has removed references during the scan.
        cleanable = set()
    return StoredFilesAnswer([each for each in files if each in in_use or each not in cleanable])


def _report_files_from_before_restore(
    node: NodeParts, prefixes: FilePrefixes, files: Sequence[str]
) -> None:
    """Cells share one store, so a cell cannot tell its earlier files from those of other cells."""
    if not node.raft.state.first_id_after_restore or node.cells is not None:
        return
    own_prefix = prefixes.own[:INCARNATION_DIGITS]
    if not all(each.startswith(own_prefix) for each in files):
        _warn(
            node,
            "the store of large outputs has files from before a restore, or of another cluster, "
            "which this cluster's workers never delete; when no restored job and no other cluster "
            f"needs them, delete the files whose 32-digit id does not begin with {own_prefix}",
        )


def _warn(node: NodeParts, text: str) -> None:
    node.store_warnings[text] = node.clock.monotonic_ms() + WARNING_MS
