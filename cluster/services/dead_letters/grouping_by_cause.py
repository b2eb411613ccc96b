"""Groups dead letters by cause, and filters them for listing, replaying and purging.

Dead letters form one group if they have the same task, error type and message. Numbers and ids in
the message are ignored, except for an HTTP status.
"""

import asyncio
import re
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable
from functools import lru_cache
from hashlib import blake2b
from http import HTTPStatus
from sys import intern
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.reducers.cells import directory
from cluster.machine.views import Failure, JobFilter
from cluster.services.access.decryption import decrypted_text
from cluster.services.access.payload_redaction import may_see_errors
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import restrict_to_visible
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.parameters import (
    MetadataTexts,
    PageSize,
    PreviewBytes,
    ReadQuery,
    SearchWords,
)
from cluster.services.jobs.description_and_metadata import (
    build_notes_search,
    parse_metadata_filters,
)
from quorate.wire.base import Cursor
from quorate.wire.dead_letters import DeadFilterRequest, ErrorText, GroupId

MESSAGE_CHARACTERS_MAX = 300
QUEUES_MAX = 10
SCANS_MAX = 32
# The size of the cache of group ids. Every scan reads the same messages in the same order, so a
# smaller LRU cache would never hit. A queue keeps 100,000 dead letters by default.
GROUP_ID_CACHE_SIZE = 1 << 17
STALE_MS_MIN = 1_000
IDLE_FACTOR = 20  # limits scanning to a twentieth of the time

# Matches the parts of a message that vary between jobs: ids first, then other numbers.
_VARIABLE_PARTS = re.compile(
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    r"|\b0x[0-9a-f]+\b"
    r"|\b(?=[a-z]*\d)[0-9a-f]{8,}\b"
    r"|(?:(?<!\w)-)?\d+(?:[.,:]\d+)*",
    re.IGNORECASE,
)

# Matches the status of a failed HTTP request, as the common libraries write it.
_STATUS_PHRASES = "|".join(re.escape(f"{each} {each.phrase}") for each in HTTPStatus if each >= 400)
_HTTP_STATUS = re.compile(
    r"(\b(?:HTTP(?:/[\d.]+| error)?|status(?:[ _]code)?|error code|answered)[ :=]{1,3}[345]\d\d\b"
    rf"|\b(?:{_STATUS_PHRASES}|[45]\d\d (?:client|server) error)\b"
    r"|^[45]\d\d(?=, message=))",
    re.IGNORECASE,
)

FailurePredicate = Callable[[Failure], bool]


class DeadLetterGroup(Struct):
    """A group of dead letters with the same cause."""

    id: str
    name: str
    error_type: str
    message: str
    example: str
    newest_id: int
    queues: list[str]
    tenant: str
    count: int = 0
    first_ms: int = 0
    last_ms: int = 0

    def add(self, failure: Failure) -> None:
        at_ms, queue = failure.finished_ms, failure.spec.queue
        self.count += 1
        self.first_ms = min(self.first_ms or at_ms, at_ms)
        self.last_ms = max(self.last_ms, at_ms)
        if queue not in self.queues and len(self.queues) < QUEUES_MAX:
            self.queues.append(queue)


def normalize_message(message: str) -> str:
    """Truncates an error message and replaces its ids and numbers with `#`."""
    parts = _HTTP_STATUS.split(message[:MESSAGE_CHARACTERS_MAX])
    parts[::2] = [_VARIABLE_PARTS.sub("#", part) for part in parts[::2]]
    return "".join(parts).strip()


@lru_cache(maxsize=GROUP_ID_CACHE_SIZE)
def group_id(name: str, error_type: str, message: str, tenant: str = "") -> str:
    """Returns the id of a failure group. The id is a hash, so it is the same on every node."""
    text = "\0".join((name, error_type, normalize_message(message), *filter(None, (tenant,))))
    return intern(blake2b(text.encode("utf-8", "replace"), digest_size=8).hexdigest())


def _group_of(failure: Failure, tenants: Collection[str]) -> tuple[str, str]:
    """Returns the group id and the tenant of a failure. Tenants never share a group."""
    tenant, dot, _ = failure.spec.queue.partition(".")
    tenant = tenant if dot and tenant in tenants else ""
    cause = failure.spec.name, failure.error_type, failure.error_message
    return group_id(*cause, tenant), tenant


def dead_letter_filter(query: FailuresQuery) -> DeadFilterRequest:
    return DeadFilterRequest(
        queue=query.queue or None,
        name=query.name or None,
        tag=query.tag or None,
        error=query.error or None,
        group=query.group or None,
        before=None,
        metadata=dict(parse_metadata_filters(query.metadata)) or None,
        description=query.description or None,
    )


def _job_filter_of(dead_filter: DeadFilterRequest) -> JobFilter:
    """Builds the filter on queue, task, tag and notes. Raises ProblemError if the caller may not
    see the queue."""
    notes_search = build_notes_search(dead_filter.metadata, dead_filter.description)
    filter_fields = (
        "",
        with_tenant(dead_filter.queue or ""),
        dead_filter.name or "",
        dead_filter.tag or "",
    )
    return restrict_to_visible(JobFilter(*filter_fields, notes=notes_search))


