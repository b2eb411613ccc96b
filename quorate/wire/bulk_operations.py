"""Request and response types for batch submissions, bulk operations and job counts."""

from typing import Annotated, Any, ClassVar

from msgspec import UNSET, Meta, UnsetType, field

from .base import Answer, Cursor, Request
from .cross_field_rules import (
    FieldRule,
    FieldRules,
    RuleViolation,
    at_least_one,
    default_schemas,
    exactly_one,
    nested_rules,
    optional_schema,
)
from .jobs import CleanUp, FailedSteps, JobId, JobRequest, JobView, Status
from .parsing.job_fields import YEAR_SECONDS, Instant, Label, WantedMetadata, WantedWords
from .repairs import Confirm, RepairPreview

IDS_MAX = 10_000
TASKS_COUNTED_MAX = 20
# This response header says that all nodes accept compact batches, which state common options once.
TAKES_HEADER, TAKES_COMPACT_BATCH = "X-Quorate-Takes", "alike"
# With this request header, a status request also returns the completed jobs (RFC 7240).
PREFER_HEADER = "Prefer"
WITH_JOBS = "return=representation"
COMPACT_BATCH_PREFIX = b'{"like":'  # The start of a compact batch.
COMPACT_BATCH_BYTES_MAX = 512 << 10  # A node parses it without yielding.
COMMON_BYTES_MAX = 1 << 10  # Otherwise a short request could store a lot of data.
PreviousUndoId = Annotated[
    Annotated[str, Meta(pattern="^[0-9]{1,16}$")] | None,
    Meta(description="The previous response's `undo`, to continue the same operation."),
]
Excluded = Annotated[
    list[JobId], Meta(max_length=IDS_MAX, description="The ids of jobs that are spared.")
]
CountToken = Annotated[
    Annotated[str, Meta(pattern="^[0-9]{1,18}-[0-9]{1,18}-[0-9]{1,18}$")] | None,
    Meta(
        description="`counted.token` of a dry run. Jobs that have arrived or failed since are "
        "spared, and so are `ids` that have started since. If more jobs match than were counted, "
        "the request is refused."
    ),
]


class TaskCount(Answer):
    """How many of the counted jobs have this task."""

    name: str = ""
    jobs: int = 0


class Counted(Answer):
    """The jobs that a dry run has found, also beyond the 10,000 of one request. `irreversible`
    counts those whose cancellation cannot be undone, because it starts a clean-up. `dependents`
    counts the other jobs that a cancellation ends, because they wait for a counted job. `tasks` has
    the 20 most frequent tasks."""

    token: str = ""
    jobs: int = 0
    irreversible: int = 0
    dependents: int = 0
    tasks: list[TaskCount] = []


class BatchRequest(Request):
    """A batch of jobs. A plain JSON array is accepted too."""

    jobs: list[JobRequest]


class JobFilterRequest(Request):
    """Selects the jobs that match all given fields."""

    RULES = FieldRules(
        at_least_one(
            *("status", "queue", "name", "tag", "schedule_id", "older_than_seconds"),
            *("metadata", "description"),
        )
    )

    status: Status | None = None
    queue: Label | None = None
    name: Label | None = None
    tag: Label | None = None
    schedule_id: Label | None = None
    older_than_seconds: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=10 * YEAR_SECONDS,
                description="Only jobs that were submitted at least this many seconds ago.",
            ),
        ]
        | None
    ) = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


class BulkRequest(Request):
    """Selects jobs by exactly one of `ids` and `filter`. A filter affects at most 10,000 jobs per
    request. `dry_run` lists the jobs without changing them."""

    RULES = FieldRules(exactly_one("ids", "filter", at="/ids"), nested_rules("filter"))

    dry_run: bool = False

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    filter: JobFilterRequest | None = None
    undo: PreviousUndoId = None


class BulkCancelRequest(BulkRequest):
    """The jobs to cancel, by `ids` or by `filter`. Unless `clean_up` is false, a filter skips the
    durable functions that are already cancelled."""

    clean_up: CleanUp = True
    exclude: Excluded = []
    counted: CountToken = None


class BulkRetryRequest(BulkRequest):
    """The dead letters to retry, by `ids` or by `filter`."""

    failed_steps: FailedSteps = "refuse"
    confirm: Confirm = None


