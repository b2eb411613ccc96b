"""The queue of a worker's outgoing reports, including all unacknowledged results.

A result is removed only when the cluster has committed or refused it. After a reconnect all results
are resent, and their attempt numbers fence out stale ones. Use it only on the event loop,
except for `log`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import zip_longest
from operator import call, itemgetter
from typing import Any, NamedTuple

from msgspec.structs import astuple

from ..application.attempts.attempt_log_buffer import LOG_BYTES_MAX
from ..clients.texts import escape_surrogates
from ..clients.texts.log_masking import register_log_mask
from ..clients.texts.secret_masking import SecretMask
from ..wire.frames import encode
from ..wire.frames.from_worker import MeasuredItem
from .actual_cost_reporting import CostOutbox
from .durable_step_frames import StepOutbox
from .frame_decoding import AttemptKey
from .stream_chunk_sender import ChunkOutbox

FRAME_BYTES_MAX = 512 * 1024
ITEM_OVERHEAD_BYTES = 32
LIVE_LOG_CHARS_MAX = 1024 * 1024  # per report interval
REPORT_INTERVAL_SECONDS = 0.1  # progress and live log lines may wait this long

# The kind of a success without output or log. The other kinds are named after their frames.
NO_OUTPUT = "no output"

Item = tuple[Any, ...]  # starts with job_id, attempt
Progress = tuple[float | None, str | None]
_key_of = itemgetter(0, 1)


MEASUREMENTS_PER_FRAME = 10_000
UNSENT_WAITS_MS = 1_000

CHECKPOINT_INTERVAL_SECONDS = 1.0
EARLY_SECONDS = 0.01  # tolerance for a timer that fires early
CHECKPOINTS_AT_ONCE = 100  # in a frame

Checkpoint = tuple[int, int, bytes]  # job id, attempt, state


class Result(NamedTuple):
    """One outcome: `kind` is done, failed or released."""

    kind: str
    item: Item

    @property
    def key(self) -> AttemptKey:
        return self.item[0], self.item[1]


def _text_bytes(item: Item) -> int:
    """Returns the size of the item's output, message and log."""
    return sum(len(value) for value in item[2:] if isinstance(value, (str, bytes)))


def _completed_frame(seq: int, items: list[Item], credit: int) -> bytes:
    """Encodes successes as a columnar frame. A column that is empty for all of them is left out."""
    job_ids, attempts, *texts = zip_longest(*items)  # Only an item with types has a fifth field.
    outputs, logs, *types = texts or ((), ())
    columns = (outputs if any(outputs) else None, logs if any(logs) else None)
    return encode(("completed", seq, job_ids, attempts, *columns, credit, *types))


def _empty_queues() -> dict[str, list[Item]]:
    """Returns empty queues by kind of result. NO_OUTPUT, the most common kind, holds only
    keys."""
    return {NO_OUTPUT: [], "done": [], "failed": [], "released": []}


