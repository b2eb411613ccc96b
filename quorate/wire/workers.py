"""Workers: how they are shown, how those that poll get their jobs, and what all report of them."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import UNSET, Meta, Raw, UnsetType, field

from .base import Answer, Page, Request, Time, choice
from .jobs import AttemptNumber, JobId
from .parsing.job_fields import LABEL_CHARACTERS_MAX, Costs, Label

POLL_SECONDS_MAX = 60.0
HELD_MAX = 20_000  # twice the slots that a worker may have
BUILT_IN_TASKS = frozenset(
    ("simulate", "command", "http", "container", "kubernetes", "ray", "dask")
)  # which every worker offers, whatever its code


class WorkerRequest(Request, kw_only=True):
    """A worker that polls."""

    name: Annotated[str, Meta(max_length=LABEL_CHARACTERS_MAX)] = ""
    slots: Annotated[int, Meta(ge=1, le=10_000)] = 1
    queues: Annotated[list[Label], Meta(min_length=1, max_length=1_000)] = field(
        default_factory=lambda: ["default"]
    )
    tasks: Annotated[
        list[Label],
        Meta(min_length=1, max_length=10_000, description="Only jobs of these names come."),
    ]
    labels: Annotated[
        dict[str, str],
        Meta(max_length=1_000, description='One like `resource.gpu: "2"` is a resource of jobs.'),
    ] = {}


class PollRequest(Request):
    """Take up to `max` jobs; wait up to `wait` seconds for the first one."""

    max: Annotated[int, Meta(ge=1, le=1_000)] = 1
    wait: Annotated[float, Meta(ge=0, le=POLL_SECONDS_MAX)] = 0.0


class HeldAttempt(Request, gc=False):
    job_id: JobId
    attempt: AttemptNumber


class HeartbeatRequest(Request):
    """The attempts that the worker is at; the answer names those it shall stop."""

    running: Annotated[list[HeldAttempt], Meta(max_length=HELD_MAX)] = []
    over: Annotated[
        list[HeldAttempt],
        Meta(
            max_length=HELD_MAX,
            description="Those of `running` whose time is over and that go on all the same.",
        ),
    ] = []
    blocked_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                description="Said for a worker whose interpreter has answered nobody for so long: "
                "it lives, and nothing else is said of its jobs.",
            ),
        ]
        | None
    ) = None


class WorkerView(Answer):
    COMPONENT: ClassVar[str] = "WorkerAnswer"

    worker_id: str
    id: str = ""
    name: str = ""
    status: Annotated[str, choice("active", "draining", "lost")] = "active"
    slots: int = 0
    running: int = 0
    running_jobs: Annotated[list[str], Meta(description="The first 10,000 of them.")] = []
    queues: list[str] = []
    tasks: list[str] = []
    labels: dict[str, str] = {}
    last_seen_at: Time | None = None
    registered_at: Time | None = None
    address: str | None = None
    protocol: str = ""
    blocked_seconds: Annotated[
        float | None,
        Meta(description="So long a task has held up the worker's interpreter; null: none does."),
    ] = None
    overrunning_jobs: Annotated[
        list[str], Meta(description="Jobs that go on there after their time, and cannot be ended.")
    ] = []
    without_key: Annotated[
        bool, Meta(description="Keys are asked for, and it shows none: it ends with the grace.")
    ] = False


class WorkersAnswer(Page[WorkerView]): ...


class ReleaseView(Answer):
    """`waiting`: jobs that are due and ask for this release."""

    COMPONENT: ClassVar[str] = "ReleaseAnswer"

    release: str | None
    workers: int = 0
    draining: int = 0
    slots: int = 0
    running: int = 0
    waiting: int = 0


class ReleasesAnswer(Answer):
    items: list[ReleaseView] = []


class RegisteredAnswer(Answer):
    worker_id: str
    ttl_seconds: float = 10.0


class AssignmentAnswer(Answer):
    """A job to run, for a worker that polls."""

    job_id: str
    attempt: int
    name: str
    queue: str
    payload: Annotated[Raw, Meta(description="Any JSON value, as it was given.")]
    timeout_seconds: float = 0.0
    deadline: Time | None = None
    failures: int = 0
    max_retries: int = 0
    has_payload: Annotated[
        bool, Meta(description="false: the job came without one; `payload` is null then, too.")
    ] = False
    checkpoint: Annotated[
        Raw | UnsetType, Meta(description="Any JSON value that an earlier attempt has left.")
    ] = UNSET
    traceparent: Annotated[
        str | UnsetType, Meta(description="The span that submitted it, as W3C Trace Context.")
    ] = UNSET


class PollAnswer(Answer):
    jobs: list[AssignmentAnswer] = []


class AttemptAnswer(Answer):
    job_id: str
    attempt: int


class HeartbeatAnswer(Answer, omit_defaults=True):
    """`cancel`: stop these, no result is wanted. `stop`: stop these and say how they ended.
    `tell_again`: this leader has heard nothing yet of what running jobs have shown. `woken`: others
    have ended something that these wait for. `may_finish`: the calls in `stop` that have an undo.
    Tell them to stop, but do not interrupt them."""

    cancel: list[AttemptAnswer]
    stop: list[AttemptAnswer]
    drain: bool
    tell_again: bool = False
    woken: list[AttemptAnswer] = []
    may_finish: list[AttemptAnswer] = []


class OutputLimitAnswer(Answer):
    """`bytes`: a larger output should go to a store, and the job return where it is. `mark`: see
    `StoreView`."""

    bytes: int
    mark: str = ""


# -- reports of attempts -------------------------------------------------------------------------

CHECKPOINT = Meta(
    description="Any JSON of at most 16 KiB; the next attempt gets it. null takes it away."
)
LOG = Meta(description="Lines of the job's log; the last 16,384 characters are kept.")


OwnAttempt = Annotated[
    AttemptNumber | None,
    Meta(
        description="May be left out by the worker that holds the job: by one that says its "
        "worker_id, or if every earlier attempt has been reported on. But a report without it that "
        "is repeated may meet the next attempt."
    ),
]


class EndRequest(Request, kw_only=True):
    cpu_seconds: (
        Annotated[float, Meta(ge=0, le=1e9, description="CPU time that the attempt has used.")]
        | None
    ) = None
    memory_bytes: (
        Annotated[int, Meta(ge=0, le=1 << 50, description="The most that it held at a time.")]
        | None
    ) = None
    slotless_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=1e9,
                description="So long it took no slot, as it waited for other jobs or shared a call "
                "with them: it does not pay for that.",
            ),
        ]
        | None
    ) = None
    took_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=1e9,
                description="So long it took in all, if it shared a call: what lies between that "
                "and the time that the cluster counts is not paid for either.",
            ),
        ]
        | None
    ) = None


class CompleteRequest(EndRequest):
    attempt: OwnAttempt = None
    status: Annotated[Literal["success"], Meta(description="May be said, and changes nothing.")] = (
        "success"
    )
    output: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    worker_id: str | None = None
    log: Annotated[str | None, LOG] = None


class FailRequest(EndRequest):
    error: Annotated[str, Meta(description="The first 10,000 characters are kept.")]
    attempt: OwnAttempt = None
    error_type: Annotated[str, Meta(description="The first 128 characters are kept.")] = "error"
    retryable: bool = True
    worker_id: str | None = None
    log: Annotated[str | None, LOG] = None
    retry_after_seconds: (
        Annotated[float, Meta(ge=0, le=86_400, description="In place of the job's own backoff.")]
        | None
    ) = None
    postpones: Annotated[
        bool,
        Meta(
            description="It is too early for the job: it runs again after `retry_after_seconds`, "
            "and no retry is consumed."
        ),
    ] = False


class CheckpointRequest(Request):
    checkpoint: Annotated[Raw, CHECKPOINT]
    attempt: OwnAttempt = None
    worker_id: str | None = None


class LogRequest(Request):
    text: Annotated[str, LOG]
    attempt: OwnAttempt = None
    worker_id: str | None = None
    is_all: Annotated[
        bool, Meta(description="All that the attempt has said so far, in place of earlier lines.")
    ] = False


class PiecesRequest(Request):
    """Parts of its result that a job gives to its readers before it ends."""

    pieces: Annotated[list[Raw], Meta(max_length=10_000, description="Any JSON values.")] = []
    number: Annotated[
        int, Meta(ge=1, le=1 << 40, description="Of the first piece, in this attempt, from 1 on.")
    ] = 1
    oldest: Annotated[
        int,
        Meta(ge=0, le=1 << 40, description="Of the oldest piece that the worker could say again."),
    ] = 0
    step: Annotated[Raw | UnsetType, Meta(description="The name of the step that sends.")] = UNSET
    restarts: Annotated[
        bool, Meta(description="The step begins again: what it has sent is void. Takes a number.")
    ] = False
    is_last: Annotated[bool, Meta(description="The attempt sends no more.")] = False
    attempt: OwnAttempt = None
    worker_id: str | None = None


class PiecesAnswer(Answer):
    """`next`: from which piece on the cluster needs them, said again if that is an earlier one."""

    next: int


class ProgressRequest(Request):
    attempt: OwnAttempt = None
    fraction: Annotated[float, Meta(ge=0, le=1)] | None = None
    message: Annotated[str, Meta(max_length=1_000)] | None = None
    worker_id: str | None = None


class ReleaseRequest(EndRequest):
    attempt: OwnAttempt = None
    worker_id: str | None = None


class UsedRequest(Request):
    """`used`: as `costs` of a submission, which it replaces."""

    used: Annotated[Costs, Meta(min_length=1)]
    attempt: OwnAttempt = None
    worker_id: str | None = None


class WaitsRequest(Request):
    """What it waits for without a time limit: the id of another job or of a workflow, or the name
    of a lock; again with `is_over` when it does no more. `lock_owners`: as whom (`job 17 at ...`)
    it took locks that it gives back only after this wait. `keeps_slot`: nobody else gets its slot
    meanwhile."""

    job_id: str | None = None
    lock: Label | None = None
    lock_owners: list[Annotated[str, Meta(min_length=1, max_length=200)]] = []
    is_over: bool = False
    attempt: OwnAttempt = None
    worker_id: str | None = None
    workflow_id: str | None = None
    keeps_slot: bool = False