NOT_ASKED = ("schedule_id", "older_than_seconds")


def _unsupported_filter(request: Any) -> RuleViolation | None:
    job_filter = request.filter
    if job_filter is None or all(getattr(job_filter, name) is None for name in NOT_ASKED):
        return None
    message = (
        "a status request cannot filter by schedule or age: list the runs of the schedule instead"
    )
    return "/filter", message


class StatusRequest(BulkRequest):
    """Selects jobs by exactly one of `ids` and `filter`. The filter cannot use schedule or age."""

    RULES = FieldRules(
        *BulkRequest.RULES.all,
        FieldRule(
            _unsupported_filter,
            lambda kind: optional_schema(
                {"filter": optional_schema(default_schemas(JobFilterRequest, *NOT_ASKED))}
            ),
        ),
    )


class BatchError(Answer, omit_defaults=True):
    """Why one job of a batch was refused."""

    index: int
    code: str
    detail: str
    pointer: str | None = None


class BatchAnswer(Answer, omit_defaults=True):
    """The result of a batch. `ids` are in request order, with null for refused jobs. `existing`
    lists the indexes of jobs that already existed under their `unique_key`. `warnings` name jobs
    that no registered worker can take, unknown tasks and missing limit keys. With
    `?public_ids=true`, `public_ids` has the public id for each of `ids`."""

    ids: list[str | None]
    errors: list[BatchError]
    existing: list[int] = []
    warnings: list[str] = []
    public_ids: list[str | None] = []


class BatchMinimal(Answer):
    """The answer to `Prefer: return=minimal`: ids are `first` to `last` without a gap."""

    first: str | None
    last: str | None
    count: int
    errors: list[BatchError]


class ItemResult(Answer, omit_defaults=True):
    """The outcome of a bulk operation for one job."""

    COMPONENT: ClassVar[str] = "BulkItem"

    id: str
    # A plain default would be omitted from the JSON.
    ok: bool = field(default_factory=lambda: True)
    status: str | None = None
    code: str | None = None
    detail: str | None = None
    preview: RepairPreview | None = None  # of a refused repair


class BulkAnswer(Answer):
    """The result of a bulk operation. If `more` is true, further jobs match: send the request
    again. `POST /v1/undo/{undo}` reverts the operation within an hour."""

    items: list[ItemResult] = []
    more: bool = False
    undo: str | None = None
    preview: RepairPreview | UnsetType = UNSET
    counted: Counted | UnsetType = UNSET


class StatusAnswer(BulkAnswer):
    """The status of each job. With `ids` and the header `Prefer: return=representation`, `jobs`
    has the completed jobs in full, except large ones and those that only other nodes have."""

    jobs: list[JobView] | UnsetType = UNSET


class ClonesFilter(Request):
    """Selects the jobs that match all given fields. To repeat a schedule's runs, use a backfill."""

    RULES = FieldRules(at_least_one("status", "queue", "name", "tag", "metadata", "description"))

    status: Status | None = None
    queue: Label | None = None
    name: Label | None = None
    tag: Label | None = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


class ClonesRequest(Request):
    """Clones the jobs that match `filter`, in any status. `dry_run` only lists them."""

    RULES = FieldRules(nested_rules("filter"))

    filter: ClonesFilter
    ended_since: Annotated[
        Instant | None, Meta(description="Only jobs that ended at or after this time.")
    ] = None
    cursor: Annotated[Cursor, Meta(description="The previous response's `next_cursor`.")] = ""
    dry_run: bool = False
    confirm: Confirm = None


class ClonedJob(Answer):
    """A job and its clone. `clone_id` is null if no clone was created."""

    id: str
    clone_id: str | None = None


class ClonesAnswer(Answer):
    """One page of cloned jobs, possibly empty. Continue with `next_cursor`."""

    items: list[ClonedJob] = []
    next_cursor: str | None = None
    preview: RepairPreview | None = None


class CountAnswer(Answer):
    """Job counts by status. `failed` counts dead letters, which can be replayed."""

    pending: int = 0
    running: int = 0
    failed: int = 0


class HeldJobs(Answer):
    """The ready jobs of one queue and task that cannot be dispatched, and the reason."""

    queue: str
    name: str = ""
    reason: str = ""
    ready: int = 0


class HeldAnswer(Answer):
    items: list[HeldJobs] = []
