"""Sends the moves of durable functions to the leader over the worker's stream.

Completed steps that end in the same loop iteration share a frame `steps`. Other moves are batched
into requests (see step_store.py), each of which travels as a frame `moves`. Whatever the node
declines, or a lost link leaves unanswered, is repeated by HTTP.
"""

import asyncio
import math
from asyncio import get_running_loop
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import TYPE_CHECKING

from msgspec import Raw, Struct

from ..application.attempts.exception_reports import NO_MASK
from ..clients.texts.secret_masking import SecretMask
from ..wire.durable import FunctionStart, MoveAnswer, StepsAnswer
from ..wire.frames import encode
from ..wire.frames.from_node import Answered, Begun, Saved
from ..wire.frames.from_worker import MOVES_BYTES_MAX, STEPS_AT_ONCE
from ..wire.moves import AnyMove, CompletedMove
from .frame_decoding import AttemptKey

if TYPE_CHECKING:
    from .step_store import StepLink, WorkerStepStore


RESULT_BYTES_MAX = 64 << 10  # Larger results would delay other frames.
FRAME_BYTES_MAX = 512 << 10
EPOCH, MILLISECOND = datetime.fromtimestamp(0, UTC), timedelta(milliseconds=1)

Opened = tuple[StepsAnswer | None, bool]
Beginning = tuple[tuple[int, int] | tuple[int, int, str, bool], asyncio.Future[Opened]]
Item = tuple[int, int, int, bytes, bytes, int, int, int, *tuple[str, ...]]


class PendingMove(Struct):
    """A move in flight, with its sequence `number` and the future for its response."""

    store: WorkerStepStore
    move: AnyMove
    answer: asyncio.Future[MoveAnswer]
    number: int


