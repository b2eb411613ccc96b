"""Forwards an authenticated request to the cell that it concerns.

The other cell authenticates the caller again with its own copy of the keys, and checks by its own
directory that the request belongs to it. A node with an outdated directory can therefore delay a
request, but cannot make the wrong cell apply it.
"""

from __future__ import annotations

from collections import Counter

import aiohttp
from aiohttp import web
from multidict import CIMultiDict

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import Principal
from cluster.api.endpoint_framework import Endpoint, EndpointHandler
from cluster.api.errors import ProblemError, outcome_unknown
from cluster.api.http.client_disconnect import ClientLeftError
from cluster.api.http.forwarding import (
    FORWARDED_BY,
    FORWARDED_MAX,
    NEVER_SENT,
    SESSION,
    HandedOverError,
    end_to_end,
    send_on,
)
from cluster.api.http.minimal_http import INDEX_HEADER
from cluster.api.http.worker_websocket_relay import ASKED, relay
from cluster.api.jobs.finished_job_peer_lookup import SAFE_METHODS
from cluster.cells.peer_cell_client import Peers, unreachable
from cluster.cells.target_cell_lookup import TENANT, targets_of
from cluster.machine import cells as tables
from cluster.machine.cells import HOME
from quorate.wire.cluster import CELL_HEADER

ROUTED_TO = "X-Quorate-Routed-To"  # Each node that forwards a request adds the target cell.
HOPS_MAX = 2


class Router:
    """Forwards the requests of one node. `forwarded` counts them by cell."""

    def __init__(self, services: Services, peers: Peers) -> None:
        self._services = services
        self._peers = peers
        self._open: Counter[str] = Counter()
        self.forwarded: Counter[str] = Counter()

    async def forward(
        self, request: web.Request, served: EndpointHandler, who: Principal
    ) -> web.StreamResponse | None:
        """Return another cell's response, or None if this cell has to answer."""
        state, endpoint = self._services.raft.state, served.endpoint
        own, hops = tables.own_cell(state), request.headers.getall(ROUTED_TO, [])
        if who.is_pinned and who.cell != own and tables.cells(state).find(who.cell) is None:
            raise ProblemError(
                "unknown_cell", f"No cell is called {who.cell:.40}. See `quorate cells list`."
            )
        cells = await targets_of(state, request, served, who)
        if endpoint.method == "DELETE" and endpoint.path == TENANT:
            cells = cells if hops[-1:] == cells else [HOME]  # `home` leads a tenant's deletion.
        if hops and hops[-1] in cells:
            cells = hops[-1:]
        if cells == [own]:
            return None
        if len(hops) >= HOPS_MAX:
            raise ProblemError(
                "not_ready",
                "The cells do not agree yet on where this request belongs. Nothing was applied. "
                "Try again.",
            )
        if endpoint.upgrade:
            return await self._relay(request, cells[0], who)
        served.require_fit(request.content_length or 0)
        if len(cells) > 1:
            return await self._search(request, endpoint, cells)
        answer = await self._send(request, endpoint, cells[0])
        if answer.status == 401 and own == HOME and who.id and not endpoint.need.is_open:
            # `home` knows the key, and a 401 would make a worker give up.
            raise ProblemError(
                "not_ready",
                f"The cell {cells[0]} has not copied this API key from the home cell yet. Nothing "
                "was applied. Try again.",
            )
        if cells[0] == who.cell and not answer.prepared:
            answer.headers[CELL_HEADER] = who.cell
        return answer

    async def _search(
        self, request: web.Request, endpoint: Endpoint, cells: list[str]
    ) -> web.StreamResponse:
        """Ask the cells in turn until one knows the resource. A 404 counts only if every cell has
        answered with it."""
        await request.read()  # A streamed body could be sent only once.
        failure: ProblemError | None = None
        for cell in cells:
            try:
                answer = await self._send(request, endpoint, cell)
            except ProblemError as problem:
                if problem.code == "outcome_unknown":
                    raise
                failure = problem
                continue
            if answer.status != 404 or answer.prepared:
                return answer
        if failure is not None:
            raise failure
        return answer

    async def _send(
        self, request: web.Request, endpoint: Endpoint, cell: str
    ) -> web.StreamResponse:
        """Send the request to a node of `cell`. A write that a node may have received is not sent
        to a second one."""
        if self._open[cell] >= FORWARDED_MAX:
            raise ProblemError(
                "overloaded", f"Too many requests wait for the cell {cell}. Try again later."
            )
        is_repeatable = request.method in SAFE_METHODS
        if is_repeatable and request.body_exists:
            await request.read()
        headers, reason = _headers(request, cell), "the cell has been removed"
        self._open[cell] += 1
        self.forwarded[cell] += 1
        try:
            for url in self._urls(cell):
                self._peers.asking(url)
                try:
                    answer = await send_on(request, endpoint, url, headers, {})
                except ClientLeftError:
                    raise
                except (aiohttp.ClientError, TimeoutError, OSError, HandedOverError) as error:
                    self._peers.failed(url)
                    if not (is_repeatable or isinstance(error, (*NEVER_SENT, HandedOverError))):
                        raise outcome_unknown() from None
                    reason = "no node of that cell accepts the request"
                else:
                    self._peers.answered(cell, url, answer.status, answer.headers)
                    return answer
        finally:
            self._open[cell] -= 1
        raise unreachable(cell, reason)

    async def _relay(self, request: web.Request, cell: str, who: Principal) -> web.StreamResponse:
        """Handle a worker that has connected to the wrong cell. `/v1/cluster` shows most workers
        their own cell's leader, so they only have to ask again."""
        if ASKED not in request.headers and (who.tenant or who.is_pinned or who.role == "worker"):
            # A signed response would name this cell's leader, and the worker would return to it.
            signed = {INDEX_HEADER: str(self._services.raft.applied_index)}
            text = f"This worker must connect to the cell {cell}."
            raise ProblemError("not_leader", text, leader=None, headers=signed)
        headers = _headers(request, cell)
        headers[ASKED] = "1"
        for url in self._urls(cell):
            try:
                return await relay(request, request.app[SESSION], url, headers)
            except ProblemError as problem:
                if problem.code != "not_leader":
                    raise
                self._peers.failed(url)
        raise unreachable(cell, "no node of that cell accepts the worker's connection")

    def _urls(self, cell: str) -> list[str]:
        raft = self._services.raft
        if cell == tables.own_cell(raft.state):
            return [raft.own_url]
        row = tables.cells(raft.state).find(cell)
        return self._peers.in_turn(cell, () if row is None else row.urls)


def _headers(request: web.Request, cell: str) -> CIMultiDict[str]:
    headers = end_to_end(request.headers)
    headers.popall(FORWARDED_BY, None)  # Each cell counts the hops to its leader by itself.
    headers.add(ROUTED_TO, cell)
    return headers
