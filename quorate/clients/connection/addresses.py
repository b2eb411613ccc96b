"""The node addresses that a client knows: configured ones and discovered members.

Machines are replaced while clients and workers run. Configured addresses always remain as a
fallback. A discovered address is used once it has responded, and is forgotten when its member
leaves. This module does no I/O, and callers pass in the time.

An address may come to lead to another cluster. If the known cluster is gone, as after a restore or
when a developer empties a node, the new one is adopted. Two clusters are never used side by side.
"""

import ipaddress
import logging
import random
import re
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Concatenate, NamedTuple
from urllib.parse import urlsplit

from ...system.fork_safety import ProcessLock
from ...wire.cluster_identity import ClusterIdentity
from ..texts.secret_masking import mask_urls

logger = logging.getLogger("quorate.discovery")

# A node that did not respond is avoided for this long. The time doubles with each failure.
AVOID_SECONDS = 10.0
AVOID_MAX_SECONDS = 600.0
TROUBLE_SECONDS = 30.0  # Nodes that failed within this time are retried round-robin.
MEMBERS_MAX = 64  # as many as a cluster can have
# If no node of the newest generation is found for this long, any generation is accepted again. A
# cluster that is restored from a backup starts at generation 0.
GENERATION_SECONDS = 300.0
FOREIGN_SECONDS = 90.0  # The same for a rival cluster. This exceeds the time between two polls.


_INVALID_URL_PART = re.compile(
    r"[\s;,\"'<>?#]|(?<!:)//"
)  # Signs of a list or of prose instead of one URL.


def is_url(text: str) -> bool:
    """Returns whether `text` is a usable node URL. An unusable one would be retried in vain."""
    try:
        parts = urlsplit(text)
        has_host = parts.hostname and parts.port != 0
    except ValueError:  # The port is invalid.
        return False
    is_known_scheme = parts.scheme in (
        "http",
        "https",
        "ws",
        "wss",
        "tcp",
    )  # all are asked over HTTP
    return bool(has_host and is_known_scheme and not _INVALID_URL_PART.search(text))


class NodeReport(NamedTuple):
    """What the node at `url`, which knows a leader, says about its cluster."""

    url: str
    identity: ClusterIdentity
    generation: int
    members: list[tuple[str, str | None]]


class TwoClustersError(Exception):
    """The addresses lead to unrelated clusters, and nothing shows which of them is meant."""


def _are_rivals(one: ClusterIdentity, other: ClusterIdentity) -> bool:
    are_two_cells = one.cell and other.cell and one.cell != other.cell
    return one.id != other.id and not are_two_cells


def _synchronized[**P, R](
    method: Callable[Concatenate[NodeAddresses, P], R],
) -> Callable[Concatenate[NodeAddresses, P], R]:
    """Decorates a method to hold the lock, because threads may share a client."""

    @wraps(method)
    def locked(self: NodeAddresses, /, *args: P.args, **kwargs: P.kwargs) -> R:
        with self._lock():
            return method(self, *args, **kwargs)

    return locked


