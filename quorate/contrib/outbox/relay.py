"""A relay: hands the jobs that committed transactions have left in a database to the cluster.

Any number may serve one database. Each batch is submitted under its own name as idempotency key, so
that whoever dies at whatever point leaves what another relay can do again.
"""

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast
from uuid import uuid4

from ...clients.client import Client
from ...clients.job_threads import JobThreads
from ...clients.sync import LoopThread
from . import waking
from .claims import Claim, Claims, Outcome, logger
from .connection import Locked
from .databases import database_at
from .handing_over import hand_over
from .lanes import route_of

if TYPE_CHECKING:
    from ...application.app import Scheduler

T = TypeVar("T")

PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS = 0.002, 0.1
QUIET_SHARE = 0.1  # of the time without a job, as which the pause grows
LOOK_EVERY_SECONDS = 5.0  # for what other relays have left, and for a backlog
TOLD_EVERY_SECONDS = 60.0
OLD_SECONDS = 10.0
RETRY_SECONDS = 2.0  # of one call: the relay itself goes on for ever
LAST_SECONDS = 3.0  # for the batch under way when the relay is stopped
CLOSE_SECONDS = 1.0  # after that, the thread closes a silent connection by itself
TROUBLE_PAUSE_MIN_SECONDS, TROUBLE_PAUSE_MAX_SECONDS = 0.1, 5.0


