"""Request and response types for workers: their views, HTTP polling and reports about attempts."""

from typing import Annotated, ClassVar, Literal

from msgspec import UNSET, Meta, Raw, UnsetType, field

from .base import Answer, Page, Request, Time, choice
from .contracts import FitCheck
from .jobs import AttemptNumber, JobId
from .parsing.job_fields import LABEL_CHARACTERS_MAX, Costs, Label
from .parsing.value_types import OutputTypes, StoredPayloadTypes

POLL_SECONDS_MAX = 60.0
HELD_MAX = 20_000  # twice the slots that a worker may have
BUILT_IN_TASKS = frozenset(
    ("simulate", "command", "http", "container", "kubernetes", "ray", "dask")
)  # No application declares these tasks.
# These tasks let a submitter act on or from the worker's machine, so a worker runs them only if its
# owner has named them. Each is turned on by the flag of the same name.
OPT_IN_TASKS = ("command", "http")
# A drill brings its own workers, so no application declares these tasks.
DRILL_TASKS = frozenset(("drill.announcement", "drill.quick", "drill.hold", "drill.fail"))

CpuCores = Annotated[
    float,
    Meta(ge=0, le=100_000, description="Recent CPU use with child processes; 1 is one full core."),
]
MemoryBytes = Annotated[
    int, Meta(ge=0, le=1 << 50, description="Resident memory with child processes.")
]

SMALL_OUTPUT_BYTES = 64 << 10  # The cluster accepts smaller outputs from any job.

# The field of a checkpoint in which Python's SDK stores the types of its values.
CHECKPOINT_TYPES = "$quorate_types"


class WorkerRequest(Request, kw_only=True):
    """Registers a worker that polls over HTTP."""

    name: Annotated[str, Meta(max_length=LABEL_CHARACTERS_MAX)] = ""
    slots: Annotated[int, Meta(ge=1, le=10_000)] = 1
    queues: Annotated[list[Label], Meta(min_length=1, max_length=1_000)] = field(
        default_factory=lambda: ["default"]
    )
    tasks: Annotated[
        list[Label],
        Meta(min_length=1, max_length=10_000, description="The tasks that the worker can run."),
    ]
    labels: Annotated[
        dict[str, str],
        Meta(max_length=1_000, description='A label like `resource.gpu: "2"` offers a resource.'),
    ] = {}
    speaks: (
        Annotated[
            list[Label],
            Meta(
                max_length=100,
                description="The worker's capabilities: `all_reports`, `waking`, `secrets`, "
                "`stored`, `encrypted` and `types`.",
            ),
        ]
        | UnsetType
    ) = UNSET
    lost_as: Annotated[
        Label | None, Meta(description="The id under which the worker was declared lost.")
    ] = None
    running: Annotated[
        list[HeldAttempt],
        Meta(description="With `lost_as`: its attempts. It keeps those whose jobs still wait."),
    ] = []

    # The route refuses a request without `speaks`, because it can say what to send.
    REQUIRED: ClassVar[tuple[str, ...]] = ("speaks",)


class PollRequest(Request):
    """Take up to `max` jobs; wait up to `wait` seconds for the first one. If the worker has the
    capability `waking`, the poll also ends when there is news. A poll with `max` 0 waits only for
    news, and may be open beside the poll for jobs."""

    max: Annotated[int, Meta(ge=0, le=1_000)] = 1
    wait: Annotated[float, Meta(ge=0, le=POLL_SECONDS_MAX)] = 0.0


class HeldAttempt(Request, gc=False):
    job_id: JobId
    attempt: AttemptNumber


class HeldUsage(HeldAttempt, gc=False):
    """The CPU time and peak memory that a running attempt has used so far."""

    cpu_seconds: Annotated[float, Meta(ge=0, le=1e9)]
    memory_bytes: Annotated[int, Meta(ge=0, le=1 << 50)]


