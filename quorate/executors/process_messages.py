"""The messages between a worker and its pool processes, which use a socket pair.

Each message is a length-prefixed MessagePack array. Payloads and results stay JSON text, and
nothing is pickled.
"""

import socket
import struct
from contextlib import suppress
from typing import Any

import msgspec

from ..application.context import StopReason
from ..wire import decoders
from ..wire.durable_values import RefusedResult
from ..wire.schedule_logical_time import LogicalTime

LENGTH_PREFIX = struct.Struct("!I")


class Initialize(msgspec.Struct, array_like=True, tag="begin"):
    """The first message to a process: which modules to import, and its settings."""

    modules: list[str]
    main_path: str  # the file of the worker's `__main__`
    search_path: list[str]
    log_level: int
    log_json: bool = False
    log_prints: bool = False
    limits: dict[str, int] = {}
    nodes: list[str] = []  # the nodes of the worker's application
    environment: dict[bytes, bytes] | None = None  # None keeps the variables of the process.
    folder: bytes = b""  # the worker's working directory
    sandbox: Any = None  # the `Policy` of the sandbox, if there is one
    log_capture: bool = True
    follow_members: bool = True  # that option of the worker's application


class Run(msgspec.Struct, array_like=True, tag="run"):
    """Runs one attempt. `left_seconds` is the time until its timeout, or 0 for none."""

    module: str
    name: str
    job_number: int
    attempt: int
    queue: str
    failures: int
    max_retries: int
    worker_id: str
    left_seconds: float
    payload: bytes
    checkpoint: bytes = b""
    secrets: tuple[str, ...] = ()  # the secret values in the payload, for masking
    trace_seed: str = ""
    trace_below: int = 0
    origin: str = ""
    logical_time: LogicalTime | None = None
    public_id: str | None = None
    feeds_job: bool = True  # An external engine is not told, and must assume so.
    stops_for_result: bool = False
    as_parent: str = ""
    may_leave_early: bool = False
    has_locks: bool = False
    has_past: bool = False  # Earlier attempts have saved steps or waits.
    hides_logical_time: bool = False
    keeps_types: bool = True  # An external engine reports only JSON.
    feeds_with_types: bool = False
    payload_types: str = ""
    progress_timeout_seconds: float | None = None


class Stop(msgspec.Struct, array_like=True, tag="stop"):
    """Stops the running job: `ctx.cancelled` becomes true."""

    reason: StopReason = "cancelled"
    has_saved_step: bool = False  # The process and the worker must agree whether the job resumes.
    has_resume_point: bool = False


class ShutdownRequested(msgspec.Struct, array_like=True, tag="leaving"):
    """The worker is shutting down: `ctx.shutdown_requested` becomes true."""


class AskToLeave(msgspec.Struct, array_like=True, tag="ask_to_leave"):
    """See `Context._ask_to_leave`."""


class StoreResponse(msgspec.Struct, array_like=True, tag="told"):
    """The cluster's JSON response to the `StoreRequest` with this number. With `later_ms`, the
    error is a RetryLater with that delay."""

    number: int
    answer: bytes
    error: str = ""
    later_ms: int | None = None


class CheckWaits(msgspec.Struct, array_like=True, tag="look"):
    """Tells the process that one of its durable waits may have ended."""

    news: bytes = b""  # The records that came with the wake-up.


class Ready(msgspec.Struct, array_like=True, tag="ready"):
    """The process has imported the tasks, or `error` says why it could not."""

    error: str = ""
    process_cpu_us: int = 0


class ProgressReport(msgspec.Struct, array_like=True, tag="progress"):
    fraction: float | None
    message: str | None


class LogLine(msgspec.Struct, array_like=True, tag="line"):
    """A line for the job's log."""

    text: str


class TimeoutStack(msgspec.Struct, array_like=True, tag="where"):
    """The function's stack at the time of its timeout."""

    text: str


class StreamChunk(msgspec.Struct, array_like=True, tag="piece"):
    """A stream chunk as JSON text. None means that the step restarts, so its chunks are invalid."""

    text: bytes | None
    step: bytes = b""


class Checkpoint(msgspec.Struct, array_like=True, tag="checkpoint"):
    """The job's latest checkpoint, encoded."""

    state: bytes


class CostReport(msgspec.Struct, array_like=True, tag="used"):
    """The job's actual cost for the rate limit of a key."""

    key: str
    amount: int


class UsageReport(msgspec.Struct, array_like=True, tag="measured"):
    """The job's resource usage, which is sent just before its end."""

    cpu_us: int
    memory_bytes: int
    process_cpu_us: int  # since the start of the process


