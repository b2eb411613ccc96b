"""Hedged requests: after a second of silence, a copy of a request goes out on a new connection.

One address may lead to many nodes, of which one is frozen. The client cannot tell that from a slow
cluster, so the original request stays open, and the first success counts. `HedgeBudget` limits the
load that copies add to a slow cluster.

A node may handle the losing request after the call has returned. Only requests for which that is
harmless are hedged: see `Transport.request`.

The original runs in the caller's task or thread. Each copy has a task or thread of its own, and
shares only its `outcome`, which the caller polls.
"""

import asyncio
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from ..errors import ClientClosed, QuorateError, Unavailable
from .connection.blocking_sockets import SocketPool
from .connection.failed_try import FailedTry
from .connection.http1 import Response, Timeout, origin_of
from .connection.silence import AbandonedError
from .connection.sync_async_bridge import is_blocking, now, sleep
from .full_cluster import NO_ROOM_CODES

if TYPE_CHECKING:
    from .connection.per_loop_connections import LoopConnections
    from .transport import Transport

SILENCE_SECONDS = 1.0
SHORT_SILENCE_SECONDS = 0.5  # For a try with less than SHORT_TRY_SECONDS, as in a web server.
SHORT_TRY_SECONDS = 4.0
POLL_SECONDS = 0.02
OPEN_COPIES_MAX = 3
BODY_BYTES_MAX = 100_000
TOKENS_MAX = 10.0
TOKENS_PER_REQUEST = 0.1

Outcome = Response | FailedTry | QuorateError  # The last is a final refusal.


class HedgeBudget:
    """A client's token bucket. A copy takes a token, which is refunded if copying has helped.
    Threads use no lock, because a lost update only allows one copy more or less."""

    tokens = TOKENS_MAX

    def add(self, tokens: float) -> None:
        self.tokens = min(self.tokens + tokens, TOKENS_MAX)


@dataclass
class _Copy:
    node: str
    sent_at: float
    outcome: Outcome | None = None


