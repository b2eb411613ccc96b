"""The relay, which submits the committed jobs of an outbox to the cluster.

Any number of relays may serve one database. A batch's name is its idempotency key, so if a relay
dies at any point, another can safely resend its batch.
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
from ...clients.sync import LoopThread
from ...extend import ThreadPool
from . import relay_wakeup
from .database_drivers import database_at
from .deferred_rows import route_of
from .relay_batch_submission import hand_over
from .relay_connection import Locked
from .row_claims import Claim, Claims, Outcome, logger

if TYPE_CHECKING:
    from ...application.app import Scheduler

T = TypeVar("T")

PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS = 0.002, 0.1
QUIET_SHARE = 0.1  # The polling pause is this share of the idle time.
POLL_SECONDS = 5.0  # Interval of the checks for abandoned batches and a backlog.
BACKLOG_LOG_SECONDS = 60.0
OLD_SECONDS = 10.0
RETRY_SECONDS = 2.0  # For one request. The relay itself retries forever.
LAST_SECONDS = 3.0  # For the batch in flight when the relay is stopped.
CLOSE_SECONDS = 1.0  # after that, the thread closes a silent connection by itself
TROUBLE_PAUSE_MIN_SECONDS, TROUBLE_PAUSE_MAX_SECONDS = 0.1, 5.0


class Relay:
    """Submits the jobs in the outbox of one database to the cluster.

    `async with Relay("postgresql://localhost/shop", app):` runs it on the current event loop.
    `with` and `start` run it in a background thread. `await relay.run()` runs it until `stop`.

    Args:
        database: A database URL, or the alias of a Django database.
        app: The application whose nodes and API key are the defaults.
        nodes: The node addresses. The default is the application's, then that of `Client`.
        key: The API key, with the same defaults.

    Raises:
        ValueError: The database address is invalid.
        QuorateError: No driver for the database is installed.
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
        self._logged_at = self._check_at = 0.0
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
        """Relays jobs until `stop` is called."""
        client, threads = self._client(), ThreadPool(threads_max=1)
        loop = asyncio.get_running_loop()
        relay_wakeup.listen(self, partial(loop.call_soon_threadsafe, self._is_woken.set))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._limit:
                    if self._is_stopped.is_set():
                        return
                    await self._serve(client, partial(_in, threads))
        finally:
            self._limit = None
            relay_wakeup.leave(self)
            closed = threads.run(self._close)
            threads.close()
            with suppress(TimeoutError):
                await asyncio.wait_for(closed, CLOSE_SECONDS)
            await client.close()

    def _close(self) -> None:
        """Closes the connection. An unsettled batch is released first, as later jobs may wait for
        it."""
        if self._unsettled and self._is_stopped.is_set():
            with suppress(Exception):  # then the claim expires by itself
                self._claims.abandon(self._unsettled)
        self._claims.close()

    def stop(self) -> None:
        """Stops the relay. `run` returns once the last batch is recorded, or after a few seconds,
        in which case another relay takes that batch over. After `start`, this call blocks until
        then."""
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
        """Runs the relay in a background thread until `stop` or the program's exit, and returns
        it."""
        self._thread = LoopThread(self.__aexit__)
        self._thread.run(self.__aenter__())
        # Runs before the thread's handler, which would cancel the batch.
        atexit.register(self.stop)
        return self

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *reason: object) -> None:
        self.stop()

    async def _serve(self, client: Client, call: Callable[..., Any]) -> None:
        loop = asyncio.get_running_loop()
        outcome: Outcome | None = None
        rows_max, outage_log = 1, OutageLog(self)  # One row, until batches are known to be atomic.
        busy_at = loop.time()
        while not self._is_stopped.is_set() or outcome is not None:
            claim: Claim | None = None
            is_late = loop.time() >= self._check_at or bool(self._unsettled)
            try:
                if outcome is not None and (is_late or self._is_stopped.is_set()):
                    await call(self._claims.record_outcome, outcome)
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
                outage_log.is_over()
            except Exception as error:  # whatever a driver raises
                if self._is_stopped.is_set():
                    return
                # A claim may have been committed without our knowing. Use a new name, so that the
                # relay that takes it over does not find a later batch of ours in the cluster.
                self._name, self._count = uuid4().hex, 0
                if isinstance(error, Locked):
                    # The lock may never be released. The batch is taken over when it is.
                    outcome, self._unsettled = None, ""
                await self._pause(outage_log.of("the database", error))
                continue
            if claim is None:
                self._log_drained()
                if self._claims.has_moved or await self._rest(
                    (loop.time() - busy_at) * QUIET_SHARE
                ):
                    busy_at = loop.time()
                continue
            outcome = await self._hand_over(client, claim, outage_log)
            self._unsettled = ""
            if outcome.is_parted:
                rows_max = len(claim.rows) // 2
            # If a batch is not atomic and its response is lost, its accepted part is unknown.
            else:
                rows_max = min(rows_max * 2, self.rows_max) if outcome.is_whole else 1
            busy_at = loop.time()

    async def _take_over(self, call: Callable[..., Any]) -> Claim | None:
        """Claims an abandoned batch, if there is one. After an error, it may be this relay's
        own."""
        if self._unsettled:
            await call(self._claims.abandon, self._unsettled)
            self._unsettled = ""
        # Set first, so that new rows get their turn even if taking over keeps failing.
        self._check_at = asyncio.get_running_loop().time() + POLL_SECONDS
        claim: Claim | None = await call(self._claims.take_over)
        if claim is None:
            await self._log_backlog(call)
        else:
            self._check_at = 0.0  # there may be more of them
        return claim

    async def _hand_over(self, client: Client, claim: Claim, outage_log: OutageLog) -> Outcome:
        """Submits a batch, retrying until the cluster gives an outcome."""
        while True:
            try:
                outcome = await hand_over(client.transport, claim)
            except Exception as error:  # A proxy may respond with anything.
                await self._pause(outage_log.of("the cluster", error))
                continue
            outage_log.is_over()
            for row_id, reason in outcome.refused.items():
                message = "%r: the cluster refused job %d of the outbox, which is kept there: %s"
                logger.error(message, self, row_id, reason)
            if outcome.no_room and len(claim.rows) == 1:
                route = route_of(claim.rows[0].job)
                if route.lane not in self._full:
                    self._full[route.lane] = route.queue
                    message = "%r: jobs for queue %r wait in the outbox: %s"
                    logger.warning(message, self, route.queue, outcome.no_room)
            return outcome

    def _log_drained(self) -> None:
        for lane in [each for each in self._full if not self._claims.is_waiting(each)]:
            logger.warning(
                "%r: jobs for queue %r no longer wait in the outbox, because the queue accepts "
                "jobs again",
                self,
                self._full.pop(lane),
            )

    async def _log_backlog(self, call: Callable[..., Any]) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._logged_at < BACKLOG_LOG_SECONDS:
            return
        count, oldest_seconds = await call(self._claims.backlog)
        if oldest_seconds > OLD_SECONDS:
            self._logged_at = now
            message = "%r: %s jobs wait in the outbox, the oldest for %d s"
            logger.warning(message, self, count, oldest_seconds)

    async def _rest(self, seconds: float) -> bool:
        """Sleeps until the next poll. Returns whether this process wrote a job meanwhile."""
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


class OutageLog:
    """Logs the start and the end of an outage once each, and computes the retry backoff."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._pause_seconds = 0.0

    def of(self, whose: str, error: Exception) -> float:
        """Records an error, and returns the seconds to wait before the retry."""
        if not self._pause_seconds:
            message = " ".join(str(error).split()) or type(error).__name__
            logger.warning(
                "%r got an error from %s, and will retry: %s", self._relay, whose, message
            )
        longer = max(self._pause_seconds * 2, TROUBLE_PAUSE_MIN_SECONDS)
        self._pause_seconds = min(longer, TROUBLE_PAUSE_MAX_SECONDS)
        return self._pause_seconds

    def is_over(self) -> None:
        if self._pause_seconds:
            logger.warning("%r has recovered from its errors, and relays jobs again", self._relay)
        self._pause_seconds = 0.0


async def _in(threads: ThreadPool, function: Callable[..., T], *values: Any) -> T:
    return cast(T, await threads.run(partial(function, *values)))
