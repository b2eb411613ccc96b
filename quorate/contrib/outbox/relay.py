"""The relay, which submits the committed jobs of an outbox to the cluster.

Any number of relays may serve one database. A batch's name is its idempotency key, so if a relay
dies at any point, another can safely resend its batch.
"""

import asyncio
import atexit
import math
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Self, cast
from urllib.parse import quote
from uuid import uuid4

import msgspec

from ...clients.client import Client
from ...clients.sync import LoopThread
from ...errors import Conflict, PayloadTooLarge, QuorateError, ValidationError, error_from_problem
from ...extend import ThreadPool, Transport
from ...wire import decoders
from ...wire.bulk_operations import BatchAnswer
from ...wire.cluster_identity import QUEUE_HEADER
from ...wire.shards import OTHER_CELL
from . import relay_wakeup
from .database_drivers import database_at
from .insert_in_transaction import undo_ascii_escapes
from .relay_connection import Locked
from .row_claims import ClaimedBatch, OutboxRow, Outcome, RowClaimer, logger, ordering_key_of
from .row_contracts import with_contract_field
from .row_tenants import headers_of, tenant_of, without_tenant_field
lazy from ...application.app import Scheduler
lazy from .cell_batches import CellBatches

PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS = 0.002, 0.1
QUIET_SHARE = 0.1  # The polling pause is this share of the idle time.
POLL_SECONDS = 5.0  # Interval of the checks for abandoned batches and a backlog.
BACKLOG_LOG_SECONDS = 60.0
OLD_SECONDS = 10.0
RETRY_SECONDS = 2.0  # For one request. The relay itself retries forever.
UPGRADE_CHECK_SECONDS = 60.0
# A relay of 0.9.0 has refused rows with an error that starts like this, and promised to retry them.
AWAITS_UPGRADE = "An argument needs its Python type, which a cluster stores from"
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
        self._claims = RowClaimer(self._database)
        self.rows_max = self._database.dialect.rows_max
        self._app, self._nodes, self._key = app, nodes, key
        self._is_stopped, self._is_woken = asyncio.Event(), asyncio.Event()
        self._stop_timeout: asyncio.Timeout | None = None
        self._task: asyncio.Task[None] | None = None
        self._thread: LoopThread | None = None
        self._name, self._batch_number = uuid4().hex, 0
        self._backlog_logged_at = self._takeover_check_at = 0.0
        self._upgrade_check_at = math.inf  # when to try the rows that await an upgrade again
        self._cells: CellBatches | None = None  # It is set once a cell has refused a batch.
        self._in_flight_batch = (
            ""  # a batch that this relay may have claimed, and has no outcome for
        )
        self._full_queues: dict[
            str, str
        ] = {}  # the queues that were reported as waiting, by their lanes

    def __repr__(self) -> str:
        return f"<Relay of {self._database.shown}>"

    def _client(self) -> Client:
        nodes, key = self._nodes, self._key
        if self._app is not None:
            nodes, key = nodes or self._app.nodes, key or self._app.key
        tls = {} if self._app is None else self._app.client.transport.credentials.tls.options()
        follows = self._app is None or self._app.client.transport.follows_members
        client = Client(nodes, key=key, retry_seconds=RETRY_SECONDS, follow_members=follows, **tls)
        client.transport.acts_for_jobs = False  # A relay in a worker runs outside of jobs.
        if self._app is not None and not (self._key or self._app.client.transport.credentials.cell):
            # A sharded application ignores its worker's cell, which may be new and would then keep
            # the jobs of tasks that it lacks.
            client.transport.credentials.replace_cell("")
        return client

    async def run(self) -> None:
        """Relays jobs until `stop` is called."""
        client, threads = self._client(), ThreadPool(threads_max=1)
        self._cells = self._claims.part_of = None
        loop = asyncio.get_running_loop()
        relay_wakeup.listen(self, partial(loop.call_soon_threadsafe, self._is_woken.set))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as self._stop_timeout:
                    if self._is_stopped.is_set():
                        return
                    await self._serve(client, partial(_run_in_pool, threads))
        finally:
            self._stop_timeout = None
            relay_wakeup.unregister_relay(self)
            closed = threads.run(self._close)
            threads.close()
            with suppress(TimeoutError):
                await asyncio.wait_for(closed, CLOSE_SECONDS)
            await client.close()

    def _close(self) -> None:
        """Closes the database connection.

        If the relay was stopped before it recorded a batch's outcome, that batch is released first,
        because later jobs may be waiting for it.
        """
        if self._in_flight_batch and self._is_stopped.is_set():
            with suppress(Exception):  # then the claim expires by itself
                self._claims.abandon(self._in_flight_batch)
        self._claims.close()

    def stop(self) -> None:
        """Stops the relay. `run` returns once the last batch is recorded, or after a few seconds,
        in which case another relay takes that batch over. After `start`, this call blocks until
        then."""
        if self._thread is None:
            self._request_stop()
            return
        atexit.unregister(self.stop)
        if self._thread.is_alive:  # a forked child has no such thread
            self._thread.run(self.__aexit__())
            self._thread.stop()

    def _request_stop(self) -> None:
        if not self._is_stopped.is_set():
            self._is_stopped.set()
            self._is_woken.set()
            if self._stop_timeout is not None:
                self._stop_timeout.reschedule(asyncio.get_running_loop().time() + LAST_SECONDS)

    async def __aenter__(self) -> Self:
        self._task = asyncio.get_running_loop().create_task(self.run())
        return self

    async def __aexit__(self, *reason: object) -> None:
        assert self._task is not None
        self._request_stop()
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

    async def _serve(self, client: Client, in_thread: Callable[..., Any]) -> None:
        loop = asyncio.get_running_loop()
        outcome: Outcome | None = None
        rows_max = 1  # It doubles after each batch.
        outage_log = RelayOutageLog(self)
        last_busy_at = loop.time()
        self._upgrade_check_at = loop.time() + UPGRADE_CHECK_SECONDS
        while not self._is_stopped.is_set() or outcome is not None:
            claim: ClaimedBatch | None = None
            is_takeover_due = loop.time() >= self._takeover_check_at or bool(self._in_flight_batch)
            try:
                if outcome is not None and (is_takeover_due or self._is_stopped.is_set()):
                    await in_thread(self._claims.record_outcome, outcome)
                    outcome = None
                    continue
                if is_takeover_due and self._cells is not None:
                    await self._cells.keep_current()
                if is_takeover_due:
                    claim = await self._take_over(in_thread)
                if claim is None:
                    self._batch_number += 1
                    self._in_flight_batch = f"{self._name}.{self._batch_number}"
                    claim = await in_thread(
                        self._claims.turn, outcome, self._in_flight_batch, rows_max
                    )
                    outcome = None
                self._in_flight_batch = "" if claim is None else claim.batch
                outage_log.record_recovery()
            except Exception as error:  # whatever a driver raises
                if self._is_stopped.is_set():
                    return
                # A claim may have been committed without our knowing. Use a new name, so that the
                # relay that takes it over does not find a later batch of ours in the cluster.
                self._name, self._batch_number = uuid4().hex, 0
                if isinstance(error, Locked):
                    # The lock may never be released. The batch is taken over when it is.
                    outcome, self._in_flight_batch = None, ""
                await self._back_off(outage_log.record_error("the database", error))
                continue
            if claim is None:
                self._log_drained()
                if self._claims.has_moved or await self._wait_for_poll(
                    (loop.time() - last_busy_at) * QUIET_SHARE
                ):
                    last_busy_at = loop.time()
                continue
            outcome = await self._submit_parts(client, claim, outage_log)
            self._in_flight_batch = ""
            if outcome.needs_smaller_batch:
                rows_max = len(claim.rows) // 2
            else:
                rows_max = min(rows_max * 2, self.rows_max)
            last_busy_at = loop.time()

    async def _take_over(self, in_thread: Callable[..., Any]) -> ClaimedBatch | None:
        """Claims and returns an abandoned batch, or returns None. After an error, the batch may be
        one that this relay itself had claimed.
        """
        if self._in_flight_batch:
            await in_thread(self._claims.abandon, self._in_flight_batch)
            self._in_flight_batch = ""
        # Set first, so that new rows get their turn even if taking over keeps failing.
        self._takeover_check_at = asyncio.get_running_loop().time() + POLL_SECONDS
        if asyncio.get_running_loop().time() >= self._upgrade_check_at:
            await in_thread(self._claims.retry_refused_for, AWAITS_UPGRADE)
            self._upgrade_check_at = math.inf
        claim: ClaimedBatch | None = await in_thread(self._claims.take_over)
        if claim is None:
            await self._log_backlog(in_thread)
        else:
            self._takeover_check_at = 0.0  # There may be more abandoned batches.
        return claim

    async def _submit_parts(
        self, client: Client, claim: ClaimedBatch, outage_log: RelayOutageLog
    ) -> Outcome:
        """Submits the parts of a batch at the same time, until each cell has given an outcome."""
        if not claim.parts:
            outcomes = [await self._submit_batch(client, claim, outage_log)]
        else:
            sends = (self._submit_batch(client, part, RelayOutageLog(self)) for part in claim.parts)
            outcomes = await asyncio.gather(*sends)
        if any(each.is_misplaced for each in outcomes):
            outcomes = await self._after_misplaced(client, outcomes)
        for each in outcomes:
            self._log_waiting(each)
            if each.is_unknown and each.claim.batch.startswith(self._name):
                # After a later batch of this name, the cluster would report this one as settled.
                self._name = uuid4().hex
        if not claim.parts:
            return outcomes[0]
        return Outcome(
            claim,
            needs_smaller_batch=any(each.needs_smaller_batch for each in outcomes),
            parts=outcomes,
        )

    async def _after_misplaced(self, client: Client, outcomes: list[Outcome]) -> list[Outcome]:
        """Learns where the refused rows belong. Rows that would go to the same cell again wait like
        those of a full queue, because the cells disagree for now."""
        from .cell_batches import CellBatches

        cells = self._cells = self._cells or CellBatches(client)
        self._claims.part_of = cells.name_for
        with suppress(QuorateError):
            await cells.learn([each.claim for each in outcomes if each.is_misplaced])
        return [
            each._replace(no_room="")
            if each.is_misplaced and cells.is_divided_otherwise(each.claim)
            else each
            for each in outcomes
        ]

    async def _submit_batch(
        self, client: Client, claim: ClaimedBatch, outage_log: RelayOutageLog
    ) -> Outcome:
        """Submits a batch, retrying until the cluster gives an outcome."""
        has_failed = False
        while True:
            try:
                transport = client.transport
                if self._cells is not None:
                    if has_failed:
                        await self._cells.reread_map()
                    transport = self._cells.transport_for(claim.batch)
                outcome = await hand_over(transport, claim)
            except Exception as error:  # A proxy may respond with anything.
                has_failed = True
                await self._back_off(outage_log.record_error("the cluster", error))
                continue
            outage_log.record_recovery()
            for row_id, reason in outcome.refused.items():
                message = "%r: the cluster refused job %d of the outbox, which is kept there: %s"
                logger.error(message, self, row_id, reason)
            return outcome

    def _log_waiting(self, outcome: Outcome) -> None:
        if outcome.is_unknown or (outcome.no_room and len(outcome.claim.rows) == 1):
            route = ordering_key_of(outcome.claim.rows[0].job)
            if route.lane not in self._full_queues:
                self._full_queues[route.lane] = route.queue
                message = "%r: jobs for queue %r wait in the outbox: %s"
                logger.warning(message, self, route.queue, outcome.no_room)

    def _log_drained(self) -> None:
        for lane in [each for each in self._full_queues if not self._claims.is_waiting(each)]:
            logger.warning(
                "%r: jobs for queue %r no longer wait in the outbox, because the queue accepts "
                "jobs again",
                self,
                self._full_queues.pop(lane),
            )

    async def _log_backlog(self, in_thread: Callable[..., Any]) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._backlog_logged_at < BACKLOG_LOG_SECONDS:
            return
        count, oldest_seconds = await in_thread(self._claims.backlog)
        if oldest_seconds > OLD_SECONDS:
            self._backlog_logged_at = now
            message = "%r: %s jobs wait in the outbox, the oldest for %d s"
            logger.warning(message, self, count, oldest_seconds)

    async def _wait_for_poll(self, seconds: float) -> bool:
        """Sleeps until the next poll. Returns whether this process wrote a job meanwhile."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(max(seconds, PAUSE_MIN_SECONDS), PAUSE_MAX_SECONDS)):
                await self._is_woken.wait()
        is_woken = self._is_woken.is_set()
        self._is_woken.clear()
        return is_woken

    async def _back_off(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._is_stopped.wait()
                if seconds > PAUSE_MAX_SECONDS:  # it is tried again, but not at once
                    await asyncio.sleep(PAUSE_MAX_SECONDS)


class RelayOutageLog:
    """Logs the start and the end of an outage once each, and computes the retry backoff."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._pause_seconds = 0.0

    def record_error(self, source: str, error: Exception) -> float:
        """Records an error, and returns the seconds to wait before the retry."""
        if not self._pause_seconds:
            message = " ".join(str(error).split()) or type(error).__name__
            logger.warning(
                "%r got an error from %s, and will retry: %s", self._relay, source, message
            )
        longer = max(self._pause_seconds * 2, TROUBLE_PAUSE_MIN_SECONDS)
        self._pause_seconds = min(longer, TROUBLE_PAUSE_MAX_SECONDS)
        return self._pause_seconds

    def record_recovery(self) -> None:
        if self._pause_seconds:
            logger.warning("%r has recovered from its errors, and relays jobs again", self._relay)
        self._pause_seconds = 0.0