class ReportQueue:
    """Buffers results, credit, progress and logs until a link sends them."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self.columns = False  # whether the link has offered to send successes in columns
        self.held: set[AttemptKey] = set()  # results that are not acknowledged yet
        self.mask = SecretMask()  # hides the secrets of all jobs, but only in text for people
        register_log_mask(self.mask)
        self._queued = _empty_queues()
        self._text_bytes = 0
        self._credit = 0
        self._seq = 0
        self._unacked: dict[int, tuple[str, list[Item]]] = {}
        self._progress: dict[AttemptKey, Progress] = {}
        # job_id, attempt, text, and True if it is the whole log. Any thread may append.
        self._log: deque[Item] = deque()
        self._log_chars = 0
        self._has_report_timer = False
        self.checkpoints = CheckpointOutbox(self.wake)
        self.stream_chunks = ChunkOutbox(self.wake)
        self.measures = UsageOutbox()
        self.steps = StepOutbox(self.wake, self.mask)
        self.costs = CostOutbox(self.wake)
        self.overrunning: set[AttemptKey] = set()  # told to stop, but still running
        self._overruns_reported = True
        self._emptied: asyncio.Event | None = None

    @property
    def has_unacknowledged(self) -> bool:
        """Whether any sent frame is unacknowledged."""
        return (
            bool(self._unacked)
            or self.stream_chunks.has_unacknowledged
            or self.steps.has_unacknowledged
            or bool(self.costs.unacknowledged)
        )

    # -- filling -------------------------------------------------------------------------------

    def add_success(
        self,
        key: AttemptKey,
        output: bytes | None,
        log: str | None,
        types: str = "",
        *,
        frees_slot: bool = False,
    ) -> None:
        """Queues a success, and wakes the link that sends it, usually `WebSocketLink._write`."""
        self._credit += frees_slot
        if output is None and log is None:
            if not (queued := self._queued[NO_OUTPUT]):
                self.wake.set()
            queued.append(key)
            self.held.add(key)
            return
        if log is not None and self.mask.knows_any:
            log = self.mask(log)
        queued = self._queued["done"]
        if not queued:
            self.wake.set()
        if log is not None:
            log = escape_surrogates(log)
            self._text_bytes += len(log)
        job_id, attempt = key
        item = (job_id, attempt, output, log)
        queued.append((*item, types) if types else item)
        self.held.add(key)
        if output is not None:
            self._text_bytes += len(output) + (len(types) if types else 0)

    def add_failure(
        self,
        key: AttemptKey,
        error_type: str,
        message: str,
        retryable: bool,
        log: str | None,
        retry_after_ms: int | None = None,
        *,
        postpones: bool = False,
        is_outage: bool = False,
        shares_call: bool = False,
        keeps_backoff: bool = False,
    ) -> None:
        """Queues a failure. `retry_after_ms` is the requested retry delay. With `postpones`, the
        job is deferred and no failure is counted. With `is_outage`, circuit breakers count it.
        With `shares_call`, another job of its batch stands for the failed call. With
        `keeps_backoff`, the job waits for its backoff if that is longer than the delay."""
        log = None if log is None else escape_surrogates(self.mask(log))
        item: Item = (
            *key,
            escape_surrogates(error_type),
            escape_surrogates(self.mask(message)),
            retryable,
            log,
        )
        if postpones:
            item = (*item, retry_after_ms, True)
        elif keeps_backoff:
            item = (*item, retry_after_ms, False, is_outage, shares_call, True)
        elif shares_call:
            item = (*item, retry_after_ms, False, is_outage, True)
        elif is_outage:
            item = (*item, retry_after_ms, False, True)
        elif retry_after_ms is not None:
            item = (*item, retry_after_ms)
        self._add("failed", item, key)

    def released(self, key: AttemptKey) -> None:
        """Queues the return of an unfinished attempt to the cluster."""
        self._add("released", key, key)

    def _add(self, kind: str, item: Item, key: AttemptKey) -> None:
        self._queued[kind].append(item)
        self._text_bytes += _text_bytes(item)
        self.held.add(key)
        self.wake.set()

    def overrun(self, key: AttemptKey) -> None:
        """Reports that an attempt is still running after it was told to stop, so that no retry runs
        concurrently."""
        self.overrunning.add(key)
        self._overruns_reported = False
        self.wake.set()

    def ended(self, key: AttemptKey) -> None:
        """Notes that a stopped attempt has ended, and withdraws its overrun report."""
        if key in self.overrunning:
            self.overrunning.discard(key)
            self._overruns_reported = False
            self.wake.set()
        if key not in self.held:
            self.checkpoints.forget((key,))
            self.measures.forget((key,))

    def credit(self, count: int) -> None:
        """Grants credit for `count` free slots. A negative count is deducted from later credit."""
        if not self._credit:
            self.wake.set()
        self._credit += count

    def progress(self, key: AttemptKey, fraction: float | None, message: str | None) -> None:
        """Queues a progress report, which replaces the job's previous one."""
        self._progress[key] = (
            fraction,
            None if message is None else escape_surrogates(self.mask(message)),
        )
        self._arm_reports()

    def checkpoint(self, key: AttemptKey, state: bytes) -> None:
        """Queues a checkpoint."""
        self.checkpoints.put(key, state)

    def log(
        self, key: AttemptKey, text: str, on_loop: Callable[[Callable[[], None]], None] = call
    ) -> None:
        """Queues a live log line. Excess lines are dropped, but the durable log still keeps its
        end.

        Any thread may call this, if `on_loop` passes a call to the event loop. Waking the loop
        costs more than the line itself, so that happens only once in a report interval."""
        text = escape_surrogates(self.mask(text)[-LOG_BYTES_MAX:])
        self._log_chars += len(text) + ITEM_OVERHEAD_BYTES
        if self._log_chars > LIVE_LOG_CHARS_MAX:
            return
        self._log.append((key[0], key[1], text))
        if not self._has_report_timer:
            on_loop(self._arm_reports)

    def _take_log(self) -> list[Item]:
        """Removes the queued lines. A line that a thread adds meanwhile stays queued."""
        return [self._log.popleft() for _ in range(len(self._log))]

    def resend_logs(self, texts: Mapping[AttemptKey, str]) -> None:
        """Queues the whole logs of these attempts, for a node that has not received them."""
        other_lines = [item for item in self._take_log() if _key_of(item) not in texts]
        whole = [(*key, escape_surrogates(self.mask(text)), True) for key, text in texts.items()]
        self._log.extendleft(reversed(whole + other_lines))
        if texts:
            self._arm_reports()

    def _arm_reports(self) -> None:
        """Wakes the link within the report interval. An earlier round does not cancel the timer,
        because a busy worker would then create one for each round."""
        if not self._has_report_timer:
            self._has_report_timer = True
            asyncio.get_running_loop().call_later(REPORT_INTERVAL_SECONDS, self._on_report_timer)

    def _on_report_timer(self) -> None:
        self._has_report_timer = False
        self.wake.set()

    # -- emptying: the stream ------------------------------------------------------------------

    def take_frames(self) -> list[bytes]:
        """Empties the queue into encoded frames. The leader receives results in
        `WorkerConnection._on_results`, and this queue holds them until `ack`."""
        self.wake.clear()
        frames = [*self.steps.frames(self._next_seq)] if self.steps.has_unsent else []
        if self.costs.unsent:
            frames += self.costs.frames(self._next_seq)
        if self.checkpoints:
            pending = self.checkpoints.take(self.held)
            for start in range(0, len(pending), CHECKPOINTS_AT_ONCE):
                frames.append(encode(("checkpoint", pending[start : start + CHECKPOINTS_AT_ONCE])))
        if self.measures:
            frames += self.measures.frames(self.held)
        if self.stream_chunks:
            frames += self.stream_chunks.frames(self._next_seq)
        lines = self._take_log() if self._log else []
        if lines and (done := self._queued["done"]):  # A result carries its attempt's log.
            ended = {item[:2] for item in done if item[3]}
            lines = [line for line in lines if line[:2] not in ended]
        self._add_results(frames)
        if not self._overruns_reported:
            self._overruns_reported = True
            frames.append(encode(("over", list(self.overrunning))))
        if self._progress or lines:
            frames += self._report_frames(lines)
        self._log_chars = 0
        return frames

    def _add_results(self, frames: list[bytes]) -> None:
        """Appends the result frames. The first of them also carries the credit. Successes go in
        `Completed` frames, or in `Done` frames if the link does not use columns."""
        self._merge_successes(always=not self.columns)
        credit, self._credit = max(self._credit, 0), min(self._credit, 0)
        for kind, queued in self._queued.items():
            if not queued:
                continue
            for items in self._split_into_frames(queued):
                self._seq += 1
                self._unacked[self._seq] = (kind, items)
                if kind == NO_OUTPUT or (kind == "done" and self.columns):
                    frames.append(_completed_frame(self._seq, items, credit))
                else:
                    frames.append(encode((kind, self._seq, items, credit)))
                credit = 0
            self._queued[kind] = []
        self._text_bytes = 0
        if credit:
            frames.append(encode(("credit", credit)))

    def _merge_successes(self, *, always: bool) -> None:
        """Moves the successes without output to the other successes, so that they share a frame.
        Unless `always` is set, it does so only if there are other successes."""
        if always or self._queued["done"]:
            self._queued["done"] += [(*key, None, None) for key in self._queued[NO_OUTPUT]]
            self._queued[NO_OUTPUT] = []

    def _next_seq(self) -> int:
        self._seq += 1
        return self._seq

    def _split_into_frames(self, items: list[Item]) -> Iterator[list[Item]]:
        if self._text_bytes + len(items) * ITEM_OVERHEAD_BYTES <= FRAME_BYTES_MAX:
            yield items
            return
        chunk: list[Item] = []
        size = 0
        for item in items:
            item_bytes = _text_bytes(item) + ITEM_OVERHEAD_BYTES
            if chunk and size + item_bytes > FRAME_BYTES_MAX:
                yield chunk
                chunk, size = [], 0
            chunk.append(item)
            size += item_bytes
        yield chunk

    def _report_frames(self, lines: list[Item]) -> list[bytes]:
        """Returns the progress and log frames."""
        frames = []
        if self._progress:
            reports = [(*key, *report) for key, report in self._progress.items()]
            frames.append(encode(("progress", reports)))
            self._progress = {}
        while lines:
            size, end = 0, 0
            while end < len(lines) and (end == 0 or size < FRAME_BYTES_MAX):
                size += len(lines[end][2]) + ITEM_OVERHEAD_BYTES
                end += 1
            frames.append(encode(("log", lines[:end])))
            lines = lines[end:]
        return frames

    def ack(self, seq: int, stale: Container[int] = ()) -> None:
        """Releases the results of frame `seq`, which the cluster has acknowledged."""
        frame = self._unacked.pop(seq, None)
        if frame is not None:
            kind, items = frame
            self.held.difference_update(items if kind == NO_OUTPUT else map(_key_of, items))
            if self.checkpoints:
                self.checkpoints.forget(map(_key_of, items))
            if self.measures:
                self.measures.forget(map(_key_of, items))
            self._check_empty()
        elif seq in self.costs.unacknowledged:
            self.costs.ack(seq, stale)
        else:
            self.stream_chunks.ack(seq)

    def restart(self, stale: Iterable[AttemptKey], credit: int) -> None:
        """Queues all unacknowledged results again after a reconnect, except the stale ones.

        `credit` replaces all earlier credit, because a new node starts counting at zero.
        """
        queued = _empty_queues()
        for kind, items in self._unacked.values():
            queued[kind] += items
        for kind, items in self._queued.items():
            queued[kind] += items
        self._unacked = {}
        stale_keys = {(job_id, attempt) for job_id, attempt in stale}
        self._queued = {
            kind: [item for item in items if (item[0], item[1]) not in stale_keys]
            for kind, items in queued.items()
        }
        self._text_bytes = sum(_text_bytes(i) for items in self._queued.values() for i in items)
        self.held = {(item[0], item[1]) for items in self._queued.values() for item in items}
        self._credit = credit
        self.checkpoints.forget(stale_keys)
        self.checkpoints.resend()
        self.measures.forget(stale_keys)
        self.measures.resend()
        self.stream_chunks.resend()
        self._overruns_reported = not self.overrunning
        self.wake.set()
        self._check_empty()

    # -- emptying: the long-poll twin ----------------------------------------------------------

    def take_overruns(self) -> bool:
        """Returns whether the set of overrunning attempts has changed. The cluster must learn that
        soon, or it starts retries beside them."""
        has_changed, self._overruns_reported = not self._overruns_reported, True
        return has_changed

    def take(
        self,
    ) -> tuple[list[Result], dict[AttemptKey, Progress], dict[AttemptKey, dict[str, Any]]]:
        """Takes the queued results, progress and log lines for polling. A result is held until
        `release_acknowledged`."""
        self.wake.clear()
        self._merge_successes(always=True)
        results = [Result(kind, item) for kind, items in self._queued.items() for item in items]
        self._queued = {kind: [] for kind in self._queued}
        self._text_bytes = self._credit = 0
        progress, self._progress = self._progress, {}
        lines: dict[AttemptKey, dict[str, Any]] = {}
        for job_id, attempt, text, *is_all in self._take_log():
            pending = lines.get((job_id, attempt))
            if pending is not None:
                pending["text"] += f"\n{text}"
            else:
                lines[job_id, attempt] = {"text": text, **({"is_all": True} if is_all else {})}
        self._log_chars = 0
        return results, progress, lines

    def release_acknowledged(self, key: AttemptKey) -> None:
        """Releases a result for which the cluster has answered."""
        self.held.discard(key)
        self.checkpoints.forget((key,))
        self.measures.forget((key,))
        self._check_empty()

    # -- leaving -------------------------------------------------------------------------------

    def _check_empty(self) -> None:
        if self._emptied is not None and not self.held:
            self._emptied.set()

    async def wait_empty(self) -> None:
        """Returns once every result is acknowledged."""
        if self.held:
            self._emptied = asyncio.Event()
            await self._emptied.wait()


