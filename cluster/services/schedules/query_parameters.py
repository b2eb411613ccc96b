"""The parameters with which callers list schedules and their runs."""

from typing import Annotated, Literal

from msgspec import Meta

from cluster.services.base.list_search import SearchText
from cluster.services.base.parameters import PageQuery, PreviewBytes, Query, ReadQuery
from quorate.wire.parsing.job_fields import Instant
from quorate.wire.schedules import COUNT_DEFAULT, Count


class SchedulesQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`order`: `next_run` lists the `limit` schedules that run next, the soonest first."""

    order: Literal["id", "next_run"] = "id"
    preview: PreviewBytes = 0
    search: SearchText = ""
    late: Annotated[
        bool,
        Meta(description="Only the pipelines that have late dates, in the order of their ids."),
    ] = False


class NextQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`omitted` also lists occurrences that calendars, windows, blackouts or DST changes remove."""

    count: Count = COUNT_DEFAULT
    after: Instant | None = None
    omitted: bool = False


class DiffQuery(Query, forbid_unknown_fields=True, frozen=True):
    count: Count = COUNT_DEFAULT
    after: Instant | None = None


class RunsQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`nominal` selects the runs of the occurrence that was planned for this time."""

    nominal: Instant | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 50
    cursor: Annotated[str, Meta(max_length=256)] = ""


class TimelineQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    limit: Annotated[int, Meta(ge=1, le=500)] = 50
    cursor: Annotated[str, Meta(max_length=256)] = ""
