"""Asks other nodes for finished jobs that are missing from this node's history.

A node that caught up through a snapshot did not see the jobs that finished in the meantime. Until
it has fetched them, it answers a request for one job by asking its peers. It never reports a job as
unknown while a member that may have the job is unreachable. Lists, and writes that need a finished
job, fetch rows instead: see `cluster_reads`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import aiohttp
import msgspec
from aiohttp import web
from yarl import URL

from cluster.actors.node_parts import NodeParts
from cluster.api.http.api_key_headers import KEY_HEADERS
from cluster.api.http.endpoint_framework import respond
from cluster.consensus import PeerStatus
from cluster.history.transfer.gaps import subtract_ranges
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import NotInLocalHistoryError, ProblemError, outcome_unknown
from cluster.startup.consensus_settings import api_url
from quorate.wire import decoders
from quorate.wire.bulk_operations import BulkAnswer, ItemResult

PEER_TIMEOUT_S = 3.0  # enough for a linearizable read and one disk lookup
PEER_LOOKUP_HEADER = "X-Quorate-Archive-Of"  # marks a peer's request, which is not forwarded again
SAFE_METHODS = frozenset(("GET", "HEAD"))

_decode_items = decoders.decoder(BulkAnswer).decode


class AppliedButNotLocalError(NotInLocalHistoryError):
    """The request succeeded, but the job to show in the response is not in this node's history. The
    response is fetched from a peer at `path` and sent with this status and these headers."""

    def __init__(self, path: str, status: int, headers: Mapping[str, str]) -> None:
        super().__init__(
            "unknown_job",
            f"the job at {path} ended long ago and is no longer in any node's history",
        )
        self.path = path
        self.status = status
        self.response_headers = headers


class ForgottenJob(msgspec.Struct):
    """A finished job that no node's history keeps any more. Its `status` is `unknown`."""

    job_id: str
    id: str
    status: str
    detail: str


class PeerResponse(NamedTuple):
    """The HTTP response of another member. Status 0 means that it did not respond."""

    member_id: str
    status: int
    kind: str = ""
    body: bytes = b""


async def answer_from_peers(
    request: web.Request,
    node: NodeParts,
    session: aiohttp.ClientSession,
    missing: NotInLocalHistoryError,
) -> web.Response:
    """Builds the response from another node's history. Raises `missing` if no node has the job, and
    history_unavailable if a node that may have it does not respond."""
    if PEER_LOOKUP_HEADER in request.headers:
        raise missing
    path = request.rel_url.raw_path_qs
    if isinstance(missing, AppliedButNotLocalError):
        path = missing.path
    elif request.method not in SAFE_METHODS:
        path = f"/v1/jobs/{request.match_info['job_id']}"
    unresponsive = []
    for peer in node.raft.consensus.peers():
        reply = await _request_peer(request, node, session, peer, "GET", path)
        if reply.status == 200:
            return _response_from_peer(request, missing, reply)
        if reply.status != 404:
            unresponsive.append(reply.member_id)
    if member_names := _members_that_may_have_it(node, unresponsive):
        if isinstance(missing, AppliedButNotLocalError):
            raise outcome_unknown()
        raise _history_unavailable(member_names)
    if isinstance(missing, AppliedButNotLocalError):  # A key can outlive its job's history.
        job_id = path.rpartition("/")[2]
        answer = ForgottenJob(job_id, job_id, "unknown", missing.detail)
        return respond(answer, missing.status, dict(missing.response_headers))
    raise missing


def _response_from_peer(
    request: web.Request, missing: NotInLocalHistoryError, reply: PeerResponse
) -> web.Response:
    headers = {"Content-Type": reply.kind}
    if isinstance(missing, AppliedButNotLocalError):
        headers.update(missing.response_headers)
        return web.Response(body=reply.body, status=missing.status, headers=headers)
    if request.method in SAFE_METHODS:
        return web.Response(body=reply.body, headers=headers)
    raise ProblemError(
        "history_unavailable",
        "the job has ended, and this node is still fetching it from the other nodes; "
        "nothing was changed, so try again shortly",
    )


async def statuses_from_peers(
    request: web.Request, node: NodeParts, session: aiohttp.ClientSession, ids: Sequence[str]
) -> dict[str, ItemResult]:
    """Asks the other nodes for the status of jobs that this node lacks. Jobs that no node has are
    omitted, or get history_unavailable if a node that may have them does not respond."""
    found: dict[str, ItemResult] = {}
    if PEER_LOOKUP_HEADER in request.headers:
        return found
    remaining, unresponsive = list(ids), []
    for peer in node.raft.consensus.peers():
        body = encode_json({"ids": remaining})
        reply = await _request_peer(request, node, session, peer, "POST", "/v1/jobs/status", body)
        if reply.status != 200:
            unresponsive.append(reply.member_id)
            continue
        found |= {item.id: item for item in _decode_items(reply.body).items if item.ok}
        remaining = [job_id for job_id in remaining if job_id not in found]
        if not remaining:
            return found
    if member_names := _members_that_may_have_it(node, unresponsive):
        problem = _history_unavailable(member_names)
        found |= {i: ItemResult(i, False, None, problem.code, problem.detail) for i in remaining}
    return found


async def _request_peer(
    request: web.Request,
    node: NodeParts,
    session: aiohttp.ClientSession,
    peer: PeerStatus,
    method: str,
    path: str,
    body: bytes | None = None,
) -> PeerResponse:
    no_response = PeerResponse(peer.id, 0)
    if not (peer.connected and "http" in peer.meta):
        return no_response
    # The peer authenticates the caller's API key too, and applies its permissions.
    headers = {name: request.headers[name] for name in KEY_HEADERS if name in request.headers}
    headers[PEER_LOOKUP_HEADER] = node.raft.node_id
    if body is not None:
        headers["Content-Type"] = "application/json"
    # The read must be linearizable, or a lagging peer would show the job as unfinished.
    url = URL(api_url(peer.meta) + path, encoded=True)
    url = url.update_query(consistency="linearizable")
    timeout = aiohttp.ClientTimeout(total=PEER_TIMEOUT_S)
    try:
        async with session.request(
            method, url, data=body, headers=headers, timeout=timeout
        ) as response:
            content_type = response.headers.get("Content-Type", "application/json")
            return PeerResponse(peer.id, response.status, content_type, await response.read())
    except aiohttp.ClientError, TimeoutError, OSError:
        return no_response


def _members_that_may_have_it(node: NodeParts, unresponsive: Sequence[str]) -> str:
    """Names the unresponsive members that may have the history which this node lacks."""
    gaps = [gap.entries for gap in node.history.gaps]
    known_to_lack = node.fetcher.known_to_lack
    return ", ".join(
        member for member in unresponsive if subtract_ranges(gaps, known_to_lack(member))
    )


def _history_unavailable(member_names: str) -> ProblemError:
    return ProblemError(
        "history_unavailable",
        f"this node's history is incomplete, and {member_names}, which may have the job, does not "
        "answer; try again later",
    )