class StoreRequest(msgspec.Struct, array_like=True, tag="ask"):
    """A request to the step store: a move (`move`, an `AnyMove` as JSON), a read of the job's
    `metadata`, `Store.begin` with `begin_release`, or else a journal read."""

    job_number: int
    attempt: int
    number: int
    move: bytes = b""
    after: int = 0
    news: bool = False
    metadata: bool = False
    begin_release: str | None = None


class DeadlinePostponed(msgspec.Struct, array_like=True, tag="deadline_postponed"):
    """Says whether the durable function is running a step that has an undo."""

    is_postponed: bool


class Suspended(msgspec.Struct, array_like=True, tag="left"):
    """The durable function is suspended, and the cluster has recorded that."""


class Returned(msgspec.Struct, array_like=True, tag="returned"):
    """The function has returned in time, so the job completes even if its process is killed while
    it waits for its children. `Done` follows."""

    output: bytes | None
    output_types: str = ""


class ResumePoint(msgspec.Struct, array_like=True, tag="resume_point"):
    """A durable function without retries has saved progress, from which it can resume."""


class KilledChildren(msgspec.Struct, array_like=True, tag="killed_children"):
    """The processes that the function left running could not finish."""


class LeaveEarly(msgspec.Struct, array_like=True, tag="leave_early"):
    """The stopping worker can hand the job back. See `Context._leave_early`."""

    may_finish: bool = False


class PublicIdRead(msgspec.Struct, array_like=True, tag="public_id_read"):
    """The function has read its job's public id."""


class LockWait(msgspec.Struct, array_like=True, tag="lock_wait"):
    """The function frees (+1) or reclaims (-1) its slot, because of a lock."""

    more: int


class ProgressPause(msgspec.Struct, array_like=True, tag="progress_pause"):
    """The function's waits pause (+1) or resume (-1) the timer of its progress timeout."""

    more: int


class ReplayProgress(msgspec.Struct, array_like=True, tag="replay_progress"):
    """The function has reported progress during its replay, which only restarts that timer."""


class ChildWait(msgspec.Struct, array_like=True, tag="child_wait"):
    """The function has started or stopped waiting for a child that may have its own session, and
    would then outlive the pool process."""

    pid: int
    is_awaited: bool


class Done(msgspec.Struct, array_like=True, tag="done"):
    """The job has completed. `output` is JSON text, or None if the function returned None."""

    output: bytes | None
    has_seen_stop: bool = False
    output_types: str = ""


class Failed(msgspec.Struct, array_like=True, tag="failed"):
    error_type: str
    message: str
    retryable: bool
    traceback: str
    retry_after_ms: int | None
    postpones: bool = False
    is_outage: bool = False
    keeps_backoff: bool = False


class Halted(msgspec.Struct, array_like=True, tag="halted"):
    """The job was stopped during a durable call, or has finished its clean-up."""


class Restarted(msgspec.Struct, array_like=True, tag="again"):
    """The function has raised `BeginAgain` with this payload."""

    payload: bytes
    payload_types: str = ""


class Refused(msgspec.Struct, array_like=True, tag="refused"):
    """The function has returned a result for which its job must stop."""

    refusal: RefusedResult


Ended = Done | Failed | Halted | Restarted | Refused
ToProcess = Initialize | Run | Stop | ShutdownRequested | AskToLeave | StoreResponse | CheckWaits
ToWorker = (
    Ready
    | ProgressReport
    | LockWait
    | ProgressPause
    | ReplayProgress
    | LogLine
    | TimeoutStack
    | StreamChunk
    | Checkpoint
    | CostReport
    | UsageReport
    | ResumePoint
    | KilledChildren
    | LeaveEarly
    | PublicIdRead
    | StoreRequest
    | DeadlinePostponed
    | Suspended
    | Returned
    | ChildWait
    | Ended
)

_encoder = msgspec.msgpack.Encoder()
decode_to_process = decoders.msgpack_decoder(ToProcess).decode
decode_to_worker = decoders.msgpack_decoder(ToWorker).decode


def encode_frame(message: Any) -> bytes:
    """Encodes a message with its length prefix."""
    body = _encoder.encode(message)
    return LENGTH_PREFIX.pack(len(body)) + body


def receive(link: socket.socket) -> bytes | None:
    """Blocks until a message arrives, and returns it undecoded. Returns None once the other end has
    closed the socket."""
    head = _read_exactly(link, LENGTH_PREFIX.size)
    return _read_exactly(link, *LENGTH_PREFIX.unpack(head)) if head else None


def _read_exactly(link: socket.socket, count: int) -> bytes:
    parts = bytearray()
    while len(parts) < count:
        part = b""
        with suppress(ConnectionError):  # The other end closed the socket with unread data.
            part = link.recv(count - len(parts))
        if not part:
            return b""
        parts += part
    return bytes(parts)
