"""Dead letters: jobs that failed for good and wait for a person."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Raw

from .base import Answer, Cursor, Request, Time
from .jobs import FailedSteps, JobChangesRequest, JobId
from .many_jobs import IDS_MAX, EarlierUndo, ItemResult
from .parsing.job_fields import Instant, Label, WantedMetadata, WantedWords
from .rules import Broken, Rule, Rules, any_given, exactly_one, not_both, within

ErrorText = Annotated[
    str, Meta(max_length=1_000, description="Part of the error's type or message, in any case.")
]
GroupId = Annotated[
    str, Meta(max_length=64, description="Of a group of failures, see /v1/dlq/groups.")
]


FILTERS = ("queue", "name", "tag", "error", "group", "before", "metadata", "description")


def _fits_all(request: Any) -> Broken | None:
    if request not in (DeadFilterRequest(), DeadFilterRequest(error="")):  # part of every error
        return None
    return "", f"name at least one of {', '.join(FILTERS)}, or give all: true"


class DeadFilterRequest(Request):
    """Dead letters that fit all of these."""

    RULES = Rules(Rule(_fits_all, any_given(*FILTERS).schema))

    queue: Label | None = None
    name: Label | None = None
    tag: Label | None = None
    error: ErrorText | None = None
    group: GroupId | None = None
    before: Annotated[
        Instant | None,
        Meta(description="Failed before: jobs that fail again meanwhile are left alone."),
    ] = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


CHOSEN = (
    exactly_one("ids", "filter", "all", told="give either ids, a filter or all: true", at="/ids"),
    within("filter"),
    not_both("cursor", "ids"),
)
FurtherOn = Annotated[
    Cursor | None,
    Meta(description="The `next_cursor` of the answer before: those that it refused are left out."),
]


class ReplayRequest(JobChangesRequest):
    """Dead letters to bring back: `ids`, `filter` or `all`, optionally changed. `payload` replaces
    that of each job; `payload_merge` changes fields of it, and null takes one out (RFC 7396)."""

    RULES = Rules(
        *CHOSEN,
        not_both("payload_merge", "payload", "give payload or payload_merge, not both"),
    )

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    all: bool = False
    filter: DeadFilterRequest | None = None
    payload_merge: Annotated[dict[str, Raw], Meta(max_length=10_000)] | None = None
    failed_steps: FailedSteps = "refuse"
    undo: EarlierUndo = None
    cursor: FurtherOn = None


class PurgeRequest(Request):
    """Dead letters to forget: `ids`, `filter` or `all`."""

    RULES = Rules(*CHOSEN)

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    all: bool = False
    filter: DeadFilterRequest | None = None
    undo: EarlierUndo = None
    cursor: FurtherOn = None


class DeadAnswer(Answer):
    """`count` jobs were dealt with; `more`: some were left for the next request, which goes on from
    `next_cursor`. `undo`: for an hour `POST /v1/undo/{undo}` takes it back."""

    count: int = 0
    more: bool = False
    items: list[ItemResult] = []
    undo: str | None = None
    next_cursor: str | None = None


class FailureGroup(Answer):
    """Failures of one task with the same type of error and the same message. In `message` a #
    stands for numbers and ids; `example` is that of the newest job as it came. What is alike in two
    tenants is two groups; `tenant` null: of none."""

    group: str
    name: str = ""
    error_type: str = ""
    message: str = ""
    example: str = ""
    newest_job_id: str = ""
    queues: list[str] = []
    count: int = 0
    first_at: Time | None = None
    last_at: Time | None = None
    tenant: str | None = None


class FailureGroups(Answer):
    """The largest groups first. `count`: dead letters in all of them, also in those left out;
    `groups`: how many groups there are."""

    items: list[FailureGroup] = []
    count: int = 0
    groups: int = 0
