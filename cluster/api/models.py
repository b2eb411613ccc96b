"""What stands in the query of requests about several resources."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from cluster.api.routing import ReadQuery
from quorate.wire.base import WAIT_SECONDS_MAX, Cursor
from quorate.wire.jobs import Status
from quorate.wire.parsing.job_fields import (
    METADATA_MAX,
    NOTE_CHARACTERS_MAX,
    WORD_CHARACTER,
    MetadataText,
)


class WaitQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`wait`: seconds to wait for the job to finish."""

    wait: Annotated[float, Meta(ge=0, le=WAIT_SECONDS_MAX)] = 0.0


Limit = Annotated[int, Meta(ge=1, le=500)]


class PageQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the page before."""

    limit: Limit = 50
    cursor: Cursor = ""


class WorkersQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the page before. So many at once that few have more."""

    limit: Annotated[int, Meta(ge=1, le=1_000)] = 500
    cursor: Cursor = ""


Preview = Annotated[
    int,
    Meta(
        ge=0,
        le=10_000,
        description="Payloads and outputs with more bytes come as a text with their beginning; 0: "
        "whole.",
    ),
]


MetadataTexts = Annotated[
    tuple[MetadataText, ...],
    Meta(
        max_length=METADATA_MAX,
        description="A name and its value, as order:42 or order=42; several of these must all fit.",
    ),
]

Words = Annotated[
    str,
    Meta(
        max_length=NOTE_CHARACTERS_MAX,
        description="Whole words of the description, in any case and order.",
        extra_json_schema={"pattern": f"^$|{WORD_CHARACTER}"},
    ),
]


class JobsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    preview: Preview = 0
    queue: str = ""
    name: str = ""
    tag: str = ""
    metadata: MetadataTexts = ()
    description: Words = ""
    unique_key: Annotated[
        str, Meta(description="The job of task `name` that has this key, as long as it is taken.")
    ] = ""
    status: Literal["", Status] = ""
