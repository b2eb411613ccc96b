"""The query parameters of the dead-letter routes."""

from __future__ import annotations

from cluster.api.endpoint_framework import ReadQuery
from cluster.api.shared_query_types import Limit, MetadataTexts, Preview, Words
from quorate.wire.base import Cursor
from quorate.wire.dead_letters import ErrorText, GroupId


class FailuresQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """A job must match all given filters. `error` and `group` match only dead letters."""

    queue: str = ""
    name: str = ""
    tag: str = ""
    error: ErrorText = ""
    group: GroupId = ""
    metadata: MetadataTexts = ()
    description: Words = ""


class DeadLettersQuery(FailuresQuery, forbid_unknown_fields=True, frozen=True):
    """Filters and pages dead letters. `cursor` is the `next_cursor` of the previous page."""

    limit: Limit = 50
    cursor: Cursor = ""
    preview: Preview = 0