async def _run_in_pool[T](threads: ThreadPool, function: Callable[..., T], *values: Any) -> T:
    return cast(T, await threads.run(partial(function, *values)))


# -- relay batch submission ------------------------------------------------------------------------
# Submits a claimed batch to the cluster, and turns the response into an `Outcome`.

NUMBER_HEADER = "X-Quorate-Key-Number"
SETTLED = "idempotency_mismatch"  # The cluster already has later batches of this relay.
NO_ROOM = frozenset({"queue_full", "memory_full", "too_busy", "quota_exceeded"})
FORBIDDEN = 403
JOB_SPECIFIC_STATUSES = (
    FORBIDDEN,
    429,
    500,
)  # statuses after which a batch of other jobs may succeed
UNREADABLE = (msgspec.MsgspecError, ValueError, OverflowError, RecursionError)
SMALLER = "keep the data in a table of this database, and submit its key"
QUEUE_CHARACTERS_MAX = 100  # enough for any tenant's prefix
NEAR_SECONDS = 60  # Allowance for clock skew.
TIMES = ('"delay_seconds"', '"run_at"')

_decode_answer = decoders.decoder(BatchAnswer, strict=False).decode
_decode_single_value = msgspec.json.Decoder(msgspec.Raw).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


async def hand_over(transport: Transport, claim: ClaimedBatch) -> Outcome:
    """Submits the batch and returns its outcome. Raises QuorateError if it must be resent later."""
    began_at = time.monotonic()
    rows = [row._replace(job=with_contract_field(row.job)) for row in claim.rows]
    try:
        response = await _submit(transport, claim, rows)
    except QuorateError as error:
        if error.code == SETTLED:
            return Outcome(claim)
        is_invalid = isinstance(error, ValidationError | Conflict | PayloadTooLarge)
        if (
            not is_invalid
            and error.code not in NO_ROOM
            and error.status not in JOB_SPECIFIC_STATUSES
        ):
            raise
        seconds = time.monotonic() - began_at
        # An earlier attempt may have been accepted, or may still be on its way. An empty batch
        # under the same key either returns that attempt's answer or uses the key up. Only then may
        # the rows go into another batch.
        try:
            response = await _submit(transport, claim, ())
        except QuorateError as second_error:
            if second_error.status == FORBIDDEN and tenant_of(claim.rows[0].job):
                # The batch's key is in the tenant's namespace, which this API key may not use. A
                # request without the tenant would miss an attempt that another relay has made.
                return Outcome(claim, no_room=str(error), is_unknown=True)
            raise error from None  # The first error is more informative.
        if not response.ids:
            return _after_refusal(claim, error, is_invalid)._replace(seconds=seconds)
    return _outcome_of(claim, response)


