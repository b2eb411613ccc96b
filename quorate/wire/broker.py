"""The requests and responses of /v1/broker, which serves Celery's transport and result backend."""

from typing import Annotated

from msgspec import Meta, Raw, Struct, field

from .base import Answer, Cursor, Request
from .parsing.job_fields import YEAR_SECONDS

NAME_CHARACTERS_MAX = 1_000
ITEMS_MAX = 500
PREFIXES_MAX = 10
TASK_ID = "task_id"  # The metadata by which the jobs of a Celery task are found.
NAMESPACE = "quorate_namespace"  # The property of a message that has the prefix of its queue.
NOTICE = "quorate_revoked"  # The header of a message that only announces the revoke of its task.
REVOKED = "revoked/"  # After the namespace, the prefix of the records that list revoked ids.
REVOKED_IDS_MAX = 10_000  # in one record or request
ANNOUNCEMENTS = "records"  # The topic of announced records. Their names are the routing keys.

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]
Text = Annotated[str, Meta(max_length=NAME_CHARACTERS_MAX)]
Value = Annotated[Raw, Meta(description="Any JSON value.")]
Wait = Annotated[float, Meta(ge=0, le=20, description="How long to wait if there is nothing new.")]
Prefixes = Annotated[list[Name], Meta(max_length=PREFIXES_MAX)]


class MessagePayload(Struct):
    """The payload of a message's job. Each part is JSON, or a string with base64."""

    envelope: Raw  # It comes first, so that a shortened payload in a list still has `argsrepr`.
    body: Raw


class Revocation(Request):
    """The ids of revoked tasks, and the prefix of the queues of their application."""

    task_ids: Annotated[list[Name], Meta(max_length=REVOKED_IDS_MAX)]
    namespace: Text = ""


class NewRecord(Request):
    """A named value. Without `ttl_seconds` it does not expire. Later writes do not replace a
    `final` record. A `pinned` record is never evicted. `announce` also broadcasts the value."""

    name: Name
    payload: Value
    ttl_seconds: Annotated[float, Meta(gt=0, le=10 * YEAR_SECONDS)] | None = None
    final: bool = False
    pinned: bool = False
    announce: bool = False


class RecordChanges(Request):
    """Deletes records, and then stores one. A prefix matches only pinned records. With
    `delete_after_seconds`, the records stay for that long, whatever their expiry was."""

    put: NewRecord | None = None
    delete: Annotated[list[Name], Meta(max_length=ITEMS_MAX)] = []
    delete_prefixes: Prefixes = []
    delete_after_seconds: Annotated[float, Meta(gt=0, le=10 * YEAR_SECONDS)] | None = None


class RecordReplacement(Request):
    """Stores a value only if the record still has this `version`, which is 0 for a missing record.
    The record keeps its expiry, and is not pinned."""

    name: Name
    payload: Value
    version: Annotated[int, Meta(ge=0, le=1 << 53)] = 0


class RecordQuery(Request):
    """`versions` names the records to read, each with the version that the caller has, or 0.
    `prefix` lists the pinned records whose names start with it and follow `after`. `count` counts
    the pinned records with each of these prefixes."""

    versions: Annotated[dict[Name, int], Meta(max_length=ITEMS_MAX)] = {}
    prefix: Name | None = None
    after: Text = ""
    count: Prefixes = []
    wait_seconds: Wait = 0


class RecordView(Answer):
    name: str
    version: int = 0
    payload: Value = field(default_factory=lambda: Raw(b"null"))


class FoundRecords(Answer):
    """The records that the caller does not have yet. If `more` is true, not all of them fit.
    `evicted` says that some of the tenant's unexpired records were removed to make room."""

    items: list[RecordView] = []
    counts: list[int] = []
    more: bool = False
    evicted: bool = False


class Broadcast(Request):
    topic: Name
    payload: Value
    routing_key: Text = ""


class Broadcasts(Request):
    items: Annotated[list[Broadcast], Meta(max_length=ITEMS_MAX)]


class BroadcastQuery(Request):
    """`topics` has the wanted prefix of routing keys for each topic. Without a `cursor`, the
    response is empty and has the current position. An empty cursor reads all kept messages."""

    topics: Annotated[dict[Name, Text], Meta(max_length=PREFIXES_MAX)] = {}
    cursor: Cursor | None = None
    wait_seconds: Wait = 0


class BroadcastView(Answer):
    topic: str
    routing_key: str = ""
    payload: Value = field(default_factory=lambda: Raw(b"null"))


class FoundBroadcasts(Answer):
    """If `missed` is true, messages after the request's cursor were no longer kept. If `more` is
    true, read on at once."""

    cursor: str
    items: list[BroadcastView] = []
    missed: bool = False
    more: bool = False