class HeartbeatRequest(Request):
    """A heartbeat with the worker's running attempts. The response lists those to stop."""

    running: Annotated[list[HeldAttempt], Meta(max_length=HELD_MAX)] = []
    over: Annotated[
        list[HeldAttempt],
        Meta(
            max_length=HELD_MAX,
            description="The attempts in `running` that have timed out but still run.",
        ),
    ] = []
    blocked_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                description=(
                    "How long the worker's interpreter has been blocked. Such a heartbeat "
                    "shows that the worker is alive, and says nothing about its jobs."
                ),
            ),
        ]
        | None
    ) = None
    cpu_cores: CpuCores | None = None
    memory_bytes: MemoryBytes | None = None
    has_exited: Annotated[
        bool, Meta(description="The worker's process has ended, so no job waits for its return.")
    ] = False
    job_usage: Annotated[
        list[HeldUsage],
        Meta(max_length=HELD_MAX, description="For the attempts that have a process of their own."),
    ] = []


class WorkerView(Answer):
    COMPONENT: ClassVar[str] = "WorkerAnswer"

    worker_id: str
    id: str = ""
    name: str = ""
    status: Annotated[str, choice("active", "draining", "lost")] = "active"
    slots: int = 0
    running: int = 0
    running_jobs: Annotated[
        list[str], Meta(description="The worker's running jobs, up to 10,000.")
    ] = []
    queues: list[str] = []
    tasks: list[str] = []
    labels: dict[str, str] = {}
    last_seen_at: Time | None = None
    registered_at: Time | None = None
    address: str | None = None
    protocol: str = ""
    blocked_seconds: Annotated[
        float | None,
        Meta(
            description="How long a task has blocked the worker's interpreter; null: not blocked."
        ),
    ] = None
    overrunning_jobs: Annotated[
        list[str], Meta(description="Jobs that have timed out but cannot be stopped.")
    ] = []
    cpu_cores: CpuCores | None = None
    memory_bytes: MemoryBytes | None = None
    running_but_waiting: Annotated[
        int, Meta(description="How many of its jobs are functions that wait, and hold no slot.")
    ] = 0
    rests_from: Annotated[
        list[str], Meta(description="The tasks that it keeps failing, and gets only as probes.")
    ] = []
    python: Annotated[
        str | None, Meta(description="The version of its Python; null: it has reported none.")
    ] = None


class ResizeRequest(Request):
    """Changes how many jobs a worker runs at once."""

    slots: Annotated[int, Meta(ge=1, le=10_000)]


class WorkersAnswer(Page[WorkerView]): ...


class ReleaseView(Answer):
    """The workers of one release of the user's code. `waiting` counts due jobs that require it."""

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
        Raw | UnsetType,
        Meta(description="The checkpoint that an earlier attempt saved: any JSON value."),
    ] = UNSET
    traceparent: Annotated[
        str | UnsetType, Meta(description="The span that submitted it, as W3C Trace Context.")
    ] = UNSET
    logical_time: Annotated[
        dict[str, str] | UnsetType,
        Meta(
            description="For a job of a scheduled run: run_date, nominal_at, interval_start, "
            "interval_end, interval_start_date, timezone and schedule_id."
        ),
    ] = UNSET
    public_id: Annotated[str | UnsetType, Meta(description="The job's public id.")] = UNSET
    fit: FitCheck | UnsetType = UNSET
    has_locks: Annotated[
        bool | UnsetType, Meta(description="The job holds locks until you report its end.")
    ] = UNSET
    overtime_seconds: Annotated[
        float | UnsetType,
        Meta(description="Extends the timeout while a step that has an undo runs."),
    ] = UNSET
    hides_logical_time: Annotated[
        bool | UnsetType,
        Meta(description="The result is cached for all dates, so it must not depend on the time."),
    ] = UNSET
    payload_types: StoredPayloadTypes | UnsetType = UNSET
    progress_timeout_seconds: Annotated[
        float | UnsetType,
        Meta(description="Fail the attempt with `timeout` after so long without progress."),
    ] = UNSET
    has_steps: Annotated[
        bool | UnsetType,
        Meta(description="An earlier attempt has saved steps or waits, which this one replays."),
    ] = UNSET


