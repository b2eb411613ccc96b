"""/v1/cluster/backup and /v1/cluster/log: download a node's state or its Raft log as a tar file."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial

from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.auth.auth_middleware import AUTH_MIDDLEWARE
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.consistency import read_barrier
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.api.http.errors import HISTORY_HEADER
from cluster.api.http.sendfile_responses import send_file_parts
from cluster.api.nodes.download_audit import audit_download
from cluster.backup import BackupError
from cluster.backup.raft_log_download import LogExport
from cluster.backup.take_backup import OpenBackup, create_backup
from cluster.backup.tar_format import tar_size
from cluster.services.access.role_permissions import ADMIN
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import Consistency, Query
from cluster.startup.consensus_settings import backup_folder_name
from quorate.wire.parsing.job_fields import Instant

log = logging.getLogger("quorate.api")
routes = Routes("cluster", cells=Cells.NODE)

MEDIA = "application/x-tar"
LOG_FROM_HEADER = "X-Quorate-Log-From"  # epoch milliseconds
LOG_BYTES_PER_S = 64 << 20  # Under full load, this rate costs 2 % of two slow cores.


class BackupQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`history=false` leaves out the finished jobs. With `consistency=stale`, a node without a
    quorum returns the state that it has. `leader` means the same as `stale` here."""

    history: bool = True
    consistency: Consistency = "linearizable"


class LogQuery(Query, forbid_unknown_fields=True, frozen=True):
    """`since` extends the download back to that time, using the node's retained log or its
    backups."""

    since: Instant | None = None


@routes.add(
    "POST",
    "/v1/cluster/backup",
    "Take a backup: a tar file of the whole state at one log index",
    need=ADMIN,
    response_media_type=MEDIA,
    local=True,
    problems=("backup_failed", "no_quorum"),
)
async def backup(call: ApiRequest[None, BackupQuery]) -> web.StreamResponse:
    node, query = call.node, call.query
    if query.consistency == "linearizable":
        await read_barrier(node)
        await call.request.app[AUTH_MIDDLEWARE].check_again(call.request)
    try:
        open_backup = await create_backup(
            node.backups,
            node.raft.state,
            node.clock.now_ms(),
            with_history=query.history,
        )
    except BackupError as error:
        raise ProblemError("backup_failed", str(error)) from None
    manifest = open_backup.manifest
    history_headers = {HISTORY_HEADER: "incomplete"} if manifest.history_lacks else {}
    async with _close_in_thread(open_backup):
        audit_download(call, "backup")
        response = web.StreamResponse(
            headers={
                "Content-Type": MEDIA,
                "X-Quorate-Index": str(manifest.index),
                "Content-Disposition": f'attachment; filename="quorate-{manifest.index}.tar"',
                **history_headers,
            }
        )
        try:
            return await send_file_parts(
                call.request, response, open_backup.parts(), tar_size(manifest)
            )
        except BackupError as error:  # The status is sent, so the client sees a short download.
            log.error("a download of a backup was broken off, because %s", error)
            response.force_close()
            if call.request.transport is not None:
                call.request.transport.close()
            return response


@routes.add(
    "GET",
    "/v1/cluster/log",
    "Download the log that this node still has, with the snapshots that it starts from",
    need=ADMIN,
    response_media_type=MEDIA,
    local=True,
    problems=("backup_failed",),
)
async def node_log(call: ApiRequest[None, LogQuery]) -> web.StreamResponse:
    """`quorate bisect` reads this tar file. It contains payloads."""
    node, since = call.node, call.query.since
    folder = node.settings.backup_folder
    backups = folder / backup_folder_name(node.raft.consensus) if folder is not None else None
    since_ms = since.timestamp() * 1000 if since is not None else None
    try:
        export = await asyncio.to_thread(LogExport, node.settings.data, since_ms, backups)
    except BackupError as error:
        raise ProblemError("backup_failed", str(error)) from None
    with closing(export):
        audit_download(call, "log")
        headers = {"Content-Type": MEDIA, LOG_FROM_HEADER: str(export.from_ms)}
        response = web.StreamResponse(headers=headers)
        return await send_file_parts(
            call.request, response, export.parts(), export.size, partial(_throttle_s, node)
        )


def _throttle_s(node: NodeParts, sent: int) -> float:
    """Returns the pause after sending `sent` bytes. It grows with the load, so jobs keep their
    pace."""
    return sent / LOG_BYTES_PER_S * node.vitals.loop.load()


@asynccontextmanager
async def _close_in_thread(file: OpenBackup) -> AsyncIterator[None]:
    """Closes the file in a thread, because freeing gigabytes on disk takes a while."""
    try:
        yield
    finally:
        await asyncio.to_thread(file.close)
