"""Keeps a client's node addresses in sync with the cluster's membership.

A long poll returns when the membership changes, so an idle client stays current even if all
machines are replaced. The async client polls in a task. The blocking client polls in a daemon
thread, which no call ever waits for.
"""

import asyncio
import contextlib
import random
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context as Variables
from typing import Any

import msgspec

from ...errors import ClientClosed
from ...wire import decoders
from ...wire.cluster import MembersAnswer
from .addresses import NodeAddresses, NodeReport, TwoClustersError
from .blocking_sockets import SocketPool
from .credentials import Credentials
from .http1 import AnswerLostError, NotConnectedError, Response, Timeout, target_of

FIRST_SECONDS = 1.0  # The initial delay. Short scripts need no discovery.
HOLD_FIRST_SECONDS = 2.0  # The first long poll after a change is short.
HOLD_MAX_SECONDS = 50.0  # This is below the timeout of common proxies.
PAUSE_FIRST_SECONDS = 1.0
PAUSE_MAX_SECONDS = 60.0
TROUBLE_SECONDS = 30.0  # For this long after the last success, failures cause no backoff.
CONNECT_SECONDS = 3.0
VIEW_BYTES_MAX = 1 << 20
LEADER_HEADER = "X-Quorate-Leader"

Get = Callable[[str, str, Timeout], Awaitable[Response]]  # Takes a node, and a path with its query.
_FAILURES = (
    NotConnectedError,
    AnswerLostError,
    TimeoutError,
    OSError,
    ValueError,
    TwoClustersError,
)
MEMBERS_PATH = "/v1/cluster/members"
COMPARE_TIMEOUT = Timeout(2.0, 1.0)


async def fetch_reports(get: Get, nodes: Sequence[str], *, in_parallel: bool) -> list[NodeReport]:
    """Asks nodes which cluster they belong to. Those that do not answer or know no leader are
    left out."""

    async def ask(node: str) -> NodeReport | None:
        with contextlib.suppress(*_FAILURES):
            response = await get(node, f"{MEMBERS_PATH}?consistency=stale", COMPARE_TIMEOUT)
            if response.status == 200 and LEADER_HEADER in response.headers:
                return _report_of(node, decoders.decode(response.body, type=MembersAnswer))
        return None

    if in_parallel:
        return [*filter(None, await asyncio.gather(*map(ask, nodes)))]
    return [report for node in nodes if (report := await ask(node))]


def _report_of(node: str, answer: MembersAnswer) -> NodeReport | None:
    members = [(member.id, member.http) for member in answer.members]
    if answer.identity is None:
        return None
    return NodeReport(node, answer.identity, answer.generation, members)


async def chosen_report(
    addresses: NodeAddresses,
    get: Get,
    report: NodeReport,
    *,
    in_parallel: bool,
    is_news: bool = True,
) -> NodeReport:
    """Compares a node's cluster with those at the other addresses, and returns a report of the
    cluster to use. Raises TwoClustersError."""
    others = addresses.to_compare(report, is_news=is_news)
    reports = await fetch_reports(get, others, in_parallel=in_parallel) if others else []
    return addresses.choose_cluster([report, *reports])


async def compare_clusters(
    addresses: NodeAddresses, get: Get, node: str, *, in_parallel: bool
) -> bool:
    """Chooses the cluster to use before a request goes to `node`. Returns False if that node cannot
    say which cluster it belongs to. Raises TwoClustersError."""
    reports = await fetch_reports(get, [node], in_parallel=False)
    if reports:
        best = await chosen_report(addresses, get, reports[0], in_parallel=in_parallel)
        addresses.learn_of_generation(best.generation, best.members, best.url, time.monotonic())
    return bool(reports)


def socket_get(sockets: SocketPool) -> Get:
    async def get(node: str, target: str, timeout: Timeout) -> Response:
        return sockets.ask("GET", node, target, None, {}, timeout)

    return get


class DiscoveryTask:
    """Runs member discovery in a task, until it is closed or its owner or loop goes away."""

    def __init__(self, owner: object, get: Get, addresses: NodeAddresses) -> None:
        loop = asyncio.get_running_loop()
        discovery = _DiscoveryLoop(addresses, get, asyncio.sleep, in_parallel=True)
        self._task = loop.create_task(discovery.run(), name="quorate-members", context=Variables())
        weak_task = weakref.ref(self._task)  # Its loop may refer to the owner.

        def end() -> None:
            if (task := weak_task()) is not None:
                with contextlib.suppress(RuntimeError):  # the loop has ended before
                    task.get_loop().call_soon_threadsafe(task.cancel)

        # Discovery must not keep an unclosed client from being garbage-collected.
        self.end = weakref.finalize(owner, end)
        self.end.atexit = False

    async def close(self) -> None:
        """Stops discovery. Call it on the original loop, or on any loop once that one is closed."""
        self.end.detach()
        if self._task.get_loop().is_closed():
            return
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class DiscoveryThread:
    """Runs member discovery in a thread, until `end` is called or the owner is collected."""

    def __init__(self, owner: object, credentials: Credentials, addresses: NodeAddresses) -> None:
        sockets = SocketPool(credentials, answer_bytes_max=VIEW_BYTES_MAX)
        stop_signal = threading.Lock()  # Unlike an Event, it is safe to signal from a finalizer.
        stop_signal.acquire()
        get = socket_get(sockets)

        async def sleep(seconds: float) -> None:
            if stop_signal.acquire(timeout=seconds):
                raise ClientClosed

        def discover() -> None:
            with contextlib.suppress(ClientClosed):
                _DiscoveryLoop(addresses, get, sleep, in_parallel=False).run().send(None)

        def end() -> None:
            stop_signal.release()
            sockets.close()

        self.end = weakref.finalize(owner, end)
        self.end.atexit = False
        with contextlib.suppress(RuntimeError):  # Calls work even where no thread can start.
            threading.Thread(target=discover, name="quorate-members", daemon=True).start()


