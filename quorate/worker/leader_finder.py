"""Finds the cluster's leader by asking the nodes."""

from __future__ import annotations

import random
import time
from typing import Any, NamedTuple

import aiohttp
import msgspec

from ..clients.connection.addresses import Addresses
from ..clients.connection.credentials import is_refused
from ..clients.connection.member_discovery import read_view
from .link_interface import KeyRefused, LinkLost

CONNECT_SECONDS = 3.0
SECOND_OPINION_SECONDS = 1.0
OUT_OF_REACH_SECONDS = 30.0


class Route(NamedTuple):
    """A route to the leader. If `url` differs from `leader`, the leader is unreachable from here,
    and the node at `url` relays the stream."""

    url: str
    leader: str

    @property
    def is_relayed(self) -> bool:
        return self.url != self.leader


class LeaderFinder:
    """Finds the leader among the configured nodes and the members that the cluster named last.

    If a node has redirected the worker, that `hint` is used once instead of asking.
    """

    def __init__(self, nodes: list[str]) -> None:
        self.addresses = Addresses(nodes)
        self.hint: str | None = None
        self.session: aiohttp.ClientSession | None = None
        self._out_of_reach: dict[str, float] = {}  # unreachable leaders, and when to try each again

    async def leader(self) -> Route:
        """Returns a route to the leader. Raises LinkLost if no node answers."""
        hint, self.hint = self.hint, None
        if hint and not self._is_out_of_reach(hint) and hint not in self.addresses.superseded:
            return Route(hint, hint)
        reachable: str | None = None
        asked = self._in_turn()
        for node in asked:
            try:
                leader = await self._ask(node, CONNECT_SECONDS)
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError):
                continue
            if leader is not None:
                is_relayed = leader != node.rstrip("/") and self._is_out_of_reach(leader)
                return Route(node.rstrip("/") if is_relayed else leader, leader)
            reachable = node
        if reachable is None:
            raise LinkLost(
                f"the worker cannot reach the cluster: none of {', '.join(sorted(asked))} answers "
                "as a current Quorate node"
            )
        # This node knows no leader, but may have become the leader when the worker connects.
        return Route(reachable, reachable)

    def missed(self, leader: str) -> None:
        """Marks the leader's advertised address as unreachable for a while."""
        self._out_of_reach[leader] = time.monotonic() + OUT_OF_REACH_SECONDS

    def _is_out_of_reach(self, leader: str) -> bool:
        return time.monotonic() < self._out_of_reach.get(leader, 0.0)

    async def is_within_reach(self, leader: str) -> bool:
        """Returns whether the leader is reachable again. It is probed at most every
        OUT_OF_REACH_SECONDS."""
        if self._is_out_of_reach(leader):
            return False
        try:
            await self._view(leader, SECOND_OPINION_SECONDS)
        except (KeyRefused, aiohttp.ClientError, TimeoutError, OSError, ValueError):
            self.missed(leader)
            return False
        return True

    async def another_leads(self, url: str) -> bool:
        """Asks one other node whether a node other than `url` leads, and if so sets `hint`."""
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
        """Returns all known nodes, with those that are likely to answer first."""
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
        if not self._learn(view, node):
            raise ValueError(
                f"the worker does not connect through {node}, because that node belongs to a "
                "former primary region that a failover has replaced"
            )
        return (leader if "://" in leader else f"http://{leader}").rstrip("/")

    async def _view(self, node: str, seconds: float) -> dict[str, Any]:
        assert self.session is not None
        timeout = aiohttp.ClientTimeout(total=seconds)
        async with self.session.get(f"{node}/v1/cluster", timeout=timeout) as answer:
            if is_refused(answer.status, answer.headers):
                raise KeyRefused(node)
            view = msgspec.json.decode(await read_view(answer))
        if not isinstance(view, dict):
            raise ValueError(f"{node} is not a Quorate node")
        return view

    def _learn(self, view: dict[str, Any], node: str) -> bool:
        """Updates the member addresses from the view of a node that knows a leader. Returns False
        if the node's generation is outdated, and it is not a member of the current one."""
        members = view.get("members")
        rows = (
            [row for row in members if isinstance(row, dict)] if isinstance(members, list) else []
        )
        listed = [(str(row.get("id")), row.get("http")) for row in rows]
        urls = [(member_id, url if isinstance(url, str) else None) for member_id, url in listed]
        generation = view.get("generation")
        generation = generation if isinstance(generation, int) else 0
        is_current = self.addresses.learn_of_generation(generation, urls, node, time.monotonic())
        return is_current or node not in self.addresses.superseded
