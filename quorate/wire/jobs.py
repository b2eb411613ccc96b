"""Jobs, one at a time: what is said of them, and how they are shown."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal, get_args

from msgspec import UNSET, Meta, UnsetType, field

from .base import Answer, JsonValue, ReadAsDict, Request, Time, as_dict, choice
from .parsing.job_fields import (
    KEY_CHARACTERS_MAX,
    YEAR_SECONDS,
    CallbackRequest,
    CommandLine,
    Costs,
    Description,
    Instant,
    JobPriority,
    JobQueue,
    JobRetries,
    Keys,
    LockNames,
    Metadata,
    Payload,
    Priority,
    QueueName,
    QueueTimeout,
    Release,
    Resources,
    Retries,
    RetryRequest,
    Tags,
    TaskName,
    Timeout,
    TotalTimeout,
    Traceparent,
    WorkerLabels,
    work,
)
from .parsing.limits import COUNT_MAX, DEPENDENCIES_MAX
from .rules import Broken, Rule, Rules, needs, not_both, silent

Status = Literal["pending", "running", "completed", "failed", "cancelled", "skipped"]
JobStatus = Annotated[str, choice(*get_args(Status))]
FINISHED = frozenset({"completed", "failed", "cancelled", "skipped"})
CreatedBy = Annotated[str | None, Meta(description="Whose key; null: none was asked for.")]

Delay = Annotated[
    Annotated[float, Meta(ge=0, le=10 * YEAR_SECONDS)],
    Meta(description="Seconds from now until the job is due."),
]
UniqueKey = Annotated[
    Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX)],
    Meta(description="At most one live job has this key; see on_conflict."),
]
AttemptNumber = Annotated[
    int, Meta(ge=1, le=COUNT_MAX, description="Of the assignment; an older one is refused.")
]
JobId = Annotated[str, Meta(min_length=1, max_length=20)] | int


OnConflict = Annotated[
    Literal["reject", "return", "replace", "after", "in_order", "in_strict_order"],
    Meta(
        description="When unique_key is taken. return: answer the job that has it. reject: "
        "409. replace: cancel that job and make this one; if it runs already it goes on and "
        "is the answer, and this payload is not stored. after: one runs and one waits for its "
        "end, which takes the payload of each further request. in_order: each begins when the "
        "one before it has ended. in_strict_order: only if that has completed; a dead letter "
        "holds up the others until it is retried or purged."
    ),
]
DelayMax = Annotated[
    Delay, Meta(description="With on_conflict after: further requests put it off for no longer.")
]


def _waits_twice(request: Any) -> Broken | None:
    if request.on_conflict in ("reject", "return", "replace") or not request.depends_on:
        return None
    told = f"with on_conflict {request.on_conflict} it waits for the job before it, and no other"
    return "/depends_on", told


class JobRequest(Request, gc=False):
    """One job. Give `delay_seconds`, `run_at` or `schedule`, or none of them to run it now."""

    TAKES_MANY: ClassVar[str] = "POST /v1/jobs/batch takes many jobs"
    RULES = Rules(
        work(),
        not_both("run_at", "delay_seconds"),
        not_both("expires_at", "queue_timeout_seconds"),
        needs("unique_ttl_seconds", "unique_key", "this needs a unique_key"),
        needs("delay_max_seconds", "unique_key", "this needs a unique_key"),
        Rule(_waits_twice, silent, "depends_on"),
        needs("timezone", "schedule", "only a schedule has one: times carry their offset"),
        *(
            not_both(
                "schedule", name, f"a schedule has no {name}: leave out one of both", f"/{name}"
            )
            for name in (
                "delay_seconds",
                "run_at",
                "expires_at",
                "unique_key",
                "depends_on",
                "release",
                "traceparent",
            )
        ),
    )

    name: TaskName | UnsetType = UNSET
    payload: Payload = UNSET
    queue: JobQueue = UNSET
    priority: JobPriority = UNSET
    delay_seconds: Delay | None = None
    run_at: Instant | None = None
    schedule: Annotated[
        str | None, Meta(description="Cron expression: creates a schedule instead of a job.")
    ] = None
    timezone: Annotated[
        str | None, Meta(description="Of `schedule`: an IANA name; left out, UTC.")
    ] = None
    command: CommandLine | None = None
    max_retries: JobRetries = UNSET
    retry: RetryRequest | None = None
    timeout_seconds: Timeout | None = None
    expires_at: Instant | None = None
    queue_timeout_seconds: QueueTimeout | None = None
    total_timeout_seconds: TotalTimeout | None = None
    unique_key: UniqueKey | None = None
    on_conflict: OnConflict = "return"
    delay_max_seconds: DelayMax | None = None
    unique_ttl_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=10 * YEAR_SECONDS,
                description="How long unique_key stays taken once the job is finished; 0 frees it "
                "at once. Default: the node's idempotency_ttl_seconds, a day.",
            ),
        ]
        | None
    ) = None
    tags: Tags | None = None
    depends_on: (
        Annotated[
            list[JobId],
            Meta(
                max_length=DEPENDENCIES_MAX,
                description="Jobs that must complete first; if one does not, this is skipped.",
            ),
        ]
        | None
    ) = None
    keys: Keys | None = None
    costs: Costs | None = None
    locks: LockNames | None = None
    on_success: CallbackRequest | None = None
    on_failure: Annotated[
        CallbackRequest | None,
        Meta(description="When the job ends in any other way than completed."),
    ] = None
    resources: Resources | None = None
    requires: WorkerLabels | None = None
    avoids: WorkerLabels | None = None
    prefers: WorkerLabels | None = None
    release: Release | None = None
    description: Description | None = None
    metadata: Metadata | None = None
    traceparent: Traceparent | None = None


class JobChangesRequest(Request):
    """What a retry or clone changes; what is left out stays, but that any release may run it."""

    payload: Payload = UNSET
    queue: QueueName | None = None
    priority: Priority | None = None
    max_retries: Retries | None = None
    timeout_seconds: Timeout | None = None
    delay_seconds: Delay | None = None
    release: Release | None = None


class RepeatRequest(JobChangesRequest):
    """`from_step`: what a function had behind it when this step began is kept."""

    from_step: Annotated[
        str | int | list[Any] | None, Meta(description="The name of a step, or its text.")
    ] = None


FailedSteps = Annotated[
    Literal["refuse", "repeat", "keep"],
    Meta(
        description="For a durable function that ran further steps after a failed step: refuse "
        "the retry, repeat the failed step, or keep its failure and continue after it."
    ),
]


class JobRetryRequest(RepeatRequest):
    """`failed_steps` has no effect together with `from_step` or a new payload."""

    failed_steps: FailedSteps = "refuse"


class JobPatchRequest(JobChangesRequest):
    """What a change of a pending job says; what is left out stays. `keys` replace all that it has,
    and each keeps its cost if none is said; null takes them away, {} what it wants of a
    worker. `metadata` replaces all that it has, too."""

    RULES = Rules(not_both("run_at", "delay_seconds"))

    run_at: Instant | None = None
    keys: Keys | UnsetType | None = UNSET
    costs: Costs | None = None
    resources: Resources | None = None
    requires: WorkerLabels | None = None
    avoids: WorkerLabels | None = None
    prefers: WorkerLabels | None = None
    description: Description | UnsetType | None = UNSET
    metadata: Metadata | UnsetType | None = UNSET


# -- answers -------------------------------------------------------------------------------------


class RetryAnswer(ReadAsDict):
    strategy: str
    base_seconds: float
    max_seconds: float
    jitter: bool


class PlacementAnswer(ReadAsDict):
    """What the job needs of its worker. `unmet` says why no registered worker can ever take it."""

    resources: dict[str, float]
    requires: dict[str, str]
    avoids: dict[str, str]
    prefers: dict[str, str]
    unmet: str | None


class UseAnswer(ReadAsDict):
    """`memory_bytes`: the most that the attempt held at a time, if it had a process of its own."""

    attempt: int
    cpu_seconds: float
    memory_bytes: int | None


class CostAnswer(ReadAsDict):
    """In whole millionths: what the job has paid for its attempts, by the price of their workers,
    and how much of it for those that failed or were lost. `used` has the attempts of which more is
    known: those that ran in a thread or a process, and said it before their end."""

    micros: int
    waste_micros: int
    used: list[UseAnswer]


class Progress(Answer):
    """`estimated_end`: if the job goes on as since its first report."""

    COMPONENT: ClassVar[str] = "ProgressAnswer"

    fraction: float | None = None
    message: str | None = None
    estimated_end: Time | None = None


class JobView(Answer):
    """A job, live or finished. `attempt` grows with every assignment, `failures` counts those that
    failed; a job handed back unfinished consumes no retry. Of a job that is
    ready, the reason says what keeps it from workers: its queue or its name is paused or has
    reached a limit, or no registered worker offers both (`no_worker`).
    `breaker_open`: what it calls is down. `dependencies`: it waits for other
    jobs; `locks`: somebody else has a lock that it needs; `waiting`: its function waits without a
    worker, see its steps."""

    job_id: str
    id: str = ""
    name: str = ""
    queue: str = "default"
    priority: int = 5
    status: JobStatus = "pending"
    reason: (
        Annotated[
            str,
            choice(
                "scheduled", "ready", "retrying", "dependencies", "locks", "no_worker",
                "queue_paused", "task_paused", "queue_limit", "task_limit", "key_limit",
                "breaker_open", "resources", "tenant_limit", "waiting",
            ),
        ]
        | None
    ) = None  # fmt: skip
    attempt: int = 0
    failures: int = 0
    max_retries: int = 0
    retry: Annotated[dict[str, Any], as_dict(RetryAnswer)] = {}
    payload: JsonValue = None
    tags: list[str] = []
    created_at: Time | None = None
    scheduled_at: Time | None = None
    next_run: Time | None = None
    started_at: Time | None = None
    finished_at: Time | None = None
    worker_id: str | None = None
    error_message: str | None = None
    error_type: str | None = None
    output: JsonValue = None
    unique_key: str | None = None
    schedule_id: str | None = None
    nominal_at: Time | None = None
    timeout_seconds: float = 0.0
    expires_at: Time | None = None
    total_timeout_seconds: float | None = None
    progress: Progress | None = None
    created_by: CreatedBy = None
    keys: dict[str, str] | None = None
    placement: Annotated[dict[str, Any], as_dict(PlacementAnswer)] | None = None
    description: str | None = None
    metadata: dict[str, str] | None = None
    cost: Annotated[dict[str, Any], as_dict(CostAnswer)] | None = None

    @property
    def finished(self) -> bool:
        """True once nothing will happen to this job any more."""
        return self.status in FINISHED


class EndedJob(Answer):
    """What a job that follows another is told of that one: the field `job` of its payload."""

    id: str
    name: str = ""
    status: str = ""
    attempt: int = 0
    error_type: str | None = None
    error_message: str | None = None
    output: Any = None


class ResultAnswer(Answer):
    job_id: str
    status: JobStatus = "pending"
    finished: bool = False
    output: JsonValue = None
    error_type: str | None = None
    error_message: str | None = None


class TimelineEvent(Answer):
    """One thing that happened to a job."""

    at: Time | None = None
    event: str = ""
    attempt: int | None = None
    worker_id: str | None = None
    detail: str | None = None


class Timeline(Answer):
    events: list[TimelineEvent] = []


class LogEntry(Answer):
    """The kept log of one attempt."""

    COMPONENT: ClassVar[str] = "LogItem"

    attempt: int = 0
    text: str = ""


class Logs(Answer):
    items: list[LogEntry] = []


class Obstacle(Answer):
    """`class`: it passes by itself (at `until`, if that is known), it is yours to change, or an
    operator's."""

    gate: str
    detail: str = ""
    kind: Annotated[str, choice("passes", "yours", "operator")] = field(
        name="class", default="passes"
    )
    until: Time | None = None


class StartEstimate(Answer):
    """If it goes on as in the last minutes: half of all such jobs start by p50, 9 of 10 by p90."""

    p50: Time | None = None
    p90: Time | None = None


class Why(Answer):
    """`position`: so many jobs of the same queue, name and keys come first. `explanation` says it
    in a sentence, also of a job that runs or has ended."""

    COMPONENT: ClassVar[str] = "WhyAnswer"

    job_id: str
    status: JobStatus = "pending"
    explanation: str = ""
    obstacles: list[Obstacle] = []
    position: int | None = None
    estimated_start: StartEstimate | None = None