class _DiscoveryLoop:
    """The discovery loop, which polls for the member list and survives all network errors."""

    def __init__(
        self,
        addresses: NodeAddresses,
        get: Get,
        sleep: Callable[[float], Awaitable[None]],
        *,
        in_parallel: bool,
    ) -> None:
        self._get = get
        self._sleep = sleep
        self._in_parallel = in_parallel
        self._addresses = addresses
        self._epoch: int | None = None  # The version of the known member list.
        self._long_poll_seconds = HOLD_FIRST_SECONDS
        self._failed_nodes: set[str] = set()  # The nodes that failed since the last success.

    async def run(self) -> None:
        """Polls for membership changes until it is cancelled."""
        await self._sleep(FIRST_SECONDS)
        pause_seconds, last_success_at = PAUSE_FIRST_SECONDS, time.monotonic()
        while True:
            started_at, has_changed, is_new_outage = time.monotonic(), False, False
            try:
                has_changed = await self._fetch_members()
                self._failed_nodes.clear()
                last_success_at = time.monotonic()
            except _FAILURES:
                self._epoch = None
                if self._next_node() is not None:
                    continue  # Try the next node at once, before it is replaced too.
                self._failed_nodes.clear()
                is_new_outage = time.monotonic() - last_success_at < TROUBLE_SECONDS
            await self._verify_new_members(has_changed)
            was_long_poll = time.monotonic() - started_at > HOLD_FIRST_SECONDS / 2
            # Back off while polls return at once without changes. Do not back off after a change or
            # early in an outage, such as an election: more changes may follow, and the client could
            # end up knowing only removed nodes.
            longer_seconds = min(2 * pause_seconds, PAUSE_MAX_SECONDS)
            resets_backoff = was_long_poll or has_changed or is_new_outage
            pause_seconds = PAUSE_FIRST_SECONDS if resets_backoff else longer_seconds
            await self._sleep(random.uniform(pause_seconds / 2, pause_seconds))

    def _next_node(self) -> str | None:
        """Returns a random healthy node or, after a failure, the best node that has not failed."""
        now = time.monotonic()
        if not self._failed_nodes:
            return self._addresses.any(now)
        return next((n for n in self._addresses.in_turn(now) if n not in self._failed_nodes), None)

    async def _fetch_members(self) -> bool:
        """Fetches the member list from one node, and returns whether it has changed."""
        addresses, node = self._addresses, self._next_node()
        assert node is not None
        self._failed_nodes.add(node)  # until it has answered
        params: dict[str, Any] = {"consistency": "stale"}
        if self._epoch is not None:
            params |= {"epoch": self._epoch, "wait": self._long_poll_seconds}
        timeout = Timeout(self._long_poll_seconds + 10.0, CONNECT_SECONDS)
        try:
            response = await self._get(node, target_of(MEMBERS_PATH, params), timeout)
        except NotConnectedError:
            addresses.record_failure(node, time.monotonic(), is_silent=True)
            raise
        if response.status >= 400:
            raise ValueError(
                f"the node {node} has answered the request for its members with status "
                f"{response.status}"
            )
        reported = decoders.decode(response.body, type=MembersAnswer)
        if LEADER_HEADER not in response.headers:
            raise ValueError(
                f"the node {node} knows no leader, so its member list may be out of date"
            )
        members = [(member.id, member.http) for member in reported.members]
        generation = reported.generation
        if (report := _report_of(node, reported)) is not None:
            node, _, generation, members = await chosen_report(
                addresses,
                self._get,
                report,
                in_parallel=self._in_parallel,
                is_news=reported.epoch != self._epoch,
            )
        if not addresses.learn_of_generation(generation, members, node, time.monotonic()):
            raise ValueError(
                f"the member list of the node {node} is ignored, because the node belongs to a "
                "former primary region that a failover has replaced"
            )
        has_changed, self._epoch = reported.epoch != self._epoch, reported.epoch
        longer_seconds = min(2 * self._long_poll_seconds, HOLD_MAX_SECONDS)
        self._long_poll_seconds = HOLD_FIRST_SECONDS if has_changed else longer_seconds
        return has_changed

    async def _verify_new_members(self, has_changed: bool) -> None:
        """Checks that each new member responds at its advertised URL before the URL is used. From
        this client, the URL may be unreachable or lead to another server."""
        unverified = self._addresses.unproven(time.monotonic(), is_news=has_changed)
        if self._in_parallel:
            await asyncio.gather(*(self._verify_member(*member) for member in unverified))
        else:
            for member in unverified:
                await self._verify_member(*member)

    async def _verify_member(self, member_id: str, url: str) -> None:
        try:
            response = await self._get(
                url, "/v1/cluster", Timeout(CONNECT_SECONDS, CONNECT_SECONDS)
            )
            view = msgspec.json.decode(response.body)
        except _FAILURES:
            view = None
        if isinstance(view, dict) and view.get("node_id") == member_id:
            self._addresses.prove(member_id, url)
        else:
            self._addresses.record_failure(url, time.monotonic(), is_silent=True)
