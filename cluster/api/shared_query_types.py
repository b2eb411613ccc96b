"""Query parameter types that several resources share."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from cluster.api.endpoint_framework import ReadQuery
from quorate.wire.base import WAIT_SECONDS_MAX, Cursor
from quorate.wire.jobs import Status
from quorate.wire.parsing.job_fields import (
    METADATA_MAX,
    NOTE_CHARACTERS_MAX,
    WORD_CHARACTER,
    Instant,
    MetadataText,
)


class WaitQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`wait`: seconds to wait for the job to finish."""

    wait: Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)] = 0.0


PageSize = Annotated[int, Meta(ge=1, le=500)]


class PageQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page."""

    limit: PageSize = 50
    cursor: Cursor = ""


class WorkersQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page. Most clusters fit in one default page."""

    limit: Annotated[int, Meta(ge=1, le=1_000)] = 500
    cursor: Cursor = ""


PreviewBytes = Annotated[
    int,
    Meta(
        ge=0,
        le=10_000,
        description=(
            "Payloads and outputs longer than this many bytes are truncated to a string. "
            "With 0 they are returned whole."
        ),
    ),
]


LimitKeyText = Annotated[str, Meta(extra_json_schema={"pattern": "^([^=]+=|[^=:]+:)"})]
MetadataTexts = Annotated[
    tuple[MetadataText, ...],
    Meta(
        max_length=METADATA_MAX,
        description="A name and value, as order:42 or order=42. If repeated, all must match.",
    ),
]

SearchWords = Annotated[
    str,
    Meta(
        max_length=NOTE_CHARACTERS_MAX,
        description="Whole words of the description, in any order. Case-insensitive.",
        extra_json_schema={"pattern": f"^$|{WORD_CHARACTER}"},
    ),
]


class JobsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    preview: PreviewBytes = 0
    queue: str = ""
    name: str = ""
    tag: str = ""
    metadata: MetadataTexts = ()
    description: SearchWords = ""
    unique_key: Annotated[
        str,
        Meta(
            description=(
                "Finds the jobs that were submitted with this unique key. With `name`, it finds "
                "only the job that currently holds the key. If no job does, it finds the earlier "
                "jobs."
            )
        ),
    ] = ""
    limit_key: Annotated[
        tuple[LimitKeyText, ...],
        Meta(
            max_length=METADATA_MAX,
            description="A limit key, as customer=42. If repeated, all must match.",
        ),
    ] = ()
    created_by: Annotated[
        str,
        Meta(description="The name or the id of an API key, or a job's whole `created_by`."),
    ] = ""
    created_after: Annotated[Instant | None, Meta(description="Includes this time.")] = None
    created_before: Instant | None = None
    finished_after: Annotated[Instant | None, Meta(description="Includes this time.")] = None
    finished_before: Instant | None = None
    status: Literal["", Status] = ""