def _after_refusal(claim: ClaimedBatch, error: QuorateError, is_invalid: bool) -> Outcome:
    """Returns the outcome of a batch that the cluster, or a proxy, has refused as a whole."""
    first, ids = claim.rows[0], [row.id for row in claim.rows]
    if error.code == OTHER_CELL:
        return Outcome(claim, {}, ids, no_room=str(error), is_misplaced=True)
    is_forbidden = error.status == FORBIDDEN and not _forbids_queue(str(error), first)
    if len(ids) == 1 and (is_invalid or is_forbidden):
        return Outcome(claim, {first.id: str(error)})
    if error.code == "spans_cells" and len({ordering_key_of(r.job).queue for r in claim.rows}) > 1:
        return Outcome(claim, {}, ids, no_room=str(error))  # Each queue gets its own batches.
    if is_invalid:
        return Outcome(claim, {}, ids, needs_smaller_batch=True)
    return Outcome(claim, {}, ids, no_room=str(error))


def _forbids_queue(detail: str, row: OutboxRow) -> bool:
    """Returns whether the error says that the relay's API key may not use the row's queue.

    The relay does not mark such a row as refused, because another relay may have a key for that
    queue.
    """
    queue = re.escape(
        ordering_key_of(row.job).queue
    )  # the node may put the tenant's name before it
    return re.match(rf"this key is not for queue .([^.]+\.)?{queue}., ", detail) is not None


