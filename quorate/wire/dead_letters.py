"""Request and response types for dead letters: jobs that failed and have no retries left."""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Raw, UnsetType, field

from .base import Answer, Cursor, JsonValue, Request, Time
from .bulk_operations import IDS_MAX, Counted, CountToken, Excluded, ItemResult, PreviousUndoId
from .cross_field_rules import (
    FieldRule,
    FieldRules,
    RuleViolation,
    at_least_one,
    exactly_one,
    nested_rules,
    not_both,
)
from .jobs import FailedSteps, FromStep, JobChangesRequest, JobId, KeepSteps
from .parsing.job_fields import Instant, Label, WantedMetadata, WantedWords
from .repairs import Confirm, DryRun, RepairPreview

ErrorText = Annotated[
    str,
    Meta(max_length=1_000, description="Part of the error's type or message. Case-insensitive."),
]
GroupId = Annotated[
    str, Meta(max_length=64, description="The id of a failure group from /v1/dlq/groups.")
]


FILTERS = ("queue", "name", "tag", "error", "group", "before", "metadata", "description")


def _matches_everything(request: Any) -> RuleViolation | None:
    # An empty string matches every error.
    if request not in (DeadFilterRequest(), DeadFilterRequest(error="")):
        return None
    return "", f"name at least one of {', '.join(FILTERS)}, or give all: true"


class DeadFilterRequest(Request):
    """Selects the dead letters that match all given fields."""

    RULES = FieldRules(FieldRule(_matches_everything, at_least_one(*FILTERS).schema))

    queue: Label | None = None
    name: Label | None = None
    tag: Label | None = None
    error: ErrorText | None = None
    group: GroupId | None = None
    before: Annotated[
        Instant | None,
        Meta(description="Only jobs that failed before this time, which excludes new failures."),
    ] = None
    metadata: WantedMetadata | None = None
    description: WantedWords | None = None


CHOSEN = (
    exactly_one(
        "ids", "filter", "all", message="give either ids, a filter or all: true", at="/ids"
    ),
    nested_rules("filter"),
    not_both("cursor", "ids"),
)
FurtherOn = Annotated[
    Cursor | None,
    Meta(description="The previous response's `next_cursor`. Skips the jobs that it refused."),
]


Pointer = Annotated[
    str,
    Meta(
        max_length=1_000,
        pattern="^(/([^/~]|~[01])*){1,32}$",
        description="A JSON pointer into the payload, such as `/items/0/currency`.",
    ),
]


class PatchOperation(Request):
    """An operation of a JSON Patch (RFC 6902). `add`, `replace` and `test` take `value`, which may
    be null. `move` takes `from`, and is refused if it would overwrite a field. `test_if_present`
    is a `test` that also passes if the object lacks the field."""

    op: Literal["add", "replace", "remove", "move", "test", "test_if_present"]
    path: Pointer
    value: Annotated[Raw | UnsetType, Meta(description="Any JSON value.")] = UNSET
    from_: Pointer | None = field(name="from", default=None)

    def __post_init__(self) -> None:
        if (self.value is not UNSET) != (self.op not in ("remove", "move")):
            raise ValueError("`add`, `replace` and tests need `value`, and the others have none")
        if (self.from_ is not None) != (self.op == "move"):
            raise ValueError("`move` needs `from`, and other operations have none")
        if self.from_ is not None and self.path.startswith(f"{self.from_}/"):
            raise ValueError("a value cannot be moved into itself")


class EditedPayload(Answer):
    """The payload of one job before and after an edit."""

    id: str
    before: JsonValue = None
    after: JsonValue = None


class ReplayRequest(JobChangesRequest):
    """Replays the dead letters selected by `ids`, `filter` or `all`, optionally changed. `payload`
    replaces each job's payload. `payload_merge` is a JSON merge patch (RFC 7396) for it, and
    `payload_patch` a list of changes by path. An edit that does not fit every job is refused,
    unless `skip_unfit` leaves out the jobs that a patch does not fit. The dry run of a patch can
    count the jobs that fail each test in `payload_compare`."""

    RULES = FieldRules(
        *CHOSEN,
        not_both("payload_merge", "payload", "give payload or payload_merge, not both"),
        not_both("payload_patch", "payload"),
        not_both("payload_patch", "payload_merge"),
    )

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    all: bool = False
    filter: DeadFilterRequest | None = None
    payload_merge: Annotated[dict[str, Raw], Meta(max_length=10_000)] | None = None
    failed_steps: FailedSteps = "refuse"
    undo: PreviousUndoId = None
    cursor: FurtherOn = None
    keep_steps: KeepSteps = False
    from_step: FromStep = None
    dry_run: DryRun = False
    confirm: Confirm = None
    payload_patch: Annotated[list[PatchOperation], Meta(min_length=1, max_length=200)] | None = None
    exclude: Excluded = []
    counted: CountToken = None
    payload_compare: Annotated[list[PatchOperation], Meta(max_length=1_000)] = []
    skip_unfit: bool = False


class PurgeRequest(Request):
    """Deletes the dead letters selected by `ids`, `filter` or `all`."""

    RULES = FieldRules(*CHOSEN)

    ids: Annotated[list[JobId], Meta(max_length=IDS_MAX)] | None = None
    all: bool = False
    filter: DeadFilterRequest | None = None
    undo: PreviousUndoId = None
    cursor: FurtherOn = None
    dry_run: bool = False
    exclude: Excluded = []
    counted: CountToken = None


class DeadAnswer(Answer):
    """The result of a replay or purge of `count` jobs. If `more` is true, send the request again
    with `next_cursor`. `POST /v1/undo/{undo}` reverts the operation within an hour.

    A replay has a `preview`. Three counts summarize it.
    `repeating` counts the durable functions whose completed steps run again, with their old
    idempotency keys, because their payload has changed. `unrecorded_keys` counts those that repeat
    a call whose keys the cluster has not recorded, and so may repeat its effects. `new_keys`
    counts the functions whose steps all get new keys instead, and so may charge again.

    A dry run has `counted`. The dry run of an edit has up to five `examples`, if the caller may see
    payloads. `differing` has the number of jobs that fail each test of `payload_compare`, and such
    jobs come first in `examples`."""

    count: int = 0
    more: bool = False
    items: list[ItemResult] = []
    undo: str | None = None
    next_cursor: str | None = None
    repeating: int = 0
    unrecorded_keys: int = 0
    new_keys: int = 0
    preview: RepairPreview | UnsetType = UNSET
    counted: Counted | UnsetType = UNSET
    examples: list[EditedPayload] | UnsetType = UNSET
    differing: list[int] | UnsetType = UNSET


class FailureGroup(Answer):
    """Failures of one task and tenant with the same error type and message. In `message`, #
    replaces numbers and ids. `example` is the newest job's original message."""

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
    """Failure groups, largest first. `count` and `groups` are the total numbers of dead letters and
    of groups, including those not listed."""

    items: list[FailureGroup] = []
    count: int = 0
    groups: int = 0
    next_cursor: str | None = None