class AttemptAnswer(Answer):
    job_id: str
    attempt: int


class PollAnswer(Answer):
    """Jobs to run. Only a worker with the capability `waking` gets the news in `woken` and
    `heartbeat_now`. Heartbeats repeat that news, in case this response is lost."""

    jobs: list[AssignmentAnswer] = []
    speaks: Annotated[
        list[str] | UnsetType,
        Meta(description="Confirms the worker's `types` and `waking`. A worker can ignore it."),
    ] = UNSET
    woken: Annotated[
        list[AttemptAnswer] | UnsetType,
        Meta(description="The attempts for which a wait has ended. Read their new steps."),
    ] = UNSET
    heartbeat_now: Annotated[
        bool | UnsetType,
        Meta(description="Send a heartbeat now. Its response has instructions for the worker."),
    ] = UNSET


class HeartbeatAnswer(Answer, omit_defaults=True):
    """Instructions for a polling worker. Stop the attempts in `cancel` without reporting. Stop
    those in `stop` and report how they ended; notify but do not interrupt those also in
    `may_finish`, which have an undo. `tell_again` asks the worker to resend the live output of its
    running jobs to a new leader. `woken` lists the attempts for which a wait has ended."""

    cancel: list[AttemptAnswer]
    stop: list[AttemptAnswer]
    drain: bool
    tell_again: bool = False
    woken: list[AttemptAnswer] = []
    may_finish: list[AttemptAnswer] = []
    slots: Annotated[
        int | None, Meta(description="With the capability `resize`: the worker's current slots.")
    ] = None


class OutputLimitAnswer(Answer):
    """The output size limit. An output above `bytes` should go to the external store, and the job
    should return a reference. For `mark`, see `StoreView`. With `encrypt`, the file must be
    encrypted. The cluster refuses an output above `bytes_max`."""

    bytes: int
    mark: str = ""
    encrypt: bool = False
    bytes_max: int | None = None


# -- reports of attempts -------------------------------------------------------------------------

CHECKPOINT = Meta(
    description="Any JSON of at most 16 KiB; the next attempt gets it. null deletes the checkpoint."
)
LOG = Meta(description="Lines of the job's log; the last 16,384 characters are kept.")


OwnAttempt = Annotated[
    AttemptNumber | None,
    Meta(
        description=(
            "The worker that holds the job may omit this if it sends worker_id, or if every "
            "earlier attempt has been reported. Without it, a repeated report may apply to "
            "the next attempt."
        )
    ),
]


class EndRequest(Request, kw_only=True):
    cpu_seconds: (
        Annotated[float, Meta(ge=0, le=1e9, description="CPU time that the attempt has used.")]
        | None
    ) = None
    memory_bytes: (
        Annotated[int, Meta(ge=0, le=1 << 50, description="The attempt's peak memory.")] | None
    ) = None
    slotless_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=1e9,
                description=(
                    "The time that the attempt used no slot, because it waited for other "
                    "jobs or shared a batched call. This time is not billed."
                ),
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
                description=(
                    "For a batched call, the attempt's total time on the worker. Any further "
                    "time that the cluster measures is not billed."
                ),
            ),
        ]
        | None
    ) = None
    killed_children: Annotated[
        bool, Meta(description="The function returned, but its child processes could not finish.")
    ] = False
    read_public_id: Annotated[
        bool, Meta(description="The attempt may have used `public_id` as an idempotency key.")
    ] = False
    saw_stop: Annotated[
        bool, Meta(description="The function returned after it had seen that it must stop.")
    ] = False


class CompleteRequest(EndRequest):
    attempt: OwnAttempt = None
    status: Annotated[Literal["success"], Meta(description="Optional, and has no effect.")] = (
        "success"
    )
    output: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    worker_id: str | None = None
    log: Annotated[str | None, LOG] = None
    output_types: OutputTypes | UnsetType = UNSET


