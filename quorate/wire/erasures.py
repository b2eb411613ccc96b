"""Types for erasing ended jobs and workflows, for example those of one person."""

from typing import Annotated

from msgspec import Meta

from .api_keys import TenantName
from .base import Answer, Request, Time, choice
from .cross_field_rules import FieldRules, exactly_one, not_both
from .jobs import JobId
from .parsing.job_fields import WantedMetadata

IDS_MAX = 10_000  # in one request
WORK_MAX = 100_000  # the jobs and workflows of one request, with all their children
ERASE_SECONDS = 600.0


class EraseFilter(Request):
    """Selects the work that has all of this metadata, within one tenant. An API key without a
    tenant must give `tenant` if a tenant's work matches. `default` is the work without a tenant."""

    metadata: WantedMetadata
    tenant: TenantName | None = None


class EraseRequest(Request):
    """Selects work by `ids` or by `filter`. With `dry_run`, nothing is changed. With `descendants`,
    the work that the selected jobs have submitted is erased too, and with `keep_descendants` it is
    meant to stay. Without either, that work makes the erasure incomplete."""

    RULES = FieldRules(exactly_one("ids", "filter"), not_both("keep_descendants", "descendants"))

    ids: Annotated[list[JobId], Meta(min_length=1, max_length=IDS_MAX)] | None = None
    filter: EraseFilter | None = None
    dry_run: bool = False
    descendants: bool = False
    keep_descendants: bool = False


class NotErased(Answer):
    """Something that an erasure has left alone. The `id` of a file is its address. The entry for
    descendants outside the caller's tenant has an empty `id`."""

    id: str
    kind: Annotated[str, choice("job", "workflow", "file", "cell", "member", "schedule")] = "job"
    reason: Annotated[
        str,
        choice(
            "unfinished",
            "needed",
            "shared",
            "possible_child",
            "has_copy",
            "foreign",
            "not_found",
            "not_searched",
            "descendant",
            "matches",
        ),
    ] = ""
    detail: str = ""


class EraseAnswer(Answer):
    """The ids of the erased work. `complete` is false if anything is `left`. `files` are the large
    files that workers will delete. `erasure` is the number of the erasure, or null if nothing was
    erased. `request` is the number under which `cluster scrub` counts this request. `related` lists
    the descendants that stay because of `keep_descendants`."""

    complete: bool = False
    jobs: list[str] = []
    workflows: list[str] = []
    files: list[str] = []
    left: list[NotErased] = []
    erasure: int | None = None
    dry_run: bool = False
    related: list[NotErased] = []
    request: int | None = None


class ErasureView(Answer):
    """A past erasure, or the deletion of a tenant. Workers have yet to delete `pending_files`, and
    have kept `shared_files` because other jobs use them."""

    number: int
    at: Time | None = None
    deleted_tenant: str | None = None
    jobs: list[str] = []
    workflows: list[str] = []
    pending_files: list[str] = []
    shared_files: list[str] = []