async def _submit(
    transport: Transport, claim: ClaimedBatch, rows: Sequence[OutboxRow]
) -> BatchAnswer:
    """Sends the batch, which the cluster accepts atomically."""
    headers = headers_of(claim.rows[0].job)
    if all(headers_of(row.job) == headers for row in claim.rows):
        rows = [row._replace(job=without_tenant_field(row.job)) for row in rows]
    else:  # An older relay has claimed the batch. The cluster refuses the rows that name a tenant.
        headers = {}
    if not rows and not tenant_of(claim.rows[0].job):
        headers = {}  # The cluster would refuse even an empty batch from outside any job.
    body = undo_ascii_escapes(f"[{','.join(map(text_now, rows))}]").encode()
    headers |= {"Idempotency-Key": claim.batch, NUMBER_HEADER: claim.batch.rpartition(".")[2]}
    if "." in (queue := ordering_key_of(claim.rows[0].job).queue):
        headers[QUEUE_HEADER] = quote(queue[:QUEUE_CHARACTERS_MAX])  # Only that cell has the key.
    response = await transport.submit_stored_batch(body, headers)
    try:
        return _decode_answer(response.body)
    except msgspec.MsgspecError as error:
        raise QuorateError(f"the node's answer to a batch is malformed: {error}") from error


