"""Reads the finished jobs of a period with their logs, page by page, and says what is missing."""

import asyncio
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from cluster.actors.history.cluster_reads import WAS_COMPLETED
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_envelopes import has_lost_text
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.decoding import encode_json
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field, time_text
from cluster.services.jobs.lookup_and_listing import (
    decode_cursor,
    describe_job,
    encode_cursor,
    list_jobs_page,
)
from cluster.services.jobs.single_jobs import log_texts
from quorate.wire.job_export import ExportedJob, ExportPage
from quorate.wire.jobs import LogEntry
from quorate.wire.parsing.job_fields import Instant

WAIT_MS_MAX = 5_000  # for the end of the period, because a caller's clock may be slightly ahead
POLL_S = 0.01


class ExportQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """Selects jobs by the time at which they finished."""

    since: Annotated[
        Instant | None, Meta(description="Includes this time. By default, all kept jobs count.")
    ] = None
    until: Annotated[
        Instant | None,
        Meta(description="Excludes this time. For further pages, pass the first page's `until`."),
    ] = None
    queue: str = ""
    status: Literal["", "completed", "failed", "cancelled", "skipped"] = ""


async def export_page(node: NodeParts, query: ExportQuery) -> ExportPage:
    since_ms = _time_ms(query.since, 0)
    until_ms = _time_ms(query.until, node.raft.now_ms + 1)
    missing = {}
    if query.consistency == "stale":
        missing["stale"] = "a stale read may lack the latest jobs"
    if until_ms > node.raft.now_ms + WAIT_MS_MAX:
        missing["future"] = "the period has not ended yet"
        until_ms = node.raft.now_ms + 1
    if since_ms >= until_ms:
        raise validation_error("/since", "must be in the past, and earlier than `until`")
    if not query.cursor:
        await _wait_for_end(node, until_ms)

    period = KeysAndDates(finished=(since_ms, until_ms))
    job_filter = JobFilter(query.status, with_tenant(query.queue), keys_and_dates=period)
    had_gap = _has_gap(node, since_ms)
    WAS_COMPLETED.set(False)
    before_id = decode_cursor(query.cursor)
    jobs, before_id = await list_jobs_page(node, job_filter, before_id, query.limit)
    if (had_gap or _has_gap(node, since_ms)) and not WAS_COMPLETED.get():
        missing["gap"] = "the history has a gap that no node could fill"
    if since_ms < (kept_from_ms := await _kept_from_ms(node, query)):
        missing["retention"] = (
            f"the history has dropped jobs that finished before {time_text(kept_from_ms)}"
        )

    items: list[Any] = []  # Each job is encoded here, so that no single step takes long.
    unreadable = []
    slicer = TimeSlicer(node.clock)
    for job in jobs:
        stored = encode_json(_with_logs(node, job))
        plain = decrypt_payload(node, stored)
        items.append(msgspec.Raw(plain))
        if has_lost_text(stored, plain):
            unreadable.append(str(job.id))
        await slicer.step()
    return ExportPage(
        items=items,
        next_cursor=encode_cursor(before_id) if before_id else None,
        until=time_field(until_ms),
        missing=missing,
        unreadable=unreadable,
    )


def _time_ms(time: datetime | None, default_ms: int) -> int:
    return default_ms if time is None else max(round(time.timestamp() * 1000), 1)


async def _wait_for_end(node: NodeParts, until_ms: int) -> None:
    """Waits until no further job can finish before `until_ms`. A log entry that is still in flight
    has an earlier timestamp than the entries after it."""
    await asyncio.sleep(max(until_ms - node.raft.now_ms, 0) / 1000)
    for _ in range(round(WAIT_MS_MAX / 1000 / POLL_S)):
        if node.raft.state.now_ms >= until_ms or not node.proposer.is_busy:
            return
        await asyncio.sleep(POLL_S)
    raise ProblemError("not_ready", "the latest jobs are not committed yet: try again shortly")


def _has_gap(node: NodeParts, since_ms: int) -> bool:
    """Returns whether this node's history may lack a job that finished at `since_ms` or later."""
    history = node.history
    earlier = {gap.entries for gap in history.gaps if gap.until_ms < since_ms}
    return not earlier.issuperset(history.missing_ranges(node.raft.applied_index))


async def _kept_from_ms(node: NodeParts, query: ExportQuery) -> int:
    """Returns the time before which the history may have dropped some of the wanted jobs, or 0.
    Without `since`, jobs that have reached the end of their retention are not wanted."""
    history = node.history
    dropped_ms = max(history.pruner.dropped)
    dropped_before_ms = dropped_ms + 1 if dropped_ms else 0
    if query.since is None:
        return dropped_before_ms if any(history.retention_reached_ms()) else 0
    pruned_ms = (await history.exchange.progress_and_gaps()).pruned_ms
    retention = history.pruner.retention
    queue = with_tenant(query.queue)
    own_ms = retention.shortest_ms(queue, PRINCIPAL.get().prefix, query.status)
    if own_ms == retention.shortest_ms("", "", ""):
        return pruned_ms
    # A shorter rule for other jobs has advanced `pruned_ms`.
    expired_before_ms = node.clock.now_ms() - own_ms if own_ms else 0
    return min(pruned_ms, max(expired_before_ms, dropped_before_ms))


def _with_logs(node: NodeParts, job: JobView) -> ExportedJob:
    logs = [LogEntry(attempt, text) for attempt, text in sorted(log_texts(node, job).items())]
    return ExportedJob(**msgspec.structs.asdict(describe_job(node, job)), logs=logs)
