"""Reports outcomes, durations and cost of finished jobs, by task, queue, tag or tenant.

The report is built from aggregates in this node's history, without reading individual jobs.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    HOUR_MS,
    JobTotals,
    TotalsKey,
    uncounted_ms,
)
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.jobs.attempt_cost import PER_MICRO, Spent, to_micros
from cluster.services.access.principals import PRINCIPAL, Principal
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.list_search import SearchText, matches
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.parameters import ClusterQuery
from cluster.services.base.times import time_field, time_text
from cluster.vitals.throttle_background_threads import ThreadThrottle
from quorate.wire.base import Cursor
from quorate.wire.outcome_and_cost_report import By, Order, ReportAnswer, ReportRow, Span
from quorate.wire.parsing.encoded_attributes import printable_tag

SPAN_BUCKETS = {"day": (HOUR_MS, 24), "week": (DAY_MS, 7), "month": (DAY_MS, 30)}
MILLION = 1_000_000
AGGREGATION_LAG_MS = (
    120_000  # Jobs that finished longer ago than this are normally in the aggregates.
)
# Spreadsheets treat a cell with one of these prefixes as a formula.


class ReportQuery(ClusterQuery, forbid_unknown_fields=True, frozen=True):
    """`span` is the last 24 hours, 7 days or 30 days. `order` sorts the rows, highest first, by the
    number of `jobs`, the number of `failed` jobs, the median duration (`slowest`), the worker time
    (`busy`), `cost` or `waste`."""

    by: By = "task"
    span: Span = "day"
    order: Order = "jobs"
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 100
    cursor: Cursor = ""
    search: SearchText = ""


ORDERS: dict[str, Callable[[ReportRow], float]] = {
    "jobs": lambda row: row.completed + row.failed + row.cancelled + row.skipped,
    "failed": lambda row: row.failed,
    "slowest": lambda row: row.median_seconds or 0,
    "busy": lambda row: row.worker_seconds,
    "cost": lambda row: row.cost_micros or 0,
    "waste": lambda row: row.waste_micros or 0,
}


class _Group(NamedTuple):
    ended: Counter[str]
    total: JobTotals
    micros: Counter[str]  # Keyed by the field names of `Spent`.


async def build_report(node: NodeParts, query: ReportQuery) -> ReportAnswer:
    principal = PRINCIPAL.get()
    if query.by == "tag" and principal.queues and not principal.has_tenant:
        raise ProblemError(
            "forbidden",
            "a report by tag covers all queues, and this key is for some queues only: group "
            "by task or queue instead",
        )
    span_ms, steps = SPAN_BUCKETS[query.span]
    now_ms = node.clock.now_ms()
    since_ms = now_ms - now_ms % span_ms - (steps - 1) * span_ms
    kind = "tag" if query.by == "tag" else "task"
    throttle = ThreadThrottle(node.vitals.loop.load)
    totals_by_key = _visible_totals(
        await node.history.totals(span_ms, since_ms, kind, throttle), principal
    )
    tenants = directory.tenants(node.raft.state) if query.by == "tenant" else set()
    # With a thousand tasks, this would block the event loop for too long.
    rows = await asyncio.to_thread(_rows, totals_by_key, query, tenants, throttle.throttled)
    notes = _notes(query.by, [*totals_by_key.values()])
    if any(row.failed for row in rows):
        notes.append(
            "a job counts each time that it ends, so a failure still counts after the job has been "
            "replayed"
        )
    rows = [row for row in rows if matches(query.search, row.name or "")]
    start = parse_cursor(query.cursor, b"r", int) if query.cursor else 0
    end = start + query.limit
    next_cursor = make_cursor(b"r%d" % end) if end < len(rows) else None
    if next_cursor:
        notes.append(f"{len(rows) - end:,} further rows exceed the limit of one page")
    uncounted_since_ms = await node.history.search(lambda store: uncounted_ms(store.db))
    if 0 < uncounted_since_ms < now_ms - AGGREGATION_LAG_MS:
        node.history.speed_up_maintenance()
        notes.append(
            f"some jobs that ended after {time_text(uncounted_since_ms)} are not counted yet: try "
            "again in a few minutes"
        )
    return ReportAnswer(time_field(since_ms), rows[start:end], notes, next_cursor)


def _visible_totals(
    totals_by_key: dict[TotalsKey, JobTotals], principal: Principal
) -> dict[TotalsKey, JobTotals]:
    """Keeps the totals of the caller's queues. A total without a queue covers all queues."""
    if not principal.queues:
        return totals_by_key
    return {
        key: each for key, each in totals_by_key.items() if key.queue and principal.sees(key.queue)
    }


