"""Durable functions: what their workers save, and how it is shown."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from msgspec import UNSET, Meta, Raw, UnsetType, field

from .base import Answer, JsonValue, Request, Time, choice
from .jobs import AttemptNumber, JobId, JobRequest
from .parsing.job_fields import YEAR_SECONDS, Label, LaterRequest
from .parsing.limits import COUNT_MAX
from .questions import Asked

STEPS_MAX = 10_000  # of a job
NAME_BYTES_MAX = 1_000  # as JSON
STEP_BYTES_MAX = 4 << 20  # of one result
JOB_BYTES_MAX = 64 << 20  # of all results of a job
MOVES_MAX = 1_000
WAIT_SECONDS_MAX = 10 * YEAR_SECONDS
CLEAN_UP_NAME = b'"(has clean-up)"'
CANCELLATION_NAME = b'"(cancelled)"'
# The first part of the name of an event that only a cancelled wait had got before `BeginAgain`.
UNCLAIMED_EVENT = "(unclaimed event)"
ONLY_DEAD_FROM_STEP = (
    "only a dead letter can be retried from a step: `quorate jobs clone ID --from STEP` has a copy "
    "of this job begin there"
)

Kind = Literal[
    "completed", "failed", "tried", "sleep", "slept", "wait", "call", "missed", "close", "leave",
    "again", "clean_up",
    "receive", "reply", "reject", "give_back", "publish", "close_mailbox",
]  # fmt: skip
Number = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
WaitNumber = Annotated[int, Meta(ge=0, le=(1 << 53) - 1)]
Seconds = Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)]
RoomPause = Annotated[
    float,
    Meta(
        description="If it is not 0, the cluster is short of room for step results. Start no step; "
        "read the job's steps again after this many seconds."
    ),
]


def _null() -> Raw:
    """As a default that the document of the API need not show, which it could not."""
    return Raw(b"null")


class Move(Request):
    """What an attempt has to tell, `number` by `number` from 1 on: what is repeated is booked once.

    `completed`, `failed` and `tried` are ends of a step, `value` what it returned or raised, and
    `seconds` how long it took; `pause`: so long until the next try, by itself. `sleep` and `wait`
    begin, for so many `seconds`. A sleep that had company tells when it has `slept`. A `wait` ends
    with one of `events`, with an answer to `question`, or when it is `missed`, which names it by
    `wait`, or is forgotten by `close`. `call` waits for the end of a new job, which `value`
    describes as a CallRequest; to `close` that cancels it. `leave`: nothing is left to do for so
    many seconds, unless others have ended more waits than `known`. `again`: the job begins anew,
    with `value` as its payload. `clean_up`: the function has steps to run when its job is
    cancelled. A cancellation then only adds a record of the kind `cancellation` and wakes the
    function, and the job ends when an attempt fails with the error type `cancelled`.

    `receive` is a `wait` for a message whose topic is among `events`. `reply` and `reject` answer
    the message whose id is `wait`, with `value`, and `give_back` makes it unread again if this
    attempt ends the job or begins again; with the id 0 it withdraws earlier `give_back` moves.
    With `known`, `give_back` is about the event in the record of that number: if this attempt
    begins again, the record is kept under the name `["(unclaimed event)", N]`.
    `publish` sets the state that `events` names to `value`. After `close_mailbox` messages are
    refused."""

    job_id: JobId
    attempt: AttemptNumber
    number: Number
    kind: Kind
    name: Annotated[Raw, Meta(description="Any JSON value by which the code finds it.")] = field(
        default_factory=_null
    )
    value: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    began: Number = 0
    seconds: Seconds = 0.0
    events: Annotated[list[Label], Meta(max_length=20)] = []
    wait: WaitNumber = 0
    known: Number = 0
    pause: Seconds | None = None
    question: Asked | None = None


class CallRequest(Request):
    """A job as POST /v1/jobs takes it. `undo` takes back what it has done if its caller fails for
    good; its payload is an object, to which the field `job` is added, as with `on_success`.
    `inherit`: what the job takes over from its caller; by default the metadata."""

    job: JobRequest
    undo: LaterRequest | None = None
    inherit: list[Literal["metadata", "keys"]] | None = None


Name = str | int | tuple["Name", ...]  # The name of a step, as code gives it.


def name_text(name: Any) -> str:
    """The name of a step for people: mail / ann@example.org."""
    return " / ".join(map(str, name)) if isinstance(name, (list, tuple)) else str(name)


class MovesRequest(Request):
    """Without moves it asks whether the cluster takes any."""

    moves: Annotated[list[Move], Meta(max_length=MOVES_MAX)]
    worker_id: str | None = None


def size_fault(size: int) -> str:
    """Why a result of so many bytes is not saved; empty if it is."""
    if size <= STEP_BYTES_MAX:
        return ""
    told = f"the result has {size} bytes, a step may return {STEP_BYTES_MAX}"
    return f"{told}: store it elsewhere, and return where it is"


class MoveAnswer(Answer, omit_defaults=True):
    """`code`: why it was refused. `seconds`: until a step that was `tried` is tried again. `number`
    of what has ended, as `GET /v1/jobs/{id}/steps` shows it."""

    code: str = ""
    detail: str = ""
    seconds: float = 0.0
    number: int = 0
    room_pause_seconds: RoomPause = 0.0


class MovesAnswer(Answer):
    moves: list[MoveAnswer] = []


class StepView(Answer):
    """`number` counts the ends of a job from 1 on, `began` how many there were when it began; what
    is still `waiting` has the number that its worker gave it. `cancelled`: a sleep that lasted
    longer than its job."""

    COMPONENT: ClassVar[str] = "FunctionStepAnswer"

    name: JsonValue
    kind: Annotated[
        str,
        choice("step", "sleep", "event", "job", "question", "message", "clean_up", "cancellation"),
    ] = "step"
    status: Annotated[
        str, choice("completed", "failed", "retrying", "waiting", "missed", "cancelled")
    ] = ""
    number: int = 0
    began: int = 0
    result: Annotated[Raw, Meta(description="Any JSON value.")] = field(default_factory=_null)
    event: str | None = None
    attempt: int = 0
    seconds: Annotated[float, Meta(description="How long it took, or is to take.")] = 0.0
    ended_at: Time | None = None
    due_at: Time | None = None
    due_seconds: Annotated[float | None, Meta(description="Until it ends by itself.")] = None
    job_id: Annotated[str | None, Meta(description="The job that is waited for.")] = None
    by: Annotated[str | None, Meta(description="Who has answered.")] = None
    message_id: Annotated[str | None, Meta(description="The message that was received.")] = None


class SavedStep(StepView):
    """The same with its result read."""

    result: JsonValue = None


class StepsAnswer(Answer):
    """`restarts`: how often people had it repeat what was done. `holds`: it has locks, limits or
    resources, which nobody else gets while it is at its worker. `logged`: the numbers of ended
    attempts whose log is kept. `is_stopping`: its worker still ends the cancelled job.
    `has_stopping_calls`: a call that the function has cancelled still runs, and has an undo."""

    items: list[StepView]
    next_cursor: str | None = None
    created_at: Time | None = None
    restarts: int = 0
    holds: bool = False
    logged: list[int] = []
    is_stopping: bool = False
    room_pause_seconds: RoomPause = 0.0
    has_stopping_calls: bool = False