class HedgedTry(msgspec.Struct):
    """One try of a request, with its copies. `node` is finally the address that has answered.
    Nearly every request creates one, and a `Struct` makes that cheap."""

    _transport: Transport
    node: str
    _method: str
    _path: str
    _body: bytes | None
    _query: Mapping[str, str]
    _head: Mapping[str, str]
    _timeout: Timeout
    silence_seconds: float = SILENCE_SECONDS
    _begun_at: float = msgspec.field(default_factory=now)
    _copies: tuple[_Copy, ...] = ()
    # A connection calls `on_silence` outside of the caller's context.
    _context: Context = msgspec.field(default_factory=copy_context)
    _cancels: tuple[Callable[[], object], ...] = ()

    async def send(self) -> Response | FailedTry:
        """Returns the outcome of the try, or raises its refusal."""
        if self._transport._hedge_budget.tokens < TOKENS_MAX:
            self._transport._hedge_budget.add(TOKENS_PER_REQUEST)
        if self._timeout.total < SHORT_TRY_SECONDS:
            self.silence_seconds = SHORT_SILENCE_SECONDS
        try:
            outcome = await self._transport._send_once(
                self.node,
                self._method,
                self._path,
                body=self._body,
                query=self._query,
                head=self._head,
                timeout=self._timeout,
                listener=self,
            )
        except AbandonedError:
            return await self._settle(None)
        except QuorateError as refusal:
            if not self._copies or isinstance(refusal, ClientClosed):
                raise
            return await self._settle(refusal)
        else:
            return await self._settle(outcome) if self._copies else outcome
        finally:
            for cancel in self._cancels:
                cancel()

    def on_silence(self) -> float | None:
        """Sends a copy if one is due, and abandons the original once a copy has won."""
        if self._winner() is not None:
            return None
        if self._is_copy_due():
            self._start_copy()
        # Thousands of requests may wait for a token.
        return POLL_SECONDS if self._copies else self.silence_seconds / 4

    # -- copies ------------------------------------------------------------------------------------

    def _seconds_left(self) -> float:
        return self._begun_at + self._timeout.total - now()

    def _last_sent_at(self) -> float:
        return self._copies[-1].sent_at if self._copies else self._begun_at

    def _is_copy_due(self) -> bool:
        if self._transport._hedge_budget.tokens < 1 or self._transport._is_closed:
            return False
        if self._copies and now() - self._last_sent_at() < self.silence_seconds:
            return False
        outcomes = [copy.outcome for copy in self._copies]
        if any(map(_is_refusal, outcomes)):
            return False
        return outcomes.count(None) < OPEN_COPIES_MAX and self._seconds_left() > POLL_SECONDS

    def _start_copy(self) -> None:
        transport = self._transport
        transport._hedge_budget.tokens -= 1
        rotation = transport._sockets.rotation
        rotation.leave_current(origin_of(self.node).host_and_port, self._last_sent_at(), now())
        used = [self.node, *(copy.node for copy in self._copies)]
        copy = _Copy(transport._least_used_node(used), now())
        if is_blocking():
            sockets = SocketPool(transport.credentials)
            sockets.rotation = rotation
            self._cancels += (sockets.close,)
            arguments = self._send_copy_in_thread, copy, sockets
            thread = threading.Thread(
                target=copy_context().run, args=arguments, name="quorate-hedge", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # Calls work even where no thread can start.
                return
        else:
            task = asyncio.create_task(self._send_copy_on_loop(copy), context=self._context)
            self._cancels += (task.cancel,)
        self._copies += (copy,)

    def _send_copy_in_thread(self, copy: _Copy, sockets: SocketPool) -> None:
        with suppress(StopIteration):
            self._send_copy(copy, sockets).send(None)

    async def _send_copy_on_loop(self, copy: _Copy) -> None:
        connections = self._transport._connect(discovers=False)
        try:
            await self._send_copy(copy, connections)
        finally:
            await connections.close()

    async def _send_copy(self, copy: _Copy, pool: SocketPool | LoopConnections) -> None:
        """Sends a copy through a new pool, because idle connections may lead to the frozen node."""
        timeout = Timeout(max(self._seconds_left(), POLL_SECONDS), self._timeout.connect)
        try:
            copy.outcome = await self._transport._send_once(
                copy.node,
                self._method,
                self._path,
                body=self._body,
                query=self._query,
                head=self._head,
                timeout=timeout,
                pool=pool,
            )
        except QuorateError as refusal:
            copy.outcome = refusal

    # -- the outcome -------------------------------------------------------------------------------

    def _winner(self) -> _Copy | None:
        for copy in self._copies:
            if isinstance(copy.outcome, Response):
                return copy
            # A refusal of a write says nothing about the other copies, and a proxy's about none.
            is_refused = isinstance(copy.outcome, QuorateError) and _is_from_node(copy.outcome)
            if is_refused and self._method == "GET":
                return copy
        return None

    async def _settle(self, outcome: Outcome | None) -> Response | FailedTry:
        """Combines the outcome of the original, if it has one, with those of its copies."""
        if self._method != "GET" and not _may_have_applied(outcome):
            await self._wait_for_copies()
            if any(_may_have_applied(copy.outcome) for copy in self._copies):
                error = Unavailable(f"{self.node} gave no answer to a copy of the request")
                outcome = FailedTry(error, may_have_applied=True)
        if not isinstance(outcome, Response) and (winner := self._winner()) is not None:
            outcome = winner.outcome
            if now() - winner.sent_at < self.silence_seconds:  # The cluster is not slow.
                self._transport._hedge_budget.add(len(self._copies) + 1)
                if winner.node != self.node:
                    self._transport.leave(self.node)
            self.node = winner.node
        if isinstance(outcome, Response) and self._method != "GET":
            return msgspec.structs.replace(outcome, is_repeated=True)
        if isinstance(outcome, QuorateError):
            raise outcome
        assert outcome is not None
        return outcome

    async def _wait_for_copies(self) -> None:
        """Gives the open copies as much time as the original has taken."""
        until = now() + min(now() - self._begun_at, self._seconds_left())
        while now() < until and self._winner() is None:
            if all(copy.outcome is not None for copy in self._copies):
                return
            await sleep(POLL_SECONDS)


def _is_from_node(refusal: QuorateError) -> bool:
    return not (isinstance(refusal, Unavailable) or refusal.code.startswith("http_"))


def _is_refusal(outcome: Outcome | None) -> bool:
    """Returns whether the cluster would refuse a further copy too."""
    if isinstance(outcome, FailedTry):
        return outcome.error.code in (*NO_ROOM_CODES, "overloaded")
    return isinstance(outcome, QuorateError)


def _may_have_applied(outcome: Outcome | None) -> bool:
    if isinstance(outcome, FailedTry):
        return outcome.may_have_applied
    return not isinstance(outcome, QuorateError)