class StepOutbox:
    """Queues the step frames of durable functions for the worker's WebSocket, and tracks each
    frame until the leader acknowledges it.

    The outbox sets the event `wake` when it has frames to send. Use it only on the event loop.
    """

    link: StepLink  # batches the moves that do not fit into a frame `steps`

    def __init__(self, wake: asyncio.Event, mask: SecretMask = NO_MASK) -> None:
        self.mask = mask
        self.is_connected = False  # whether a WebSocket takes the frames
        self.takes_moves = False  # whether its node takes the frame `moves`
        self.hold = JobLease()
        self._wake = wake
        self._ready: dict[WorkerStepStore, None] = {}  # stores with unsent moves
        self._unsent_begins: list[Beginning] = []
        self._unacked: dict[int, list[PendingMove]] = {}
        self._unacked_begins: dict[int, list[Beginning]] = {}
        self._unsent_requests: list[tuple[bytes, asyncio.Future[bytes]]] = []
        self._unanswered_requests: dict[int, asyncio.Future[bytes]] = {}

    @property
    def has_unsent(self) -> bool:
        """Whether there is anything to send."""
        return bool(self._ready or self._unsent_begins or self._unsent_requests)

    @property
    def has_unacknowledged(self) -> bool:
        """Whether any frame is unacknowledged."""
        return bool(self._unacked or self._unacked_begins or self._unanswered_requests)

    async def begin(self, key: AttemptKey, start: FunctionStart | None) -> Opened:
        """Announces an attempt's first step to the leader. Returns the job's empty journal, or None
        if it must be read by HTTP, and whether the cluster has committed `start`."""
        if not self.is_connected:
            return None, False
        answer: asyncio.Future[Opened] = asyncio.get_running_loop().create_future()
        item = key if start is None else (*key, start.release, start.clean_up)
        self._unsent_begins.append((item, answer))
        self._wake.set()
        return await answer

    async def post(self, body: bytes) -> bytes:
        """Sends the body of POST /v1/steps as a frame, and returns the body of the response. That
        is empty if the request must go by HTTP."""
        if not self.takes_moves or len(body) > MOVES_BYTES_MAX:
            return b""
        answer: asyncio.Future[bytes] = get_running_loop().create_future()
        self._unsent_requests.append((body, answer))
        self._wake.set()
        return await answer

    def add(self, store: WorkerStepStore) -> None:
        """Queues an attempt's step store, whose unsent moves go into the next frame. The store must
        have no move in flight."""
        if not self._ready:
            self._wake.set()
        self._ready[store] = None

    def frames(self, next_number: Callable[[], int]) -> Iterator[bytes]:
        """Yields the queued announcements, requests and completed steps as frames, and passes other
        moves to `link`. `next_number` supplies each frame's sequence number."""
        while self._unsent_requests:
            body, answer = self._unsent_requests.pop(0)
            seq = next_number()
            self._unanswered_requests[seq] = answer
            yield encode(("moves", seq, body))
        while self._unsent_begins:
            announcements, self._unsent_begins = (
                self._unsent_begins[:STEPS_AT_ONCE],
                self._unsent_begins[STEPS_AT_ONCE:],
            )
            seq = next_number()
            self._unacked_begins[seq] = announcements
            yield encode(("begin", seq, [item for item, _ in announcements]))
        ready, self._ready = self._ready, {}
        pending_moves, items, size = list[PendingMove](), list[Item](), 0
        for store in ready:
            if store.is_busy:  # A request has taken its moves since. Its answer wakes it again.
                continue
            job_id, attempt = store.key
            while store.waiting:
                move = store.waiting[0][0]
                if not isinstance(move, CompletedMove):
                    break
                if move.is_undo or move.facts or not isinstance(move.value, Raw):
                    break
                result = bytes(move.value)
                if (result_size := len(result)) > RESULT_BYTES_MAX:
                    break
                pending_moves.append(store.take())
                took_ms = round(move.seconds * 1000)
                name = move.name
                mark = move.result_mark
                item = job_id, attempt, store.number, name, result, move.began, took_ms, mark
                if move.types:
                    size += len(move.types)
                items.append((*item, move.types) if move.types else item)
                size += len(name) + result_size
                if len(items) == STEPS_AT_ONCE or size > FRAME_BYTES_MAX:
                    yield self._frame(next_number(), pending_moves, items)
                    pending_moves, items, size = [], [], 0
                    break  # The store's further moves wait for the response.
            if not store.is_busy:
                self.link.ask(store)
        if items:
            yield self._frame(next_number(), pending_moves, items)

    def _frame(self, seq: int, pending_moves: list[PendingMove], items: list[Item]) -> bytes:
        self._unacked[seq] = pending_moves
        return encode(("steps", seq, items))

    def take(self, frame: Saved | Begun | Answered) -> None:
        """Handles a response from the node."""
        if isinstance(frame, Saved):
            self._on_saved(frame)
            return
        if isinstance(frame, Answered):
            request = self._unanswered_requests.pop(frame.seq, None)
            if request is not None and not request.done():
                request.set_result(frame.body)
            return
        announcements = self._unacked_begins.pop(frame.seq, [])
        for (item, answer), created_ms, holds in zip(
            announcements, frame.created_ms, frame.holds, strict=False
        ):
            if not answer.done():
                key_seed = frame.key_seeds.get(item[0])
                journal = _empty_journal(created_ms, holds, key_seed) if created_ms else None
                answer.set_result((journal, frame.is_declared))

    def _on_saved(self, frame: Saved) -> None:
        """Resolves the saved steps. Those that got no number are resent in a request."""
        pending_moves, unsaved = self._unacked.pop(frame.seq, ()), []
        if 0 in frame.numbers:
            unsaved = [
                each
                for each, number in zip(pending_moves, frame.numbers, strict=False)
                if not number
            ]
        resending_stores, free = {pending.store for pending in unsaved}, self.link.free
        for pending, number in zip(pending_moves, frame.numbers, strict=False):
            if number and not pending.answer.done():
                pending.answer.set_result(MoveAnswer(number=number))
            if pending.store not in resending_stores:
                free(pending.store)
        if unsaved:
            self.link.send_request(unsaved)

    def close(self) -> None:
        """Resends everything unacknowledged by HTTP, because the link is lost."""
        self.is_connected = False
        self.takes_moves = False
        self.hold.lost()
        unsent = (answer for _, answer in self._unsent_requests)
        for request in chain(unsent, self._unanswered_requests.values()):
            if not request.done():
                request.set_result(b"")
        self._unsent_requests.clear()
        self._unanswered_requests.clear()
        announcements, self._unacked_begins = (
            [*self._unacked_begins.values(), self._unsent_begins],
            {},
        )
        self._unsent_begins = []
        for _, answer in chain.from_iterable(announcements):
            if not answer.done():
                answer.set_result((None, False))
        unacked, self._unacked = self._unacked, {}
        for pending_moves in unacked.values():
            self.link.send_request(pending_moves)
        ready, self._ready = self._ready, {}
        for store in ready:
            self.link.ask(store)