class Relay:
    """Hands jobs from the outbox of one database to the cluster.

    `async with Relay("postgresql://localhost/shop", app):` serves beside other work of the loop,
    `with` does so in a thread of its own, and `start` until the program ends. `await relay.run()`
    serves until `stop`.

    `database`: its address, or the alias of a database of Django.
    `nodes`, `key`: default those of the application, then as for a client.
    """

    def __init__(
        self,
        database: str,
        app: Scheduler | None = None,
        *,
        nodes: str | Sequence[str] | None = None,
        key: str | None = None,
    ) -> None:
        self._database = database_at(database)
        self._claims = Claims(self._database)
        self.rows_max = self._database.dialect.rows_max
        self._app, self._nodes, self._key = app, nodes, key
        self._is_stopped, self._is_woken = asyncio.Event(), asyncio.Event()
        self._limit: asyncio.Timeout | None = None
        self._task: asyncio.Task[None] | None = None
        self._thread: LoopThread | None = None
        self._name, self._count = uuid4().hex, 0
        self._told_at = self._look_at = 0.0
        self._unsettled = ""  # a batch that this relay may have claimed, and has no outcome for
        self._full: dict[str, str] = {}  # the queues that were reported as waiting, by their lanes

    def __repr__(self) -> str:
        return f"<Relay of {self._database.shown}>"

    def _client(self) -> Client:
        nodes, key = self._nodes, self._key
        if self._app is not None:
            nodes, key = nodes or self._app.nodes, key or self._app.key
        return Client(nodes, key=key, retry_seconds=RETRY_SECONDS)

    async def run(self) -> None:
        """Serves until `stop`."""
        client, threads = self._client(), JobThreads(threads_max=1)
        loop = asyncio.get_running_loop()
        waking.listen(self, partial(loop.call_soon_threadsafe, self._is_woken.set))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._limit:
                    if self._is_stopped.is_set():
                        return
                    await self._serve(client, partial(_in, threads))
        finally:
            self._limit = None
            waking.leave(self)
            closed = threads.run(self._close)
            threads.close()
            with suppress(TimeoutError):
                await asyncio.wait_for(closed, CLOSE_SECONDS)
            await client.close()

    def _close(self) -> None:
        """Later jobs of the same keys wait for an unsettled batch, so it is passed on at once."""
        if self._unsettled and self._is_stopped.is_set():
            with suppress(Exception):  # then the claim expires by itself
                self._claims.abandon(self._unsettled)
        self._claims.close()

    def stop(self) -> None:
        """`run` returns once the last batch is booked, or after a few seconds: then another relay
        does that. After `start` this waits for it."""
        if self._thread is None:
            self._end()
            return
        atexit.unregister(self.stop)
        if self._thread.is_alive:  # a forked child has no such thread
            self._thread.run(self.__aexit__())
            self._thread.stop()

    def _end(self) -> None:
        if not self._is_stopped.is_set():
            self._is_stopped.set()
            self._is_woken.set()
            if self._limit is not None:
                self._limit.reschedule(asyncio.get_running_loop().time() + LAST_SECONDS)

    async def __aenter__(self) -> Self:
        self._task = asyncio.get_running_loop().create_task(self.run())
        return self

    async def __aexit__(self, *reason: object) -> None:
        assert self._task is not None
        self._end()
        await self._task

    def start(self) -> Self:
        """Serves in a thread until `stop` or the end of the program, for those without an event
        loop."""
        self._thread = LoopThread(self.__aexit__)
        self._thread.run(self.__aenter__())
        atexit.register(self.stop)  # before that of the thread, which would cancel the last batch
        return self

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *reason: object) -> None:
        self.stop()

    async def _serve(self, client: Client, call: Callable[..., Any]) -> None:
        loop = asyncio.get_running_loop()
        outcome: Outcome | None = None
        rows_max, trouble = 1, Trouble(self)  # until the cluster is known to take batches whole
        busy_at = loop.time()
        while not self._is_stopped.is_set() or outcome is not None:
            claim: Claim | None = None
            is_late = loop.time() >= self._look_at or bool(self._unsettled)
            try:
                if outcome is not None and (is_late or self._is_stopped.is_set()):
                    await call(self._claims.book, outcome)
                    outcome = None
                    continue
                if is_late:
                    claim = await self._take_over(call)
                if claim is None:
                    self._count += 1
                    self._unsettled = f"{self._name}.{self._count}"
                    claim = await call(self._claims.turn, outcome, self._unsettled, rows_max)
                    outcome = None
                self._unsettled = "" if claim is None else claim.batch
                trouble.is_over()
            except Exception as error:  # whatever a driver raises
                if self._is_stopped.is_set():
                    return
                # A claim may have been committed that this relay does not know of. Whoever takes it
                # over must not find a later one of the same name in the cluster.
                self._name, self._count = uuid4().hex, 0
                if isinstance(error, Locked):
                    # The lock may never be released. The batch is taken over when it is.
                    outcome, self._unsettled = None, ""
                await self._pause(trouble.of("the database", error))
                continue
            if claim is None:
                self._tell_drained()
                if self._claims.has_moved or await self._rest(
                    (loop.time() - busy_at) * QUIET_SHARE
                ):
                    busy_at = loop.time()
                continue
            outcome = await self._hand_over(client, claim, trouble)
            self._unsettled = ""
            if outcome.is_parted:
                rows_max = len(claim.rows) // 2
            else:  # of a part that is taken while its answer is lost, nobody could tell which it is
                rows_max = min(rows_max * 2, self.rows_max) if outcome.is_whole else 1
            busy_at = loop.time()

    async def _take_over(self, call: Callable[..., Any]) -> Claim | None:
        """Looks for a batch that a relay has left behind. After an error, that may be this one."""
        if self._unsettled:
            await call(self._claims.abandon, self._unsettled)
            self._unsettled = ""
        # Set first, so that new rows get their turn even if taking over keeps failing.
        self._look_at = asyncio.get_running_loop().time() + LOOK_EVERY_SECONDS
        claim: Claim | None = await call(self._claims.take_over)
        if claim is None:
            await self._tell_backlog(call)
        else:
            self._look_at = 0.0  # there may be more of them
        return claim

    async def _hand_over(self, client: Client, claim: Claim, trouble: Trouble) -> Outcome:
        """Until the cluster has answered."""
        while True:
            try:
                outcome = await hand_over(client.transport, claim)
            except Exception as error:  # also of a proxy that answers anything
                await self._pause(trouble.of("the cluster", error))
                continue
            trouble.is_over()
            for row_id, reason in outcome.refused.items():
                told = "%r: the cluster refused job %d of the outbox, which is kept there: %s"
                logger.error(told, self, row_id, reason)
            if outcome.no_room and len(claim.rows) == 1:
                route = route_of(claim.rows[0].job)
                if route.lane not in self._full:
                    self._full[route.lane] = route.queue
                    told = "%r: jobs for queue %r wait in the outbox: %s"
                    logger.warning(told, self, route.queue, outcome.no_room)
            return outcome

    def _tell_drained(self) -> None:
        for lane in [each for each in self._full if not self._claims.is_waiting(each)]:
            logger.warning("%r: jobs for queue %r no longer wait", self, self._full.pop(lane))

    async def _tell_backlog(self, call: Callable[..., Any]) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._told_at < TOLD_EVERY_SECONDS:
            return
        count, oldest_seconds = await call(self._claims.backlog)
        if oldest_seconds > OLD_SECONDS:
            self._told_at = now
            told = "%r: %s jobs wait, the oldest for %d s"
            logger.warning(told, self, count, oldest_seconds)

    async def _rest(self, seconds: float) -> bool:
        """Until the next look; whether something was written in this process meanwhile."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(max(seconds, PAUSE_MIN_SECONDS), PAUSE_MAX_SECONDS)):
                await self._is_woken.wait()
        is_woken = self._is_woken.is_set()
        self._is_woken.clear()
        return is_woken

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._is_stopped.wait()
                if seconds > PAUSE_MAX_SECONDS:  # it is tried again, but not at once
                    await asyncio.sleep(PAUSE_MAX_SECONDS)


class Trouble:
    """Says once what is wrong, and once that it is over; the pauses grow meanwhile."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._pause_seconds = 0.0

    def of(self, whose: str, error: Exception) -> float:
        """How long to wait before it is tried again."""
        if not self._pause_seconds:
            told = " ".join(str(error).split()) or type(error).__name__
            logger.warning("%r waits for %s: %s", self._relay, whose, told)
        longer = max(self._pause_seconds * 2, TROUBLE_PAUSE_MIN_SECONDS)
        self._pause_seconds = min(longer, TROUBLE_PAUSE_MAX_SECONDS)
        return self._pause_seconds

    def is_over(self) -> None:
        if self._pause_seconds:
            logger.warning("%r goes on", self._relay)
        self._pause_seconds = 0.0


async def _in(threads: JobThreads, function: Callable[..., T], *values: Any) -> T:
    return cast(T, await threads.run(partial(function, *values)))