def _outcome_of(claim: ClaimedBatch, response: BatchAnswer) -> Outcome:
    if len(response.ids) != len(claim.rows):
        raise QuorateError(
            "the response to a batch from the outbox is inconsistent: the node answered "
            f"{len(response.ids)} ids for {len(claim.rows)} jobs"
        )
    refused: dict[int, str] = {}
    for item in response.errors:
        row = claim.rows[item.index]
        if item.code not in NO_ROOM and not _forbids_queue(item.detail, row):
            pointer = (item.pointer or "").removeprefix(f"/{item.index}") or None
            detail = item.detail
            if item.code == PayloadTooLarge.code:
                detail = f"{detail.partition(': ')[0]}: {SMALLER}"
            problem = {"code": item.code, "detail": detail, "pointer": pointer}
            refused[row.id] = str(error_from_problem(0, problem))
    retry_ids = [
        row.id
        for row, job_id in zip(claim.rows, response.ids, strict=True)
        if job_id is None and row.id not in refused
    ]
    return Outcome(claim, refused, retry_ids)


def text_now(row: OutboxRow) -> str:
    """Returns the job's JSON, with its delay reduced by the time that it spent in the outbox."""
    try:
        _decode_single_value(row.job)
    except UNREADABLE:  # An edited row could otherwise be read as two jobs.
        return "null"
    if not any(name in row.job for name in TIMES):
        return row.job
    try:
        return _with_remaining_delay(row)
    except UNREADABLE:  # The cluster will report the error.
        return row.job


def _with_remaining_delay(row: OutboxRow) -> str:
    fields: dict[str, Any] = _decode_fields(row.job)
    delay_seconds = None
    if "delay_seconds" in fields:
        requested_delay = msgspec.json.decode(fields["delay_seconds"], type=float)
        delay_seconds = requested_delay - max(0.0, row.age_seconds)
    elif "run_at" in fields:
        timestamp = msgspec.json.decode(fields["run_at"], type=datetime).timestamp()
        if timestamp > time.time() + NEAR_SECONDS:
            return row.job
        del fields["run_at"]
        delay_seconds = timestamp - time.time()
    if delay_seconds is None:
        return row.job
    fields["delay_seconds"] = round(max(0.0, delay_seconds), 3)
    return msgspec.json.encode(fields).decode()
