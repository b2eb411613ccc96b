"""What a worker and the processes of its pool say to each other, over a pair of sockets.

Each message is a MessagePack array behind its length. Payloads and results stay the JSON text that
the cluster knows: nothing of Python's own goes through here.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec

from ..application.context import StopReason

LENGTH = struct.Struct("!I")


class Begin(msgspec.Struct, array_like=True, tag="begin"):
    """The first message: where the tasks are, and how the worker logs."""

    modules: list[str]
    main_path: str  # of the one that is `__main__` in the worker
    search_path: list[str]
    log_level: int
    log_json: bool = False
    log_prints: bool = False
    limits: dict[str, int] = {}
    nodes: list[str] = []  # of the application, as the worker was told
    measures: bool = False  # what jobs use
    is_forked: bool = False  # the process is a copy of the worker, with the application loaded
    mark: str = ""  # NAME=VALUE, by which the watchdog finds the programs that tasks start


class Run(msgspec.Struct, array_like=True, tag="run"):
    """One attempt. `left_seconds` until its timeout; 0: none."""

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
    secrets: tuple[str, ...] = ()  # within the payload
    trace_seed: str = ""
    trace_below: int = 0
    origin: str = ""


class Stop(msgspec.Struct, array_like=True, tag="stop"):
    """The job shall end: `ctx.cancelled` becomes true."""

    reason: StopReason = "cancelled"


class Leaving(msgspec.Struct, array_like=True, tag="leaving"):
    """The worker wants to stop: `ctx.shutdown_requested` becomes true."""


class Told(msgspec.Struct, array_like=True, tag="told"):
    """What the cluster has answered to an `Ask` of this number, as JSON. `later_ms`: the error is
    that it was asked too early by that."""

    number: int
    answer: bytes
    error: str = ""
    later_ms: int | None = None


class Look(msgspec.Struct, array_like=True, tag="look"):
    """Something may have ended that the function waits for."""


class Ready(msgspec.Struct, array_like=True, tag="ready"):
    """The tasks are imported; `error` says why they could not be."""

    error: str = ""


class ProgressReport(msgspec.Struct, array_like=True, tag="progress"):
    fraction: float | None
    message: str | None


class Line(msgspec.Struct, array_like=True, tag="line"):
    """Of the job's log."""

    text: str


class Where(msgspec.Struct, array_like=True, tag="where"):
    """What the function was doing when its time was up."""

    text: str


class Piece(msgspec.Struct, array_like=True, tag="piece"):
    """Of the result, as JSON text. None: the step begins again, and what it has sent is void."""

    text: bytes | None
    step: bytes = b""


class Checkpoint(msgspec.Struct, array_like=True, tag="checkpoint"):
    """How far the job has come, as it is stored."""

    state: bytes


class Used(msgspec.Struct, array_like=True, tag="used"):
    """What the job has cost under the rate of a key."""

    key: str
    amount: int


class Measured(msgspec.Struct, array_like=True, tag="measured"):
    """What the job has used, just before its end."""

    cpu_us: int
    memory_bytes: int


class Ask(msgspec.Struct, array_like=True, tag="ask"):
    """What a function says of its steps (`said`, a `Said` as JSON), or wants to know of them."""

    job_number: int
    attempt: int
    number: int
    said: bytes = b""
    after: int = 0
    news: bool = False


class Left(msgspec.Struct, array_like=True, tag="left"):
    """The function waits without a process from now on, and the cluster knows it."""


class Done(msgspec.Struct, array_like=True, tag="done"):
    """`output` is JSON text, None for a function that returned nothing."""

    output: bytes | None


class Failed(msgspec.Struct, array_like=True, tag="failed"):
    error_type: str
    message: str
    retryable: bool
    traceback: str
    retry_after_ms: int | None
    postpones: bool = False


class Halted(msgspec.Struct, array_like=True, tag="halted"):
    """It was told to stop while it waited for a call of its context."""


class Again(msgspec.Struct, array_like=True, tag="again"):
    """The function begins anew, with this payload."""

    payload: bytes


Ended = Done | Failed | Halted | Again
ToProcess = Begin | Run | Stop | Leaving | Told | Look
ToWorker = (
    Ready
    | ProgressReport
    | Line
    | Where
    | Piece
    | Checkpoint
    | Used
    | Measured
    | Ask
    | Left
    | Ended
)

_encoder = msgspec.msgpack.Encoder()
read_by_process = msgspec.msgpack.Decoder(ToProcess).decode
read_by_worker = msgspec.msgpack.Decoder(ToWorker).decode


def framed(message: Any) -> bytes:
    """As it goes over the socket."""
    body = _encoder.encode(message)
    return LENGTH.pack(len(body)) + body
