"""The request with which `quorate cluster lost --resubmit` imports lost work, and its response."""

from typing import Annotated, Literal

from msgspec import Meta, Raw, Struct

from .base import Answer, Request

IMPORT_DAYS_MAX = 90
OTHER_CLUSTER = "the data folders belong to another cluster"

Refusal = Literal[
    "too_old", "other_cell", "other_data_key", "no_tenant", "tenant_deleted", "parent_missing",
    "dependency_missing", "no_room", "no_recipient", "id_in_use", "key_in_use",
    "older_request_repeated", "history_missing", "no_question", "request_key_reused",
]  # fmt: skip
REFUSALS: dict[Refusal, str] = {
    "too_old": f"it was lost more than {IMPORT_DAYS_MAX} days ago; export and submit it yourself",
    "other_cell": "its tenant lives in another cell",
    "other_data_key": "its tenant has another data key by now; export and submit it yourself",
    "no_tenant": "this cluster does not know its tenant; create an API key for it and repeat the "
    "command",
    "tenant_deleted": "its tenant has been deleted",
    "parent_missing": "the job or workflow that it belongs to was not imported",
    "dependency_missing": "it depends on a job that this cluster does not know",
    "no_room": "the cluster has no room for it; repeat the command when other work has finished",
    "no_recipient": "its recipient has ended, has closed its mailbox or does not exist",
    "id_in_use": "the cluster already has a job or workflow with its id",
    "older_request_repeated": "a client has repeated an older request for its unique key, so the "
    "job with that key may have an outdated payload; export this job and compare the two",
    "history_missing": "the history since the failover is incomplete, so a newer job with its "
    "unique key may have run; export this job, and submit it if it is still current",
    "no_question": "its question has ended, or was lost too; if the function asks again, answer "
    "the new question",
    "request_key_reused": "another request has used its idempotency key since the failover",
    "key_in_use": "an older job holds its unique key; repeat the command when that job has ended",
}


class LostWorkRequest(Request):
    """A part of the lost work. `data` is opaque: `quorate cluster lost` reads it from the old
    primary's data folders."""

    data: Annotated[str, Meta(min_length=1)]


class LostWorkOutcome(Answer):
    """What became of one job, workflow, message, event or answer. `imported_as` is its own id, or
    the id of newer work that supersedes it. Otherwise `reason` says why it was refused, and `cell`
    is set if another cell must import it. Together with `imported_as`, `reason` describes work that
    takes effect twice or out of order."""

    id: str
    imported_as: str | None = None
    reason: str | None = None
    cell: str | None = None


class LostWorkAnswer(Answer):
    """The outcomes of an import, in the order of the ids."""

    items: list[LostWorkOutcome]


def export_key(generation: int, lost_id: int) -> str:
    """Returns the key of exported work that had none, so that a repeated request acts once."""
    return f"lost-{generation}-{lost_id}"


def copy_request_key(lost_id: int, created_ms: int) -> str:
    """Returns the idempotency key of a `Copy`, by which a later import recognises it."""
    return f"lost-{lost_id}-at-{created_ms}"


class Copy(Struct):
    """The request that submits lost work under a new id, if it cannot be imported. `refusal` says
    why it must not be sent, and `omission` names the progress that it lacks. `successor` is a later
    lost job that would replace it, and is submitted instead. `predecessor` is a lost job with its
    unique key that must run first."""

    kind: Literal["job", "workflow"]
    id: str
    request_key: str
    request: dict[str, Raw]
    has_own_key: bool = False
    refusal: str = ""
    omission: str = ""
    successor: str = ""
    predecessor: str = ""