def _trimmed(item: MeasuredItem) -> tuple[int, ...]:
    """Returns the item's fields, without the rare last ones if they are unset."""
    fields = astuple(item)
    return fields if any(fields[-3:]) else fields[:-3]


class UsageOutbox:
    """Buffers the resource usage of attempts, which is sent just before their results. A
    measurement is kept until the result is acknowledged, because the link may break first. Use it
    only on the event loop."""

    def __init__(self) -> None:
        self._measurements: dict[AttemptKey, MeasuredItem] = {}
        self._unsent_waits_ms: dict[AttemptKey, int] = {}  # See `put_wait`.
        self._unsent: dict[AttemptKey, None] = {}

    def __bool__(self) -> bool:
        return bool(self._measurements)

    def put(self, key: AttemptKey, cpu_us: int, memory_bytes: int) -> None:
        """Adds a measurement. An attempt that runs in a thread and then on the loop reports
        twice."""
        item = self._unsent_item(key)
        item.cpu_us += cpu_us
        item.memory_bytes = max(item.memory_bytes, memory_bytes)

    def put_slotless(self, key: AttemptKey, seconds: float, took_seconds: float = 0.0) -> None:
        """Adds `seconds` without a slot. `took_seconds` is the attempt's total time, if it has
        ended."""
        item = self._unsent_item(key)
        item.slotless_ms += max(int(seconds * 1000), 0)
        item.took_ms = int(took_seconds * 1000)

    def put_wait(self, key: AttemptKey, seconds: float) -> None:
        """Adds a wait of a running attempt. Each report costs a log entry, so brief waits are sent
        only with the result, or once they add up to UNSENT_WAITS_MS."""
        wait_ms = max(int(seconds * 1000), 0)
        self._measurements.setdefault(key, MeasuredItem(*key, cpu_us=0)).slotless_ms += wait_ms
        unsent_ms = self._unsent_waits_ms.pop(key, 0) + wait_ms
        if unsent_ms < UNSENT_WAITS_MS:
            self._unsent_waits_ms[key] = unsent_ms
        else:
            self._unsent[key] = None

    def put_killed_children(self, key: AttemptKey) -> None:
        self._unsent_item(key).killed_children = True

    def put_public_id_read(self, key: AttemptKey) -> None:
        self._unsent_item(key).read_public_id = True

    def put_seen_stop(self, key: AttemptKey) -> None:
        self._unsent_item(key).saw_stop = True

    def _unsent_item(self, key: AttemptKey) -> MeasuredItem:
        """Returns the attempt's measurement for a change, which the next frame will send."""
        self._unsent[key] = None
        return self._measurements.setdefault(key, MeasuredItem(*key, cpu_us=0))

    def of(self, key: AttemptKey) -> MeasuredItem | None:
        """Returns the attempt's measurement, or None if nothing was measured."""
        return self._measurements.get(key)

    def frames(self, ended: set[AttemptKey]) -> list[bytes]:
        for key in sorted(self._unsent_waits_ms.keys() & ended):
            del self._unsent_waits_ms[key]
            self._unsent[key] = None
        items = [_trimmed(self._measurements[key]) for key in self._unsent]
        self._unsent.clear()
        parts = (
            items[start : start + MEASUREMENTS_PER_FRAME]
            for start in range(0, len(items), MEASUREMENTS_PER_FRAME)
        )
        return [encode(("measured", part)) for part in parts]

    def forget(self, keys: Iterable[AttemptKey]) -> None:
        for key in keys:
            self._measurements.pop(key, None)
            self._unsent_waits_ms.pop(key, None)
            self._unsent.pop(key, None)

    def resend(self) -> None:
        self._unsent = dict.fromkeys(self._measurements)


