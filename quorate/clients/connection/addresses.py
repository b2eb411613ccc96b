"""Where the nodes are: those of the configuration, and the members that the cluster names.

Machines are replaced while clients and workers run. What was configured stays a fallback for ever;
what the cluster names is used once it has answered from here, and forgotten with its member. Does
no input or output, and takes the time from whoever calls.
"""

from __future__ import annotations

import ipaddress
import random
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Concatenate, ParamSpec, TypeVar
from urllib.parse import urlsplit

# A node that gave no answer is gone back to later, each time after twice as long.
AVOID_SECONDS = 10.0
AVOID_MAX_SECONDS = 600.0
TROUBLE_SECONDS = 30.0  # nodes left within this time are tried again in turns
MEMBERS_MAX = 64  # as many as a cluster can have


_STRAY = re.compile(r"[\s;,\"'<>?#]|(?<!:)//")  # in an address that is several, or half a sentence


def is_url(text: str) -> bool:
    """Whether a node can be asked there. What cannot be would be tried again and again."""
    try:
        parts = urlsplit(text)
        has_place = parts.hostname and parts.port != 0
    except ValueError:  # a port that is none
        return False
    is_known = parts.scheme in ("http", "https", "ws", "wss", "tcp")  # all are asked over HTTP
    return bool(has_place and is_known and not _STRAY.search(text))


P = ParamSpec("P")
R = TypeVar("R")


def _alone(
    method: Callable[Concatenate[Addresses, P], R],
) -> Callable[Concatenate[Addresses, P], R]:
    """One thread at a time: the threads of a program may share a client."""

    @wraps(method)
    def locked(self: Addresses, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._lock:
            return method(self, *args, **kwargs)

    return locked


class Addresses:
    """The base URLs that one client or worker knows. For any thread."""

    def __init__(self, configured: Sequence[str]) -> None:
        self._lock = threading.RLock()
        self.nodes = list(configured)  # what requests may go to; others may add to it
        self._configured = frozenset(configured)
        self._named: dict[str, str] = {}  # member id -> base URL, as the cluster told last
        self._avoided: dict[str, tuple[float, float]] = {}  # until when, for how long
        self._left_at: dict[str, float] = {}

    # -- what the cluster tells ------------------------------------------------------------------

    @_alone
    def learn(self, members: Iterable[tuple[str, str | None]], teller: str) -> None:
        """These are the members now, as the node at `teller` says. One whose address it does not
        know keeps the one it had; an answer that names nobody changes nothing."""
        named = {}
        for member_id, url in list(members)[:MEMBERS_MAX]:
            known = _reachable(url, teller) if url else self._named.get(member_id)
            if known is not None:
                named[member_id] = known
        if not named:
            return
        gone = {*self._named.values()} - {*named.values()} - self._configured
        self._named = named
        self.nodes[:] = [node for node in self.nodes if node not in gone]
        known_urls = {*self.nodes, *named.values()}
        self._avoided = {url: why for url, why in self._avoided.items() if url in known_urls}
        self._left_at = {url: at for url, at in self._left_at.items() if url in known_urls}

    @_alone
    def unproven(self, now: float, *, is_news: bool = True) -> list[tuple[str, str]]:
        """Members by id and URL that have not answered from here yet; without news only those that
        have not just failed to."""
        return [
            (member_id, url)
            for member_id, url in self._named.items()
            if url not in self.nodes and (is_news or not self._is_avoided(url, now))
        ]

    @_alone
    def prove(self, member_id: str, url: str) -> None:
        """The node at `url` has answered, and is that member."""
        if self._named.get(member_id) == url and url not in self.nodes:
            self.nodes.append(url)

    # -- whom to ask -----------------------------------------------------------------------------

    def is_preferred(self, node: str) -> bool:
        """Whether requests go to `node` while others would answer, too.

        Who configured several members deals with members, and those of today are best. Who
        configured one node, a proxy or a load balancer wants that used as long as it works."""
        members = self._named.values()
        if len(self._configured) == 1 or self._configured.isdisjoint(members):
            return node in self._configured
        return node in members

    @_alone
    def may_follow(self, leader: str, now: float) -> bool:
        """Whether a request may go to the leader under the address that the cluster gives it."""
        is_known = leader in self.nodes and self.is_preferred(leader)
        return is_known and not self._is_avoided(leader, now)

    def answered(self, node: str) -> None:
        if node in self._avoided:
            with self._lock:
                self._avoided.pop(node, None)

    @_alone
    def left(self, node: str, now: float, *, is_silent: bool) -> None:
        """It refused, or gave no answer at all."""
        self._left_at[node] = now
        until, before_seconds = self._avoided.get(node, (0.0, AVOID_SECONDS / 2))
        if is_silent and now >= until:  # many requests may have failed together
            pause_seconds = min(2 * before_seconds, AVOID_MAX_SECONDS)
            self._avoided[node] = (now + pause_seconds, pause_seconds)

    @_alone
    def in_turn(self, now: float, nodes: Iterable[str] = ()) -> list[str]:
        """`nodes` (default: all that may be used), the best one first.

        In trouble each is tried in turn, so that no kind of node is waited for in vain."""

        def order(node: str) -> tuple[bool, float, bool]:
            left_at = self._left_at.get(node, -TROUBLE_SECONDS)
            recently = left_at if now - left_at < TROUBLE_SECONDS else -TROUBLE_SECONDS
            return self._is_avoided(node, now), recently, not self.is_preferred(node)

        return sorted(nodes or self.nodes, key=order)

    @_alone
    def any(self, now: float) -> str:
        """One of the good ones by chance, for what any node can answer."""
        good = [n for n in self.nodes if self.is_preferred(n) and not self._is_avoided(n, now)]
        return random.choice(good) if good else self.in_turn(now)[0]

    def _is_avoided(self, node: str, now: float) -> bool:
        until, _ = self._avoided.get(node, (0.0, 0.0))
        return now < until


def _reachable(url: str, teller: str) -> str | None:
    """The address as this package writes it; None if it cannot be that of a node for us.

    Nodes do not know who asks: a loopback address means another machine here than there, and one
    without TLS is not for a client that speaks TLS with a proxy in front of them."""
    try:
        told, asked = urlsplit(url), urlsplit(teller)
        host, port = told.hostname, told.port
    except ValueError:
        return None
    is_plain = not (told.username or told.path.strip("/") or told.query or told.fragment)
    if told.scheme != asked.scheme or not host or not port or not is_plain:
        return None
    if _is_special(host) and not _is_special(asked.hostname or ""):
        return None
    return f"{told.scheme}://{told.netloc}"


def _is_special(host: str) -> bool:
    """Whether it means something else on every machine."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    return (
        address.is_loopback
        or address.is_unspecified
        or address.is_link_local
        or address.is_multicast
    )
