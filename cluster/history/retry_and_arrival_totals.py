"""Aggregates for retries and arrivals: how often jobs were retried and when they first became
due."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from cluster.history.chunks.weighted_rows_for_aggregation import WeightedRows

FAILED = ("failed", "timeout")  # outcomes that count towards a job's failures
DUE_STEP_MS = 600_000
DUE_STEPS_MAX = 300  # the newest: two days


class RetryTotals(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Retry totals for `jobs` retried jobs. `attempts` counts their attempts before the last one,
    and `busy_ms` is the run time of those. `pauses_ms` adds up each job's last backoff."""

    jobs: int = 0
    attempts: int = 0
    busy_ms: int = 0
    pauses_ms: int = 0

    def __add__(self, other: RetryTotals) -> RetryTotals:
        mine, theirs = map(msgspec.structs.astuple, (self, other))
        return RetryTotals(*(one + another for one, another in zip(mine, theirs, strict=True)))


def tries_of(rows: WeightedRows, positions: Sequence[int]) -> RetryTotals | None:
    """Returns the retry totals of these rows, or None if none was retried. Skips attempts from
    before a job was revived, which were counted with its earlier outcome."""
    attempts, last, due_ms = map(rows.column, ("attempts", "attempt", "run_at_ms"))
    since_ms = _came_back_ms(rows, positions)
    jobs = tries = busy_ms = pauses_ms = 0
    for each in positions:
        # Each tuple is a stored `PastAttempt`. A failed job's list includes its last attempt.
        before = [
            (started, ended)
            for number, _, started, ended, *_ in attempts[each]
            if started and number != last[each] and ended > since_ms.get(each, -1)
        ]
        if before:
            times = rows.times[each]
            jobs, tries = jobs + times, tries + times * len(before)
            busy_ms += times * sum(max(ended - started, 0) for started, ended in before)
            pauses_ms += times * max(due_ms[each] - before[-1][1], 0)
    found = RetryTotals(jobs, tries, busy_ms, pauses_ms)
    return None if found == RetryTotals() else found


def _came_back_ms(rows: WeightedRows, positions: Sequence[int]) -> dict[int, int]:
    """Returns the previous finish time of each revived job, by position. Reviving resets
    `failures`, so such a job has more failed attempts than failures, as does a restarted
    function."""
    attempts, failures = rows.column("attempts"), rows.column("failures")
    some = [
        each
        for each in positions
        if len(attempts[each]) > failures[each]
        and sum(outcome in FAILED for _, _, _, _, outcome, *_ in attempts[each]) > failures[each]
    ]
    if not some:
        return {}
    ids, indexes = rows.column("job_id"), rows.column("index")
    found = rows.earlier_ends([(ids[each], indexes[each]) for each in some])
    return {each: found.get((ids[each], indexes[each]), -1) for each in some}


def first_due(rows: WeightedRows, positions: Sequence[int]) -> dict[int, int]:
    """Counts these jobs by the DUE_STEP_MS bucket in which they first became due."""
    due_ms, times = rows.column("run_at_ms"), [rows.times[each] for each in positions]
    if rows.has("attempts"):  # a retry overwrites the due time, so use the creation time
        attempts, created_ms = rows.column("attempts"), rows.column("created_ms")
        first_ms = [created_ms[each] if attempts[each] else due_ms[each] for each in positions]
    else:
        first_ms = [due_ms[each] for each in positions]
    first, last = min(first_ms) // DUE_STEP_MS, max(first_ms) // DUE_STEP_MS
    if first == last:
        return {first: sum(times)}
    found = Counter[int]()
    for each, jobs in zip(first_ms, times, strict=True):
        found[each // DUE_STEP_MS] += jobs
    return {step: found[step] for step in sorted(found)[-DUE_STEPS_MAX:]}