def _empty_journal(created_ms: int, holds: bool, key_seed: str | None) -> StepsAnswer:
    created_at = EPOCH + created_ms * MILLISECOND
    return StepsAnswer([], created_at=created_at, holds=holds, release_since=0, key_seed=key_seed)


# -- job lease -------------------------------------------------------------------------------------
# Tracks whether this worker still owns its jobs (its lease).
#
# If the cluster hears nothing from a worker for the TTL, it reassigns the worker's jobs. A process
# that was paused cannot tell, because the first frames that it reads afterwards are old.


class JobLease:
    """Tracks whether the worker certainly still owns its jobs, which the cluster reassigns after a
    silence of one TTL. All times are on the event loop's clock."""

    def __init__(self) -> None:
        self._max_silence_seconds = (
            math.inf
        )  # Half the TTL. A longer silence puts the lease in doubt.
        self._last_frame_at = 0.0
        self._lapsed_at = -math.inf  # the end of the last silence that was too long
        self.recoveries = 0  # how often the cluster has confirmed the lease after a doubt

    def note_frame(self, at: float) -> None:
        """Records that a frame arrived from the node at the time `at`. After a long silence the
        frame may be old, so the lease counts as lapsed."""
        if at - self._last_frame_at > self._max_silence_seconds:
            self._lapsed_at = at
        self._last_frame_at = at

    def confirmed(self, asked_at: float, ttl_seconds: float) -> None:
        """Renews the lease from `asked_at`, the time of a request to which the cluster has
        responded with the jobs that this worker has lost."""
        self.recoveries += not self.is_unbroken(asked_at)
        self._max_silence_seconds = (
            ttl_seconds / 2
        )  # Heartbeats in both directions are more frequent.
        self._last_frame_at, self._lapsed_at = asked_at, -math.inf

    def lost(self) -> None:
        """Notes that the link is lost, so the jobs may be reassigned before the TTL."""
        self._last_frame_at = -math.inf

    @property
    def is_connected(self) -> bool:
        return self._last_frame_at > -math.inf

    def is_unbroken(self, now: float) -> bool:
        """Returns whether there was no doubt since the registration. Any thread may call it."""
        return self.is_in_contact(now) and self._lapsed_at == -math.inf

    def is_in_contact(self, now: float) -> bool:
        return self.is_connected and now - self._last_frame_at <= self._max_silence_seconds

    def since(self) -> float:
        """Returns the time at which to assume that the worker owned a job that arrives now. It lies
        half a TTL in the past, because the assignment may have been delayed."""
        return get_running_loop().time() - self._max_silence_seconds

    def is_certainly_held(self, held_at: float) -> bool:
        """Returns whether a job that was owned at `held_at` is certainly still owned."""
        since = get_running_loop().time() - self._max_silence_seconds
        return held_at >= self._lapsed_at and self._last_frame_at >= since
