"""Records downloads of backups and of the Raft log in the audit log.

A download never waits for its entry, because backups are needed most when the cluster cannot write.
The node's own log has a line in any case.
"""

import asyncio
import logging
from typing import Any, Literal

import aiohttp
import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.api.http.api_key_headers import KEY_HEADER
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import AUDIT_SECONDS, ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.machine.stored.audit.commands import NoteAct
from cluster.machine.stored.audit.rows import Label
from cluster.services.access.principals import Keyring
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import NODE
from cluster.services.base.errors import ProblemError, no_leader
from cluster.services.base.parameters import Query

log = logging.getLogger("quorate.access")
routes = Routes("cluster", cells=Cells.NODE)

PATH = "/v1/cluster/downloads"

DownloadKind = Literal["backup", "log", "log entries"]


class DownloadNotice(msgspec.Struct, forbid_unknown_fields=True):
    """`by` has begun a download from the member `node`."""

    by: Label
    kind: DownloadKind
    node: Label

    def command(self) -> NoteAct:
        return NoteAct(self.by, "download", f"{self.kind} of node {self.node}")


@routes.add(
    "POST", PATH, "Record a download in the audit log (used between nodes)", need=NODE, local=True
)
async def record_download(call: ApiRequest[DownloadNotice, Query]) -> None:
    # An admin also has the right NODE, but must not write entries in the name of others.
    if not Keyring.of(call.node).is_node_token(call.request.headers.get(KEY_HEADER, "")):
        raise ProblemError("forbidden", "only the cluster's nodes may record a download")
    await propose(call.node, call.body.command())


class _PendingEntries(set[asyncio.Task[None]]):
    async def close(self) -> None:
        for task in self:
            task.cancel()
        await asyncio.gather(*self, return_exceptions=True)


def audit_download(call: ApiRequest[Any, Any], kind: DownloadKind) -> None:
    """Logs the start of a download, and writes its audit entry in the background."""
    signer = SIGNER.get()
    caller = signer or "a caller without a key"
    log.info("%s at %s downloads this node's %s", caller, call.request.remote, kind)
    if not signer:
        return
    notice = DownloadNotice(signer, kind, call.node.raft.node_id)
    task = asyncio.create_task(_write_entry(call.node, call.request.app[SESSION], notice))
    pending = call.node.singletons.of(_PendingEntries)
    pending.add(task)
    task.add_done_callback(pending.discard)


async def _write_entry(
    node: NodeParts, session: aiohttp.ClientSession, notice: DownloadNotice
) -> None:
    try:
        async with asyncio.timeout(AUDIT_SECONDS):
            if node.raft.is_leader:
                await propose(node, notice.command())
            else:
                await _send_to_leader(node, session, notice)
    except Exception as error:  # Nobody awaits this task, so every failure must be logged here.
        log.warning(
            "the download of this node's %s by %s may be missing from the audit log: %s",
            notice.kind,
            notice.by,
            str(error) or type(error).__name__,
        )


async def _send_to_leader(
    node: NodeParts, session: aiohttp.ClientSession, notice: DownloadNotice
) -> None:
    leader = node.raft.leader_http
    if leader is None:
        raise no_leader()
    async with session.post(
        leader + PATH,
        json=msgspec.to_builtins(notice),
        headers={KEY_HEADER: Keyring.of(node).node_token() or ""},
        allow_redirects=False,
    ) as response:
        response.raise_for_status()