class CompletedAttempt(Request, gc=False):
    job_id: JobId
    attempt: AttemptNumber
    output: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    log: Annotated[str | None, LOG] = None


class CompleteManyRequest(Request):
    """The results of several attempts of one worker."""

    jobs: Annotated[list[CompletedAttempt], Meta(max_length=1_000)]


class CompleteManyAnswer(Answer):
    """All results are committed, except those in `refused`. Report each of those with
    `PUT /v1/jobs/{job_id}/complete`, whose response says what to do."""

    refused: list[AttemptAnswer] = []


class FailRequest(EndRequest):
    error: Annotated[str, Meta(description="The first 10,000 characters are kept.")]
    attempt: OwnAttempt = None
    error_type: Annotated[str, Meta(description="The first 128 characters are kept.")] = "error"
    retryable: bool = True
    worker_id: str | None = None
    log: Annotated[str | None, LOG] = None
    retry_after_seconds: (
        Annotated[float, Meta(ge=0, le=86_400, description="Overrides the job's backoff.")] | None
    ) = None
    postpones: Annotated[
        bool,
        Meta(
            description="Runs the job again after `retry_after_seconds`, without using up a retry."
        ),
    ] = False
    is_outage: Annotated[
        bool, Meta(description="Circuit breakers count this failure, whatever its `error_type`.")
    ] = False
    shares_call: Annotated[
        bool,
        Meta(
            description="Set this for all jobs of a batch call except the first, so that the call "
            "counts as one failure of the worker."
        ),
    ] = False
    keeps_backoff: Annotated[
        bool,
        Meta(description="The job waits for the longer of its backoff and `retry_after_seconds`."),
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
        bool, Meta(description="The text is the attempt's whole log, and replaces earlier lines.")
    ] = False


class PiecesRequest(Request):
    """Stream chunks that a running job sends to its readers."""

    pieces: Annotated[list[Raw], Meta(max_length=10_000, description="Any JSON values.")] = []
    number: Annotated[
        int, Meta(ge=1, le=1 << 40, description="The first chunk's number in this attempt, from 1.")
    ] = 1
    oldest: Annotated[
        int,
        Meta(
            ge=0,
            le=1 << 40,
            description="The number of the oldest chunk that the worker can resend.",
        ),
    ] = 0
    step: Annotated[Raw | UnsetType, Meta(description="The step that sent these chunks.")] = UNSET
    restarts: Annotated[
        bool,
        Meta(
            description="The step is running again, so readers must discard its earlier chunks. "
            "This marker uses up one chunk `number`, and `pieces` is ignored."
        ),
    ] = False
    is_last: Annotated[bool, Meta(description="The attempt has sent its last chunk.")] = False
    attempt: OwnAttempt = None
    worker_id: str | None = None


class PiecesAnswer(Answer):
    """`next` is the number of the next chunk that the cluster needs. Resend from there."""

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
    """Reports a job's actual rate limit usage. `used` replaces the `costs` of its submission."""

    used: Annotated[Costs, Meta(min_length=1)]
    attempt: OwnAttempt = None
    worker_id: str | None = None


class WaitsRequest(Request):
    """Reports, for deadlock detection, that a job waits without a timeout for a job, a workflow or
    a lock. Send it again with `is_over` when the wait ends. `lock_owners` are the owner names of
    the locks that the job holds during the wait. `keeps_slot` is true if it also holds its slot.
    A wait for a lock holds the slot unless `has_lent_slot`."""

    job_id: str | None = None
    lock: Label | None = None
    lock_owners: list[Annotated[str, Meta(min_length=1, max_length=200)]] = []
    is_over: bool = False
    attempt: OwnAttempt = None
    worker_id: str | None = None
    workflow_id: str | None = None
    keeps_slot: bool = False
    has_lent_slot: bool = False
