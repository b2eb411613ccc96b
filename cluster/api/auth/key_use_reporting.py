"""Brings each node's sightings of API keys to the leader, which stores a key's use at most hourly.

The leader of a cell also reports its uses to `home`, which answers for the list of keys. A node
keeps a use until it is stored, and reports it again to a new leader.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Annotated

import aiohttp
import msgspec
from aiohttp import web

from cluster.actors.node_parts import NodeParts
from cluster.api.http.api_key_headers import KEY_HEADER
from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import NODE_PARTS, ApiRequest, Routes
from cluster.api.http.forwarding import SESSION
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.access.commands import KeyUse, StoreKeyUses
from cluster.machine.stored.cells import tables as cells_tables
from cluster.services.access.principals import PRINCIPAL, Keyring
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import NODE
from cluster.services.base.errors import ProblemError, no_leader
from cluster.services.base.parameters import Query

log = logging.getLogger("quorate.access")
routes = Routes("cluster", cells=Cells.NODE)

PATH = "/v1/cluster/key-uses"
REPORT_INTERVAL_S = 5.0
RETRY_S = 60.0
ANSWER_S = 5.0
USES_PER_PART = 1_000

Uses = Annotated[list[KeyUse], msgspec.Meta(max_length=USES_PER_PART)]


class KeyUseReport(msgspec.Struct, forbid_unknown_fields=True):
    """The latest requests with valid keys, and with revoked or expired keys."""

    uses: Uses = []
    refusals: Uses = []


@routes.add("POST", PATH, "Report the uses of API keys (used between nodes)", need=NODE, local=True)
async def report_key_uses(call: ApiRequest[KeyUseReport, Query]) -> None:
    # An admin also has the right NODE, but must not be able to cover up a use.
    if PRINCIPAL.get().rights != {"node"}:
        raise ProblemError("forbidden", "only the cluster's nodes may report the uses of API keys")
    call.node.key_sightings.merge(call.body.uses, call.body.refusals)


async def reporting_context(app: web.Application) -> AsyncIterator[None]:
    """Runs the reporter for as long as the application runs."""
    task = asyncio.create_task(KeyUseReporter(app[NODE_PARTS], app[SESSION]).run())
    yield
    task.cancel()
    await asyncio.wait([task])


async def _wait(event: asyncio.Event, seconds_max: float | None) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds_max):
            await event.wait()


def _parts(uses: list[KeyUse]) -> Iterator[list[KeyUse]]:
    for start in range(0, len(uses), USES_PER_PART):
        yield uses[start : start + USES_PER_PART]


def _unsent(latest: Mapping[str, KeyUse], sent: Mapping[str, KeyUse]) -> list[KeyUse]:
    return [use for key_id, use in latest.items() if sent.get(key_id) != use]


class KeyUseReporter:
    """It sleeps while no key is in use."""

    def __init__(self, node: NodeParts, session: aiohttp.ClientSession) -> None:
        self._node = node
        self._session = session
        self._sightings = node.key_sightings
        self._sent_uses: dict[str, KeyUse] = {}
        self._sent_refusals: dict[str, KeyUse] = {}
        self._for_home: dict[str, KeyUse] = {}
        self._has_new_leader = asyncio.Event()
        node.raft.on_leader(self._on_leader)

    def _on_leader(self, leader: str | None) -> None:
        if self._sightings.uses or self._sightings.refusals:
            self._has_new_leader.set()
            self._sightings.has_news.set()

    async def run(self) -> None:
        sleep_s: float | None = None
        while True:
            await _wait(self._sightings.has_news, sleep_s)
            await _wait(self._has_new_leader, REPORT_INTERVAL_S)
            self._sightings.has_news.clear()
            self._sightings.recent.clear()
            try:
                sleep_s = await self._report()
            except Exception as error:  # Such as a missing leader. The uses stay in memory.
                log.debug("the uses of API keys were not reported: %r", error)
                sleep_s = RETRY_S

    async def _report(self) -> float | None:
        """Returns the seconds until there is work without any news, or None if there is none."""
        raft, sightings = self._node.raft, self._sightings
        if self._has_new_leader.is_set():
            self._has_new_leader.clear()
            self._sent_uses.clear()
            self._sent_refusals.clear()
        sightings.drop_settled()
        if not raft.is_leader:
            await self._send_to_leader()
            return None
        uses = dict(sightings.uses)
        await self._store(uses)
        await self._send_to_home(uses)
        due_ms = [sightings.storable_ms(key_id) for key_id in sightings.uses]
        if not due_ms:
            return None
        return max(min(due_ms) - self._node.clock.now_ms(), 0) / 1000

    async def _store(self, uses: Mapping[str, KeyUse]) -> None:
        now_ms = self._node.clock.now_ms()
        due = [use for use in uses.values() if self._sightings.storable_ms(use.id) <= now_ms]
        for part in _parts(due):
            await propose(self._node, StoreKeyUses(tuple(part)))
        self._sightings.drop_settled()

    async def _send_to_leader(self) -> None:
        leader = self._node.raft.leader_http
        if leader is None:
            raise no_leader()
        uses = dict(self._sightings.uses)
        refusals = dict(self._sightings.refusals)
        for part in _parts(_unsent(uses, self._sent_uses)):
            await self._post([leader], KeyUseReport(uses=part))
        for part in _parts(_unsent(refusals, self._sent_refusals)):
            await self._post([leader], KeyUseReport(refusals=part))
        self._sent_uses = uses
        self._sent_refusals = refusals

    async def _send_to_home(self, uses: dict[str, KeyUse]) -> None:
        state = self._node.raft.state
        home = directory.cells(state).find(cells_tables.HOME)
        if home is None or directory.own_cell(state) == cells_tables.HOME:
            return
        # A stored use has left the sightings, so it waits here while `home` is unreachable.
        self._for_home.update({use.id: use for use in _unsent(uses, self._sent_uses)})
        self._sent_uses = uses
        for key_id in [each for each in self._for_home if state.tables.keys.find(each) is None]:
            del self._for_home[key_id]
        for part in _parts([*self._for_home.values()]):
            await self._post(home.urls, KeyUseReport(uses=part))
        self._for_home.clear()

    async def _post(self, urls: Iterable[str], report: KeyUseReport) -> None:
        """Sends the report to the first of these nodes that accepts it. Raises ProblemError."""
        body = msgspec.to_builtins(report)
        headers = {KEY_HEADER: Keyring.of(self._node).node_token() or ""}
        for url in urls:
            request = self._session.post(
                url + PATH, json=body, headers=headers, allow_redirects=False
            )
            with suppress(aiohttp.ClientError, OSError):
                async with asyncio.timeout(ANSWER_S), request as response:
                    if response.ok:
                        return
        raise no_leader()
