"""Reads finished jobs from this node's history, and completes the result from other members.

Members are asked if this node has a gap, or has dropped for space what they may still have. Their
rows are only shown, never stored. If a gap remains that a silent member could fill, the read fails.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from cluster.actors.history.gap_fetcher import PeerHistoryError, PeerRequestError
from cluster.history import FinishedJob, History, HistoryError, ScheduleEventRecord
from cluster.history.record_types import HistoryQuery, exceeds, until_exceeding
from cluster.history.step_journals import Buffer, StoredSteps
from cluster.history.transfer.gaps import complete_ranges, subtract_ranges
from quorate.wire import decoders
lazy from cluster.actors.node_parts import NodeParts

# These describe the current request.
STAYS_LOCAL = ContextVar("history_stays_local", default=False)
WAS_COMPLETED = ContextVar("history_was_completed", default=False)
# If set, it collects the silent members that may have jobs which this node has dropped for space.
UNSEARCHED: ContextVar[set[str] | None] = ContextVar("history_unsearched", default=None)

NUMBER_MAX = (1 << 63) - 1
Number = Annotated[int, Meta(ge=-NUMBER_MAX, le=NUMBER_MAX)]


class MemberSilentError(HistoryError):
    """This node lacks a part of the history, and a member that may have it does not answer."""


class HistoryRead(Struct, frozen=True):
    """One read of a history. `before` is a job id or an event's number, and 0 sets no bound."""

    kind: Literal["job", "steps", "list", "runs", "runs_by_date", "events"] = "job"
    job_id: Number = 0
    query: HistoryQuery = HistoryQuery()
    schedule_id: str = ""
    nominal_ms: Number | None = None
    between_ms: tuple[Number, Number] = (0, 0)
    before: Number = 0
    limit: Annotated[int, Meta(ge=1, le=100_000)] = 1
    bytes_max: Number = 0  # A "list" ends with the row that exceeds this size. 0 sets no limit.


class Found(Struct):
    """The result of a read. `whole` has the ranges of log entries without a gap."""

    cluster_id: str = ""
    whole: list[tuple[int, int]] = []
    dropped_ms: int = 0
    rows: Sequence[FinishedJob] = ()
    events: Sequence[ScheduleEventRecord] = ()
    steps: StoredSteps | None = None  # `encoded` relies on this being the last field.

    def encoded(self) -> list[Buffer]:
        if self.steps is None:
            return [msgspec.msgpack.encode(self)]
        outline = msgspec.structs.replace(self, steps=self.steps.emptied())
        return self.steps.inserted_into(msgspec.msgpack.encode(outline))


async def read_for_member(node: NodeParts, read: HistoryRead) -> Found:
    await node.raft.between_entries()
    history, index = node.history, node.raft.applied_index
    whole = [*complete_ranges(index, history.missing_ranges(index))]
    found = await _read_locally(history, read)
    found.cluster_id, found.whole = node.fetcher.cluster_id, whole
    found.dropped_ms = max(*history.pruner.dropped, history.retention_cutoff_ms())
    return found


async def _read_locally(history: History, read: HistoryRead) -> Found:
    before, limit, schedule_id = read.before or None, read.limit, read.schedule_id
    match read.kind:
        case "job":
            return Found(rows=[*filter(None, [await history.lookup(read.job_id)])])
        case "steps":
            return Found(steps=await history.step_journals.find_stored(read.job_id))
        case "list":
            filters = msgspec.structs.asdict(read.query)
            filters["bytes_max"] = read.bytes_max
            return Found(rows=await history.list(before_id=before, limit=limit, **filters))
        case "runs":
            return Found(rows=await history.runs(schedule_id, read.nominal_ms, before, limit))
        case "runs_by_date":
            return Found(rows=await history.runs_by_date(schedule_id, *read.between_ms, limit))
        case "events":
            return Found(events=await history.schedule_events(schedule_id, before, limit))


