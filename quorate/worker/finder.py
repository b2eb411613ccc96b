"""Who leads, as the nodes tell it."""

from __future__ import annotations

import random
import time
from typing import Any, NamedTuple

import aiohttp
import msgspec

from ..clients.connection.addresses import Addresses
from ..clients.connection.credentials import is_refused
from ..clients.connection.member_discovery import read_view
from .link import KeyRefused, LinkLost

CONNECT_SECONDS = 3.0
SECOND_OPINION_SECONDS = 1.0
OUT_OF_REACH_SECONDS = 30.0


class Way(NamedTuple):
    """Where to connect. `leader` is out of reach from here if it is another address: then the node
    there passes everything on."""

    url: str
    leader: str

    @property
    def is_relayed(self) -> bool:
        return self.url != self.leader


class LeaderFinder:
    """Asks the nodes, unless one has said where to go: that is the `hint`, and good for once.

    Knows the nodes of the configuration and the members that the cluster named last."""

    def __init__(self, nodes: list[str]) -> None:
        self.addresses = Addresses(nodes)
        self.hint: str | None = None
        self.session: aiohttp.ClientSession | None = None
        self._out_of_reach: dict[str, float] = {}  # leaders, and until when nobody tries again

    async def leader(self) -> Way:
        """LinkLost when no node answers."""
        hint, self.hint = self.hint, None
        if hint is not None and not self._is_out_of_reach(hint):
            return Way(hint, hint)
        reachable: str | None = None
        asked = self._in_turn()
        for node in asked:
            try:
                leader = await self._ask(node, CONNECT_SECONDS)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError):
                continue
            if leader is not None:
                is_relayed = leader != node.rstrip("/") and self._is_out_of_reach(leader)
                return Way(node.rstrip("/") if is_relayed else leader, leader)
            reachable = node
        if reachable is None:
            raise LinkLost(f"none of {', '.join(sorted(asked))} answers")
        # It does not know a leader, but may be one by the time we are there.
        return Way(reachable, reachable)

    def missed(self, leader: str) -> None:
        """Nothing answers at the address that the nodes have for it."""
        self._out_of_reach[leader] = time.monotonic() + OUT_OF_REACH_SECONDS

    def _is_out_of_reach(self, leader: str) -> bool:
        return time.monotonic() < self._out_of_reach.get(leader, 0.0)

    async def is_within_reach(self, leader: str) -> bool:
        """Whether it answers by now; asked again when the time has come."""
        if self._is_out_of_reach(leader):
            return False
        try:
            await self._view(leader, SECOND_OPINION_SECONDS)
        except (KeyRefused, aiohttp.ClientError, TimeoutError, OSError, ValueError):
            self.missed(leader)
            return False
        return True

    async def another_leads(self, url: str) -> bool:
        """Whether another node than this, asked at random, follows yet another or leads itself;
        that one is the hint then."""
        others = [node for node in self._in_turn() if node.rstrip("/") != url]
        if not others:
            return False
        try:
            leader = await self._ask(others[0], SECOND_OPINION_SECONDS)
        except (KeyRefused, aiohttp.ClientError, TimeoutError, OSError, ValueError):
            return False
        if leader is None or leader == url:
            return False
        self.hint = leader
        return True

    def _in_turn(self) -> list[str]:
        """All known nodes, those that are likely to answer first."""
        now = time.monotonic()
        named = [url for _, url in self.addresses.unproven(now)]
        nodes = [*self.addresses.nodes, *named]
        random.shuffle(nodes)
        return self.addresses.in_turn(now, nodes)

    async def _ask(self, node: str, seconds: float) -> str | None:
        try:
            view = await self._view(node, seconds)
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError):
            self.addresses.left(node, time.monotonic(), is_silent=True)
            raise
        self.addresses.answered(node)
        leader = view.get("leader")
        if isinstance(leader, dict):
            leader = leader.get("http")
        if not isinstance(leader, str) or not leader:
            return None
        self._learn(view, node)
        return (leader if "://" in leader else f"http://{leader}").rstrip("/")

    async def _view(self, node: str, seconds: float) -> dict[str, Any]:
        assert self.session is not None
        timeout = aiohttp.ClientTimeout(total=seconds)
        async with self.session.get(f"{node}/v1/cluster", timeout=timeout) as answer:
            if is_refused(answer.status, answer.headers):
                raise KeyRefused(node)
            view = msgspec.json.decode(await read_view(answer))
        if not isinstance(view, dict):
            raise ValueError(f"{node} is no node of a cluster")
        return view

    def _learn(self, view: dict[str, Any], node: str) -> None:
        """A node that knows a leader knows who belongs to the cluster."""
        members = view.get("members")
        rows = (
            [row for row in members if isinstance(row, dict)] if isinstance(members, list) else []
        )
        told = [(str(row.get("id")), row.get("http")) for row in rows]
        self.addresses.learn(
            [(member_id, url if isinstance(url, str) else None) for member_id, url in told], node
        )