def _filter_predicate(dead_filter: DeadFilterRequest, tenants: Collection[str]) -> FailurePredicate:
    """Returns a predicate for the rest of the filter: failure time, group and error text."""
    group, text = dead_filter.group, (dead_filter.error or "").casefold()
    until_ms = None if dead_filter.before is None else round(dead_filter.before.timestamp() * 1000)

    def fits(failure: Failure) -> bool:
        return (
            (until_ms is None or failure.finished_ms < until_ms)
            and (group is None or _group_of(failure, tenants)[0] == group)
            and (not text or text in f"{failure.error_type}: {failure.error_message}".casefold())
        )

    return fits


async def matching_failures(
    node: NodeParts,
    dead_filter: DeadFilterRequest,
    before_id: int = 0,
    slicer: TimeSlicer | None = None,
) -> AsyncIterator[Failure]:
    """Yields the matching dead letters with ids below `before_id` (0: all), newest first. Raises
    ProblemError if the caller may not see the queue."""
    slicer = slicer or TimeSlicer(node.clock)
    matches = _filter_predicate(dead_filter, directory.tenants(node.raft.state))
    hides_errors = not may_see_errors()
    for batch in views.scan_dead_letters(node.raft.state, _job_filter_of(dead_filter), before_id):
        for failure in batch:
            if node.data_keys.is_on:
                message = decrypted_text(node, failure.error_message)
                failure = replace(failure, error_message=message)  # noqa: PLW2901
            if hides_errors:  # Redact before filtering, or a filter could reveal the message.
                failure = replace(failure, error_message="")  # noqa: PLW2901
            if matches(failure):
                yield failure
        await slicer.step()


class DeadLetterScan(NamedTuple):
    """The cached result of one scan over all dead letters."""

    mark: tuple[int, ...]  # identifies the set of dead letters that was scanned
    until_ms: int  # stale reads may use the result until this time
    found: Any


class ScanCache:
    """Caches scans of the dead letters and runs one scan at a time. There may be a million dead
    letters, and every open dashboard asks for the same scan."""

    def __init__(self) -> None:
        self._cache: OrderedDict[Hashable, DeadLetterScan] = OrderedDict()
        self._lock = asyncio.Lock()

    async def find[T](
        self,
        node: NodeParts,
        cache_key: Hashable,
        scan: Callable[[TimeSlicer], Awaitable[T]],
        *,
        may_be_old: bool,
    ) -> T:
        """Returns the cached result for the query `cache_key`, or runs `scan` and caches its
        result."""
        clock = node.clock
        cache_key = (
            PRINCIPAL.get().queues,
            may_see_errors(),
            cache_key,
        )  # cached per set of permissions
        async with self._lock:
            version = views.dead_cache_key(node.raft.state)
            cached = self._cache.get(cache_key)
            if cached is not None and (
                cached.mark == version or (may_be_old and clock.monotonic_ms() < cached.until_ms)
            ):
                return cached.found  # type: ignore[no-any-return]
            slicer = TimeSlicer(clock)
            result = await scan(slicer)
            until_ms = clock.monotonic_ms() + max(STALE_MS_MIN, IDLE_FACTOR * slicer.worked_ms)
            self._cache[cache_key] = DeadLetterScan(version, until_ms, result)
            self._cache.move_to_end(cache_key)
            if len(self._cache) > SCANS_MAX:
                self._cache.popitem(last=False)
            return result


async def dead_letter_groups(
    node: NodeParts, dead_filter: DeadFilterRequest, slicer: TimeSlicer
) -> list[DeadLetterGroup]:
    """Returns the groups of the matching dead letters, largest first."""
    groups: dict[str, DeadLetterGroup] = {}
    tenants = directory.tenants(node.raft.state)
    async for failure in matching_failures(node, dead_filter, slicer=slicer):
        key, tenant = _group_of(failure, tenants)
        group = groups.get(key)
        if group is None:
            message = normalize_message(failure.error_message)
            group = groups[key] = DeadLetterGroup(
                id=key,
                name=failure.spec.name,
                error_type=failure.error_type,
                message=message,
                example=failure.error_message,
                newest_id=failure.id,
                queues=[],
                tenant=tenant,
            )
        group.add(failure)
    return sorted(groups.values(), key=lambda each: (-each.count, each.name, each.id))


# -- query parameters ------------------------------------------------------------------------------
# The parameters of the lists of dead letters.


class FailuresQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """A job must match all given filters. `error` and `group` match only dead letters."""

    queue: str = ""
    name: str = ""
    tag: str = ""
    error: ErrorText = ""
    group: GroupId = ""
    metadata: MetadataTexts = ()
    description: SearchWords = ""


class DeadLettersQuery(FailuresQuery, forbid_unknown_fields=True, frozen=True):
    """Filters and pages dead letters. `cursor` is the `next_cursor` of the previous page."""

    limit: PageSize = 50
    cursor: Cursor = ""
    preview: PreviewBytes = 0