class NodeAddresses:
    """The base URLs that one client or worker knows. This class is thread-safe."""

    def __init__(self, configured: Sequence[str]) -> None:
        self._lock = ProcessLock()
        self.nodes = list(configured)  # The usable URLs. Other code may append to this list.
        self._configured = frozenset(configured)
        self._member_urls: dict[str, str] = {}  # Member id -> base URL, as last reported.
        self.avoided: dict[str, tuple[float, float]] = {}  # URL -> (end, length) of its backoff.
        self._failed_at: dict[str, float] = {}
        self.prefers_members = False  # Set when a configured address led to another cell.
        self._generation = 0  # The highest that a node has reported. Each failover raises it.
        self._generation_missing_since: float | None = (
            None  # Since when that generation has not been found.
        )
        # The nodes of earlier generations and of other clusters.
        self.superseded: frozenset[str] = frozenset()
        self.identity: ClusterIdentity | None = None  # The cluster in use.
        self.last_used = ""  # The node that answered a request last.
        self._foreign: frozenset[str] = frozenset()  # The nodes of other clusters.
        self._missing_since: float | None = None  # Since when the cluster in use is not found.

    # -- which cluster is meant ------------------------------------------------------------------

    @_synchronized
    def to_compare(self, report: NodeReport, *, is_news: bool = True) -> list[str]:
        """Returns the other nodes whose reports `choose_cluster` needs. Normally there are none."""
        if self._foreign or (self.identity is not None and self.identity.id != report.identity.id):
            return sorted({*self.nodes, *self._foreign} - {report.url})
        outsiders = self._configured - {url for _, url in report.members} - {report.url}
        return sorted(outsiders) if is_news else []

    @_synchronized
    def choose_cluster(self, reports: Sequence[NodeReport]) -> NodeReport:
        """Returns a report of the cluster to use, and stops using the nodes of its rivals. Raises
        TwoClustersError."""
        known, first = self.identity, reports[0]
        candidates = [
            each
            for each in reports
            if each.identity.id == first.identity.id or _are_rivals(each.identity, first.identity)
        ]

        def rank(report: NodeReport) -> tuple[int, bool, bool]:
            is_known = known is not None and report.identity.id == known.id
            urls = {report.url, *(url for _, url in report.members)}
            return report.generation, is_known, self.last_used in urls

        best = max(candidates, key=rank)
        rivals = [each for each in reports if _are_rivals(each.identity, best.identity)]
        if tied := [each for each in rivals if rank(each) == rank(best)]:
            raise TwoClustersError(_two_clusters_text(best.url, tied[0].url))
        if known is not None and known.id != best.identity.id:
            if _are_rivals(known, best.identity):
                if best.generation < self._generation:
                    return best  # `learn_of_generation` refuses it.
                text = "%s now belongs to a restored or new cluster, which is used from now on"
                logger.warning(text, mask_urls(best.url))
            self._generation = 0
        foreign = frozenset(each.url for each in rivals)
        for url in sorted(foreign - self._foreign):
            logger.warning("%s. Only the first is used", _two_clusters_text(best.url, url))
        former, self._foreign = self._foreign, foreign
        self._readmit(former)
        self._supersede({*foreign})
        self.identity, self._missing_since = best.identity, None
        return best

    # -- what the cluster tells ------------------------------------------------------------------

    @_synchronized
    def learn_of_generation(
        self, generation: int, members: Sequence[tuple[str, str | None]], teller: str, now: float
    ) -> bool:
        """Records a member list like `learn`, together with its generation (number of failovers).
        Returns False and ignores the list if a later generation is known. Members that a failover
        has replaced are no longer used, even if they were configured."""
        self._expire_generation(now)
        previous_urls = {*self._member_urls.values()}
        if generation < self._generation:
            self._supersede({url for _, url in members if url} - previous_urls)
            return False
        self.learn(members, teller)
        current_urls = {*self._member_urls.values()}
        self._readmit(current_urls)
        if generation > self._generation:
            self._supersede(previous_urls - current_urls - {teller})
        self._generation, self._generation_missing_since = generation, None
        return True

    def _supersede(self, urls: set[str]) -> None:
        if remaining := [node for node in self.nodes if node not in urls]:
            self.nodes[:] = remaining
            self.superseded |= urls

    def _readmit(self, urls: Iterable[str]) -> None:
        readmitted = self.superseded.intersection(urls) - self._foreign
        self.superseded -= readmitted
        self.nodes += sorted((readmitted & self._configured) - {*self.nodes})

    def _expire_foreign(self, now: float) -> None:
        """Tries the other cluster's nodes again if the cluster in use stays away."""
        if self._missing_since is None:
            self._missing_since = now
        elif now - self._missing_since > FOREIGN_SECONDS:
            former, self._foreign = self._foreign, frozenset()
            self._readmit(former)

    def _expire_generation(self, now: float) -> None:
        if self._generation_missing_since is None:
            self._generation_missing_since = now
        elif now - self._generation_missing_since > GENERATION_SECONDS:
            self._generation = 0
            self._readmit(self.superseded)

    @_synchronized
    def learn(self, members: Iterable[tuple[str, str | None]], teller: str) -> None:
        """Records the member list that the node at `teller` reported. A member without a URL keeps
        its previous one. An empty list is ignored."""
        member_urls = {}
        for member_id, url in list(members)[:MEMBERS_MAX]:
            member_url = _usable_url(url, teller) if url else self._member_urls.get(member_id)
            if member_url is not None:
                member_urls[member_id] = member_url
        if not member_urls:
            return
        removed_urls = {*self._member_urls.values()} - {*member_urls.values()} - self._configured
        self._member_urls = member_urls
        self.nodes[:] = [node for node in self.nodes if node not in removed_urls]
        known_urls = {*self.nodes, *member_urls.values()}
        self.avoided = {url: backoff for url, backoff in self.avoided.items() if url in known_urls}
        self._failed_at = {url: at for url, at in self._failed_at.items() if url in known_urls}

    @_synchronized
    def unproven(self, now: float, *, is_news: bool = True) -> list[tuple[str, str]]:
        """Returns (id, URL) of the members that have not responded to this client yet. Unless
        `is_news` is set, members that failed recently are left out."""
        return [
            (member_id, url)
            for member_id, url in self._member_urls.items()
            if url not in self.nodes and (is_news or not self._is_avoided(url, now))
        ]

    @_synchronized
    def prove(self, member_id: str, url: str) -> None:
        """Makes `url` usable, after the node there has identified itself as this member."""
        if self._member_urls.get(member_id) == url and url not in (*self.nodes, *self._foreign):
            self.nodes.append(url)

    # -- whom to ask -----------------------------------------------------------------------------

    def is_preferred(self, node: str) -> bool:
        """Returns whether to prefer `node` over other nodes that also respond.

        If several members were configured, the current members are preferred. If a single node, a
        proxy or a load balancer was configured, that address is preferred while it works,
        unless it only forwards to another cell.
        """
        members = self._member_urls.values()
        if self.prefers_members and node in members:
            return True
        if len(self._configured) == 1 or self._configured.isdisjoint(members):
            return node in self._configured
        return node in members

    @_synchronized
    def may_follow(self, leader: str, now: float) -> bool:
        """Returns whether requests may go directly to the leader's advertised URL."""
        is_known = leader in self.nodes and self.is_preferred(leader)
        return is_known and not self._is_avoided(leader, now)

    def answered(self, node: str) -> None:
        if node in self.avoided:
            with self._lock():
                self.avoided.pop(node, None)

    @_synchronized
    def record_failure(self, node: str, now: float, *, is_silent: bool) -> None:
        """Records that `node` refused a request or, if `is_silent`, did not respond."""
        self._failed_at[node] = now
        self._expire_foreign(now)
        self._expire_generation(now)
        until, previous_backoff = self.avoided.get(node, (0.0, AVOID_SECONDS / 2))
        if is_silent and now >= until:  # many requests may have failed together
            backoff_seconds = min(2 * previous_backoff, AVOID_MAX_SECONDS)
            self.avoided[node] = (now + backoff_seconds, backoff_seconds)

    @_synchronized
    def in_turn(self, now: float, nodes: Iterable[str] = ()) -> list[str]:
        """Returns `nodes` (default: all usable ones), best first. Nodes that failed recently are
        ordered round-robin, so that every node gets tried during an outage."""

        def order(node: str) -> tuple[bool, float, bool]:
            failed_at = self._failed_at.get(node, -TROUBLE_SECONDS)
            recent_failure_at = failed_at if now - failed_at < TROUBLE_SECONDS else -TROUBLE_SECONDS
            return self._is_avoided(node, now), recent_failure_at, not self.is_preferred(node)

        return sorted(nodes or self.nodes, key=order)

    @_synchronized
    def any(self, now: float) -> str:
        """Returns a random healthy node, for requests that any node can serve."""
        healthy = [n for n in self.nodes if self.is_preferred(n) and not self._is_avoided(n, now)]
        return random.choice(healthy) if healthy else self.in_turn(now)[0]

    def _is_avoided(self, node: str, now: float) -> bool:
        until, _ = self.avoided.get(node, (0.0, 0.0))
        return now < until


def _two_clusters_text(one: str, other: str) -> str:
    return mask_urls(
        f"{one} and {other} belong to two different clusters. List the nodes of only one cluster, "
        "or stop the node that was started with an empty data folder"
    )


def _usable_url(url: str, reporter_url: str) -> str | None:
    """Returns a member's normalised URL, or None if this client must not use it.

    Nodes advertise the same URL to everybody. A loopback URL from a remote node is useless, and a
    client that uses TLS through a proxy must not switch to plain HTTP.
    """
    try:
        advertised, reporter = urlsplit(url), urlsplit(reporter_url)
        host, port = advertised.hostname, advertised.port
    except ValueError:
        return None
    is_base_url = not (
        advertised.username or advertised.path.strip("/") or advertised.query or advertised.fragment
    )
    if advertised.scheme != reporter.scheme or not host or not port or not is_base_url:
        return None
    if _is_machine_relative(host) and not _is_machine_relative(reporter.hostname or ""):
        return None
    return f"{advertised.scheme}://{advertised.netloc}"


def _is_machine_relative(host: str) -> bool:
    """Returns whether `host` is machine-relative, such as a loopback or link-local address."""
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
