"""Request and response types for reverting a bulk operation within an hour."""

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request, Time
from .bulk_operations import ItemResult
from .repairs import Confirm, RepairPreview

UndoId = Annotated[str, Meta(pattern="^[0-9]{1,16}$")]


class UndoableView(Answer):
    """A bulk operation that can be reverted. It affected `jobs` jobs, of which `undone` are
    restored. There was no room to save `lost` jobs. `left` jobs will not be restored, and running
    the undo again gives the reasons. `schedule_id` names a deleted schedule until it is
    restored. `covered` describes the selection, such as `status:pending queue:mail`."""

    id: str
    at: Time | None = None
    action: str = ""
    by: str = ""
    jobs: int = 0
    undone: int = 0
    lost: int = 0
    left: int = 0
    schedule_id: str | None = None
    covered: str = ""


class TakeBackRequest(Request):
    """Reverts a bulk operation. With `dry_run`, nothing changes: the response gives the most jobs
    that could be restored, in `left_count` how many were not saved, and in `left` which of the
    first 2,000 would be skipped."""

    dry_run: bool = False
    confirm: Confirm = None


class TakeBackAnswer(Answer):
    """The result of an undo. `undone` counts the jobs restored so far. `left_count` counts those
    skipped because they changed since, or are follow-up work that has started, and `left` lists the
    first 1,000. `left_count` also counts the jobs that were not saved, which cannot be listed.
    If `more` is true, send the request again."""

    undone: int = 0
    left_count: int = 0
    left: list[ItemResult] = []
    more: bool = False
    preview: RepairPreview | None = None