class CheckpointOutbox:
    """Buffers the checkpoints of running jobs, and sends the latest of each once a second.

    A result never overtakes an earlier checkpoint. After a reconnect all checkpoints are resent.
    Use the outbox only on the event loop. It sets `wake` when checkpoints are due.
    """

    def __init__(self, wake: asyncio.Event) -> None:
        self._wake = wake
        self._latest: dict[AttemptKey, bytes] = {}
        self._unsent: dict[AttemptKey, None] = {}
        self._next_at = 0.0  # on the loop's clock
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return bool(self._latest)

    def put(self, key: AttemptKey, state: bytes) -> None:
        """Replaces the attempt's previous checkpoint."""
        self._latest[key] = state
        self._unsent[key] = None
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(self._next_at, loop.time()), self._wake.set)

    def take(self, ended: Container[AttemptKey]) -> list[Checkpoint]:
        """Returns the checkpoints that are due, and those of attempts that have `ended`."""
        loop = asyncio.get_running_loop()
        is_due = loop.time() >= self._next_at - EARLY_SECONDS
        keys = [key for key in self._unsent if is_due or key in ended]
        for key in keys:
            del self._unsent[key]
        if is_due:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if keys:
                self._next_at = loop.time() + CHECKPOINT_INTERVAL_SECONDS
        return [(*key, self._latest[key]) for key in keys]

    def forget(self, keys: Iterable[AttemptKey]) -> None:
        """Drops the checkpoints of attempts whose results are acknowledged or no longer needed."""
        for key in keys:
            self._latest.pop(key, None)
            self._unsent.pop(key, None)

    def make_due(self) -> None:
        """Makes the pending checkpoints due at once."""
        self._next_at = 0.0
        self._wake.set()

    def resend(self) -> None:
        """Marks all checkpoints as unsent after a reconnect."""
        self._unsent = dict.fromkeys(self._latest)
        self._next_at = 0.0