async def read_history(node: NodeParts, read: HistoryRead) -> Found:
    """Return what the cluster's histories hold. Raises HistoryError."""
    history, fetcher = node.history, node.fetcher
    gaps = [*history.missing_ranges(node.raft.applied_index)]  # They may close during the read.
    found = await _read_locally(history, read)
    gaps += history.missing_ranges(node.raft.applied_index)  # It may also find damage.
    wants_dropped = _may_lack_dropped(history, read, found)
    if STAYS_LOCAL.get() or not (gaps or wants_dropped):
        return found
    silent, failure = [], ""
    for peer in node.raft.consensus.peers():
        if not (wants_dropped or subtract_ranges(gaps, fetcher.known_to_lack(peer.id))):
            continue
        try:
            body = await fetcher.read_from(peer, msgspec.msgpack.encode(read))
            other = decoders.msgpack_decoder(Found).decode(body)
        except (PeerRequestError, TimeoutError, msgspec.MsgspecError) as error:
            other = None
            if isinstance(error, PeerHistoryError):
                failure = f"the job's steps cannot be read from {peer.id}: {error}"
        if other is None or other.cluster_id != fetcher.cluster_id:
            silent.append(peer.id)
            continue
        _merge(history, read, found, other, max((last for _, last in gaps), default=0))
        gaps = subtract_ranges(gaps, other.whole)
    if failure and read.kind == "steps" and not found.steps:
        raise HistoryError(failure)
    names = [each for each in silent if subtract_ranges(gaps, fetcher.known_to_lack(each))]
    if names and not (found.steps or (read.kind == "job" and found.rows)):
        raise MemberSilentError(
            f"this node's history is incomplete, and {', '.join(names)}, which may have the "
            "jobs, does not answer; try again later, or read with consistency=stale"
        )
    if wants_dropped and (unsearched := UNSEARCHED.get()) is not None:
        unsearched.update(silent)
    WAS_COMPLETED.set(not gaps)
    return found


async def jobs_without_steps(node: NodeParts, job_ids: Sequence[int]) -> set[int]:
    """Return those of these finished jobs that have no journal in any history, with one query.
    The result is empty if other members would have to be asked. Raises HistoryError."""
    journals = node.history.step_journals
    with_steps = await _read_if_whole(node, lambda: journals.having_steps(job_ids))
    return set() if with_steps is None else {*job_ids} - with_steps


async def queries_worth_reading(
    node: NodeParts, queries: Sequence[HistoryQuery]
) -> list[HistoryQuery]:
    """Return the queries without those that match no job in any history, with one search. All are
    returned if other members would have to be asked. Raises HistoryError."""
    unmatched = await _read_if_whole(node, lambda: node.history.unmatched(queries))
    return [query for at, query in enumerate(queries) if at not in (unmatched or ())]


async def _read_if_whole[T](node: NodeParts, read: Callable[[], Awaitable[T]]) -> T | None:
    """Return the result of a local read, or None if this node's history may lack jobs."""
    history = node.history
    await node.raft.between_entries()
    gaps = [*history.missing_ranges(node.raft.applied_index)]  # They may close during the read.
    result = await read()
    gaps += history.missing_ranges(node.raft.applied_index)
    if gaps or _may_lack_dropped(history, HistoryRead("steps"), Found()):
        return None
    return result


def _may_lack_dropped(history: History, read: HistoryRead, found: Found) -> bool:
    dropped_ms = max(history.pruner.dropped)
    if not (dropped_ms and any(history.retention_reached_ms())):
        return False
    is_short = len(found.rows) + len(found.events) < read.limit
    is_short = is_short and not exceeds(found.rows, read.bytes_max)
    return is_short or (read.kind != "job" and any(r.created_ms <= dropped_ms for r in found.rows))


def _merge(history: History, read: HistoryRead, found: Found, other: Found, gaps_end: int) -> None:
    def is_outdated(row: FinishedJob) -> bool:
        """A job may have ended again within our gap. A member without that gap knows better."""
        is_known = row.index < gaps_end and row.finished_ms > other.dropped_ms
        return is_known and not subtract_ranges([(row.index, gaps_end)], other.whole)

    rows = [row for row in found.rows if not is_outdated(row)]
    rows += filter(history.visible, other.rows)
    latest = {row.job_id: row for row in sorted(rows, key=lambda row: row.index)}
    by_date = read.kind == "runs_by_date"
    rows = sorted(latest.values(), key=lambda row: (row.nominal_ms * by_date, row.job_id))
    events = {event.seq: event for event in (*found.events, *other.events)}
    found.rows = until_exceeding(rows[::-1][: read.limit], read.bytes_max)
    found.events = [events[seq] for seq in sorted(events, reverse=True)[: read.limit]]
    found.steps = found.steps or other.steps
