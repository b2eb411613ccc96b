"""The types of the parameters that several subjects share."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Annotated, Literal

from msgspec import Meta, Struct

from cluster.services.base.list_search import SearchText
from quorate.wire.base import WAIT_SECONDS_MAX, Cursor
from quorate.wire.bulk_operations import ItemResult
from quorate.wire.jobs import Status
from quorate.wire.parsing.job_fields import (
    METADATA_MAX,
    NOTE_CHARACTERS_MAX,
    WORD_CHARACTER,
    Instant,
    MetadataText,
)

CONSISTENCY_TEXT = (
    "stale: reads the receiving node's state, even without a majority. leader: reads the "
    "leader's state without asking other nodes. linearizable: includes every write "
    "acknowledged before the request, confirmed by a majority, on any node."
)
Consistency = Annotated[
    Literal["stale", "leader", "linearizable"], Meta(description=CONSISTENCY_TEXT)
]
# The size limit of a body, not counting its payload, except on `large` routes. A body of this size
# is decoded without a noticeable pause.
BODY_BYTES_MAX = 2 << 20


# Returns a context whose block is interrupted when the caller stops waiting.
WhileConnected = Callable[[], AbstractAsyncContextManager[None]]


# Asks the other nodes for the status of jobs that this node lacks.
PeerStatuses = Callable[[Sequence[str]], Awaitable[dict[str, ItemResult]]]


class Query(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The base type of query parameters. It accepts none."""


class ReadQuery(Query, forbid_unknown_fields=True, frozen=True):
    """The query parameters of every read of the replicated state."""

    consistency: Consistency = "leader"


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
    search: SearchText = ""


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


class ClusterQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """By default each node responds from its own state, so these routes work without a leader."""

    consistency: Consistency = "stale"
