"""Jobs, many at a time: submitted, chosen by ids or a filter, counted."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

from msgspec import Meta, field

from .base import Answer, Cursor, Request
from .jobs import FailedSteps, JobId, JobRequest, Status
from .parsing.job_fields import YEAR_SECONDS, Instant, Label, WantedMetadata, WantedWords
from .rules import Broken, Rule, Rules, any_given, exactly_one, left_out, unless, within

IDS_MAX = 10_000
# Of an answer to a batch: every node of the cluster also reads batches that say only once what
# their jobs have in common.
TAKES_HEADER, TAKES_ALIKE = "X-Quorate-Takes", "alike"
SENT_ALIKE = b'{"like":'  # so one of them begins
ALIKE_BYTES_MAX = 512 << 10  # it is read at once
COMMON_BYTES_MAX = 1 << 10  # else a short request would store much
EarlierUndo = Annotated[
    Annotated[str, Meta(pattern="^[0-9]{1,16}$")] | None,
    Meta(description="That of an answer before, if this request goes on with the same."),
]


class BatchRequest(Request):
    """Many jobs in one object; a bare array says the same."""

    jobs: list[JobRequest]


class JobFilterRequest(Request):
    """Jobs that fit all of these."""

    RULES = Rules(
        any_given(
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
            Meta(ge=0, le=10 * YEAR_SECONDS, description="Submitted so long ago, or longer."),
        ]
        | None
    ) = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


class BulkRequest(Request):
    """Exactly one of `ids` and `filter`; a filter works on at most 10,000 jobs a request. With
    `dry_run` the answer says which they are, and nothing is done."""

    RULES = Rules(exactly_one("ids", "filter", at="/ids"), within("filter"))

    dry_run: bool = False

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    filter: JobFilterRequest | None = None
    undo: EarlierUndo = None


class BulkRetryRequest(BulkRequest):
    """The dead letters to retry, by `ids` or by `filter`."""

    failed_steps: FailedSteps = "refuse"


NOT_ASKED = ("schedule_id", "older_than_seconds")


def _asks_too_much(request: Any) -> Broken | None:
    wanted = request.filter
    if wanted is None or all(getattr(wanted, name) is None for name in NOT_ASKED):
        return None
    told = "the status is not asked by schedule or age: list the runs of the schedule"
    return "/filter", told


class StatusRequest(BulkRequest):
    """Exactly one of `ids` and `filter`, which looks at all but schedule and age here."""

    RULES = Rules(
        *BulkRequest.RULES.all,
        Rule(
            _asks_too_much,
            lambda kind: unless({"filter": unless(left_out(JobFilterRequest, *NOT_ASKED))}),
        ),
    )


class BatchError(Answer, omit_defaults=True):
    """Why one job of a batch was refused."""

    index: int
    code: str
    detail: str
    pointer: str | None = None


class BatchAnswer(Answer, omit_defaults=True):
    """`ids` in the order of the request, null where refused. `existing` has the places of jobs that
    were there before, under their `unique_key`; `warnings` name jobs that no registered worker can
    ever take."""

    ids: list[str | None]
    errors: list[BatchError]
    existing: list[int] = []
    warnings: list[str] = []


class BatchMinimal(Answer):
    """The answer to `Prefer: return=minimal`: ids are `first` to `last` without a gap."""

    first: str | None
    last: str | None
    count: int
    errors: list[BatchError]


class ItemResult(Answer, omit_defaults=True):
    """What happened to one job of several."""

    COMPONENT: ClassVar[str] = "BulkItem"

    id: str
    ok: bool = field(default_factory=lambda: True)  # so that it is written, unlike a plain default
    status: str | None = None
    code: str | None = None
    detail: str | None = None


class BulkAnswer(Answer):
    """`more`: the filter fits further jobs; send the request again. `undo`: for an hour
    `POST /v1/undo/{undo}` takes it back."""

    items: list[ItemResult] = []
    more: bool = False
    undo: str | None = None


class ClonesFilter(Request):
    """Jobs that fit all of these. A schedule has backfills for its runs."""

    RULES = Rules(any_given("status", "queue", "name", "tag", "metadata", "description"))

    status: Status | None = None
    queue: Label | None = None
    name: Label | None = None
    tag: Label | None = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


class ClonesRequest(Request):
    """Jobs that fit `filter`, whatever has become of them. With `dry_run` nothing is done."""

    RULES = Rules(within("filter"))

    filter: ClonesFilter
    ended_since: Annotated[
        Instant | None, Meta(description="Only jobs that ended then or later.")
    ] = None
    cursor: Annotated[Cursor, Meta(description="The `next_cursor` of the answer before.")] = ""
    dry_run: bool = False


class ClonedJob(Answer):
    """`clone_id` null: nothing was done."""

    id: str
    clone_id: str | None = None


class ClonesAnswer(Answer):
    """Some of the jobs that fit, perhaps none; the next request goes on from `next_cursor`."""

    items: list[ClonedJob] = []
    next_cursor: str | None = None


class CountAnswer(Answer):
    """`failed`: dead letters, which can be replayed."""

    pending: int = 0
    running: int = 0
    failed: int = 0


class HeldJobs(Answer):
    """Ready jobs of one queue and name that no worker gets."""

    queue: str
    name: str = ""
    reason: str = ""
    ready: int = 0


class HeldAnswer(Answer):
    items: list[HeldJobs] = []
