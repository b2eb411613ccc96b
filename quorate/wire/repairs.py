"""The preview of a repair: which recorded work it keeps or repeats, and with which keys."""

from typing import Annotated, Any

from msgspec import Meta

from .base import Answer, choice

KEPT = "kept"
OLD_KEY = "old_key"
NEW_KEY = "new_key"
ACTIONS = {KEPT: "kept", OLD_KEY: "repeated, old key", NEW_KEY: "repeated, NEW key"}
MARKS = {
    "key_read": "has read its key",
    "key_unknown": "may have used a key",
    "key_may_change": "its new job may get other keys",
    "key_stays": "its key may be the job's public id, which stays",
    "path_may_change": "the code may take another path",
    "maybe_compensated": "a handler may have compensated it",
    "after_undo": "followed undone work",
    "outlasts_undo": "outlasts an undo",
    "lock_released": "ran under a lock that was released since",
    "list_may_change": "its list is computed again",
}
IF_UNMARKED = "if_unmarked"
YES = "yes"
UNCONFIRMED = "unconfirmed"  # The error code if a request's `confirm` does not accept the preview.
CONFIRMATION_REQUIRED = "confirmation_required"  # The error code if a request has no `confirm`.

DryRun = Annotated[bool, Meta(description="Only return the preview, and change nothing.")]
Confirm = Annotated[
    Annotated[str, Meta(pattern="^(if_unmarked|yes|[0-9a-f]{16})$")] | None,
    Meta(
        description="The `digest` of the preview that you accept, or `yes` for any preview. "
        "Without it, or with `if_unmarked`, the repair goes ahead only if its preview needs no "
        "confirmation. A refusal is a 409 with the current preview."
    ),
]


class RepairedWork(Answer):
    """Recorded work, and what a repair does if the code reaches that work again.

    `job_id` is the job whose journal has the step, call or value, or else the job itself. `count`
    exceeds 1 for items or runs that are listed together. `value` is a saved random value.
    `attempt` is that job's latest attempt, if the repair continues the job. `error` says why the
    work has failed or has not finished.
    """

    name: str = ""
    kind: Annotated[str, choice("step", "call", "value", "job", "item", "run")] = "step"
    status: Annotated[str, choice("completed", "failed", "undone", "unfinished")] = "completed"
    action: Annotated[str, choice(*ACTIONS)] = KEPT
    marks: list[Annotated[str, choice(*MARKS)]] = []
    job_id: str | None = None
    workflow_id: str | None = None
    count: int = 1
    value: str | None = None
    attempt: int | None = None
    error: str | None = None


class RepairAlternative(Answer):
    """Another repair that the cluster would accept. `options` are its fields in the API, without
    the payload. `warnings` are the risks of that repair."""

    command: str = ""
    effect: str = ""
    options: dict[str, Any] = {}
    warnings: list[str] = []


class RepairPreview(Answer):
    """What a repair does. It says nothing about steps that have not run yet.

    `kept`, `old_key` and `new_key` count all work. If `work` has only examples, `omitted` counts
    the rest. `refused` counts the jobs that are not repaired. `needs_confirmation` means that
    there are `warnings`: work may be repeated, skipped or left waiting. `digest` is for `confirm`.
    """

    kept: int = 0
    old_key: int = 0
    new_key: int = 0
    refused: int = 0
    work: list[RepairedWork] = []
    omitted: int = 0
    warnings: list[str] = []
    alternatives: list[RepairAlternative] = []
    needs_confirmation: bool = False
    digest: str = ""