def _notes(by: str, totals: list[JobTotals]) -> list[str]:
    """Returns notes that explain how to read the costs, if there are any costs."""
    priced, ran = sum(each.priced for each in totals), sum(each.ran for each in totals)
    notes = []
    if priced and by == "tag":
        notes.append("a job counts for each of its tags, so the sums may exceed the whole")
    if any(each.spent and each.spent.preemptible and each.spent.wasted for each in totals):
        notes.append(
            "the savings from preemptible workers include lost attempts that a regular "
            "worker would have finished: subtract the waste from them"
        )
    if 0 < priced < ran:
        notes.append(
            "some jobs have no cost: their workers declared no price, or an older release ran them"
        )
    return notes


def _rows(
    totals_by_key: dict[TotalsKey, JobTotals],
    query: ReportQuery,
    tenants: set[str],
    paced: Callable[[Iterable[Any]], Iterable[Any]] = iter,
) -> list[ReportRow]:
    groups: dict[str, _Group] = {}
    for key, total in paced(totals_by_key.items()):
        name = _name(query.by, key, tenants)
        group = groups.get(name)
        if group is None:
            group = groups[name] = _Group(Counter(), JobTotals(), Counter())
        group.ended[key.status] += total.jobs
        group.total.add(total)
        if total.spent is not None:  # Round before adding, so that all sums agree.
            for field in Spent.__struct_fields__:
                group.micros[field] += to_micros(getattr(total.spent, field))
    rows = [_row(name, group) for name, group in paced(groups.items())]
    rows.sort(key=lambda row: (-ORDERS[query.order](row), row.name or ""))
    return rows


def _name(by: str, key: TotalsKey, tenants: set[str]) -> str:
    if by == "queue":
        # A total without a name covers several queues.
        return without_tenant(key.queue) if key.name else ""
    if by == "tenant":
        tenant = key.queue.partition(".")[0]
        return tenant if tenant in tenants else "default"
    return printable_tag(key.name)


def _row(name: str, group: _Group) -> ReportRow:
    by_status, total = group.ended, group.total
    completed_or_failed = by_status["completed"] + by_status["failed"]
    cost, waste, per_million_jobs, saved_off_peak, saved_preemptible = _money(total, group.micros)
    return ReportRow(
        name=name or None,
        completed=by_status["completed"],
        failed=by_status["failed"],
        cancelled=by_status["cancelled"],
        skipped=by_status["skipped"],
        success_rate=round(by_status["completed"] / completed_or_failed, 6)
        if completed_or_failed
        else None,
        worker_seconds=total.busy_ms / 1000,
        median_seconds=_seconds(total.quantile_ms(0.5)),
        p95_seconds=_seconds(total.quantile_ms(0.95)),
        longest_seconds=total.longest_ms / 1000 if total.ran else None,
        wait_seconds=round(total.waited_ms / total.ran / 1000, 3) if total.ran else None,
        priced=total.priced,
        cost_micros=cost,
        waste_micros=waste,
        million_jobs_micros=per_million_jobs,
        saved_off_peak_micros=saved_off_peak,
        saved_preemptible_micros=saved_preemptible,
        cpu_seconds=total.cpu_us / 1e6 if total.cpu_us else None,
        memory_bytes=total.memory_bytes or None,
    )


Money = tuple[int | None, int | None, int | None, int | None, int | None]


def _money(total: JobTotals, sums: Counter[str]) -> Money:
    if total.spent is None:
        return None, None, None, None, None
    per_million_jobs = round(total.spent.paid * MILLION / PER_MICRO / total.priced)
    return sums["paid"], sums["wasted"], per_million_jobs, sums["off_peak"], sums["preemptible"]


def _seconds(ms: float | None) -> float | None:
    return None if ms is None else round(ms / 1000, 3)
