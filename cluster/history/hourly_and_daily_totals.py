"""Hourly and daily aggregates of finished jobs, so that reports need not read individual jobs.

The maintenance thread computes them from chunks that are already written, so they add no cost to
finishing or writing a job. The file records which chunks are counted in the same transaction, so a
crash never counts a chunk twice.
"""

import math
import sqlite3
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, chain, groupby, repeat, starmap
from operator import mul, sub
from typing import NamedTuple

import msgspec

from cluster.history.chunks import chunk_signatures_for_search
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.chunks.weighted_rows_for_aggregation import (
    GROUPING_FIELDS,
    OutcomeKeys,
    WeightedRows,
)
from cluster.history.record_types import HistoryDamagedError
from cluster.machine.stored.jobs.attempt_cost import PAID_MAX, Spent, Use, correction_ms
from quorate.wire.parsing.encoded_attributes import PER_RUN_TAGS

# -- retry and arrival totals ----------------------------------------------------------------------
# Aggregates for retries and arrivals: how often jobs were retried and when they first became
# due.

FAILED_OUTCOMES = ("failed", "timeout")  # outcomes that count towards a job's failures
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
        return RetryTotals(*(left + right for left, right in zip(mine, theirs, strict=True)))


def retry_totals_of(
    rows: WeightedRows, positions: Sequence[int], since_ms: dict[int, int]
) -> RetryTotals | None:
    """Returns the retry totals of these rows, or None if none was retried. Skips attempts from
    before a dead letter was replayed, which were counted with its earlier outcome at `since_ms`."""
    attempts, final_attempt, due_ms = map(rows.column, ("attempts", "attempt", "run_at_ms"))
    jobs = attempt_count = busy_ms = pauses_ms = 0
    for position in positions:
        # Each tuple is a stored `PastAttempt`. A failed job's list includes its last attempt.
        earlier_attempts = [
            (started, ended)
            for number, _, started, ended, *_ in attempts[position]
            if started and number != final_attempt[position] and ended > since_ms.get(position, -1)
        ]
        if earlier_attempts:
            weight = rows.weights[position]
            jobs, attempt_count = jobs + weight, attempt_count + weight * len(earlier_attempts)
            busy_ms += weight * sum(max(ended - started, 0) for started, ended in earlier_attempts)
            pauses_ms += weight * max(due_ms[position] - earlier_attempts[-1][1], 0)
    totals = RetryTotals(jobs, attempt_count, busy_ms, pauses_ms)
    return None if totals == RetryTotals() else totals


def _previous_finish_times(rows: WeightedRows) -> dict[int, int]:
    """Returns the previous finish time of each replayed dead letter, by position. A replay resets
    `failures`, so such a job has more failed attempts than failures, as does a restarted
    function. This reads earlier chunks, so call it once for all groups of rows."""
    if not rows.has("attempts"):
        return {}
    attempts, failures = rows.column("attempts"), rows.column("failures")
    replayed = [
        each
        for each in range(len(attempts))
        if len(attempts[each]) > failures[each]
        and sum(outcome in FAILED_OUTCOMES for _, _, _, _, outcome, *_ in attempts[each])
        > failures[each]
    ]
    if not replayed:
        return {}
    ids, indexes = rows.column("job_id"), rows.column("index")
    finish_times = rows.previous_finish_times([(ids[each], indexes[each]) for each in replayed])
    return {each: finish_times.get((ids[each], indexes[each]), -1) for each in replayed}


def first_due_histogram(rows: WeightedRows, positions: Sequence[int]) -> dict[int, int]:
    """Returns a histogram of when these jobs first became due, in buckets of DUE_STEP_MS."""
    due_ms, weights = rows.column("run_at_ms"), [rows.weights[each] for each in positions]
    if rows.has("attempts"):  # a retry overwrites the due time, so use the creation time
        attempts, created_ms = rows.column("attempts"), rows.column("created_ms")
        first_ms = [created_ms[each] if attempts[each] else due_ms[each] for each in positions]
    else:
        first_ms = [due_ms[each] for each in positions]
    first, last = min(first_ms) // DUE_STEP_MS, max(first_ms) // DUE_STEP_MS
    if first == last:
        return {first: sum(weights)}
    histogram = Counter[int]()
    for each, jobs in zip(first_ms, weights, strict=True):
        histogram[each // DUE_STEP_MS] += jobs
    return {step: histogram[step] for step in sorted(histogram)[-DUE_STEPS_MAX:]}


# -- totals of finished jobs -----------------------------------------------------------------------

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
HOURS_KEPT = 49
TASK_HOURS_KEPT = 15 * 24  # The totals of tasks stay longer, for scaling by the weekly pattern.
CHUNKS_PER_STEP = 16  # in one step
BYTES_PER_STEP = 8 << 20  # of decoded chunks; such a step is written at once
TOTALS_PER_WRITE = 2_000  # Each takes about 1 KiB of memory, and each job may have its own tag.
CHUNKS_PER_WRITE = 64  # chunks per write; each write rewrites the affected hour and day
SAMPLES = 64  # durations sampled per group of similar jobs
BUCKETS_PER_DOUBLING = 4  # histogram buckets per doubling, which gives durations to within 9 %
COUNT_BITS = 40  # bits per histogram bucket in `spread`

SCHEMA = """
CREATE TABLE IF NOT EXISTS total (
  span_ms INTEGER NOT NULL,
  start_ms INTEGER NOT NULL,
  kind TEXT NOT NULL,
  queue TEXT NOT NULL,
  name TEXT NOT NULL,
  status TEXT NOT NULL,
  numbers BLOB NOT NULL,
  PRIMARY KEY (span_ms, start_ms, kind, queue, name, status)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS counted (id INTEGER PRIMARY KEY);
"""
MIGRATION = "ALTER TABLE progress ADD COLUMN counted_to INTEGER NOT NULL DEFAULT 0"


class JobTotals(msgspec.Struct, array_like=True, gc=False):
    """Aggregates for a group of finished jobs.

    `ran` of the `jobs` started. In total they held a slot for `busy_ms` and waited for `waited_ms`.
    `spread` is a histogram of the durations of their last attempts, packed into one integer with
    COUNT_BITS per bucket so that one addition merges two histograms. `spent` is the cost of the
    `priced` jobs. CPU and memory cover only the jobs that reported them.
    """

    jobs: int = 0
    ran: int = 0
    busy_ms: int = 0
    waited_ms: int = 0
    longest_ms: int = 0
    spread: bytes = b""
    priced: int = 0
    spent: Spent | None = None
    cpu_us: int = 0
    memory_bytes: int = 0  # the most of any attempt
    tries: RetryTotals | None = None  # None if no job was retried
    # jobs by the 10-minute bucket in which they first became due; hourly task totals only
    due: dict[int, int] | None = None
    resumed: int = 0  # jobs with earlier attempts that are not recorded, as after a suspension
    corrected_ms: int = 0  # the part of `busy_ms` for suspended attempts, less time without a slot

    def add(self, other: JobTotals) -> None:
        self.jobs += other.jobs
        self.ran += other.ran
        self.busy_ms += other.busy_ms
        self.waited_ms += other.waited_ms
        self.longest_ms = max(self.longest_ms, other.longest_ms)
        if other.spread:
            merged = int.from_bytes(self.spread, "little") + int.from_bytes(other.spread, "little")
            self.spread = _bytes_of(merged)
        self.resumed += other.resumed
        self.corrected_ms += other.corrected_ms
        self.cpu_us += other.cpu_us
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        if other.spent is not None:
            self.priced += other.priced
            self.spent = other.spent if self.spent is None else self.spent + other.spent
        if other.tries is not None:
            self.tries = other.tries if self.tries is None else self.tries + other.tries
        if other.due is not None:
            due_counts = self.due = self.due or {}
            for step, jobs in other.due.items():
                due_counts[step] = due_counts.get(step, 0) + jobs

    def quantile_ms(self, quantile: float) -> float | None:
        """Returns the run time at quantile `quantile`, or None if no job ran."""
        return next(iter(self.quantiles_ms([quantile])), None)

    def quantiles_ms(self, quantiles: Sequence[float]) -> list[float]:
        """Returns the run time at each quantile, or an empty list if no job ran."""
        histogram, size = self.spread, COUNT_BITS // 8
        starts = range(0, len(histogram), size)
        cumulative = [
            *accumulate(
                int.from_bytes(histogram[offset : offset + size], "little") for offset in starts
            )
        ]
        buckets = (
            [bisect_left(cumulative, quantile * cumulative[-1]) for quantile in quantiles]
            if cumulative
            else []
        )
        return [
            min(2 ** (bucket / BUCKETS_PER_DOUBLING) - 1, self.longest_ms) for bucket in buckets
        ]


def _bytes_of(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


def histogram_of(durations_ms: Sequence[int]) -> bytes:
    """Returns the packed histogram of these durations, estimated from a sample if there are
    many."""
    stride = len(durations_ms) // SAMPLES + 1
    bucket_counts = Counter(map(histogram_bucket, durations_ms[::stride]))
    return _bytes_of(sum(n * stride << bucket * COUNT_BITS for bucket, n in bucket_counts.items()))


class TotalsKey(NamedTuple):
    """The key of an aggregate. `kind` is "task" or "tag". For a tag, `queue` is only the tenant
    prefix, such as `red.`. An empty `name` marks the overflow key for names beyond the limit."""

    kind: str
    queue: str
    name: str
    status: str


Sums = dict[tuple[int, TotalsKey], JobTotals]  # by the hour in which they ended
Signatures = list[tuple[int, bytes]]  # chunks with their signatures
# row positions by (hour, queue, name, status)
Groups = dict[tuple[int, str, str, str], Sequence[int]]

_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(JobTotals).decode
_decode_all = msgspec.msgpack.Decoder(list[JobTotals]).decode
_decode_names = msgspec.json.Decoder(list[tuple[str, str, str]]).decode


def histogram_bucket(duration_ms: int) -> int:
    return round(math.log2(duration_ms + 1) * BUCKETS_PER_DOUBLING)


def aggregate(rows: WeightedRows, sums: Sums) -> None:
    """Adds the rows to `sums`, grouped by hour, queue, task and status, and also by tag."""
    ended_ms = rows.column("finished_ms")
    if not ended_ms:
        return
    columns = [rows.column(name) for name in ("queue", "name", "status")]
    first_hour = min(ended_ms) // HOUR_MS
    if first_hour == max(ended_ms) // HOUR_MS and all(len(set(column)) == 1 for column in columns):
        queue, name, status = (column[0] for column in columns)
        groups: Groups = {(first_hour, queue, name, status): range(len(ended_ms))}
    else:
        groups = _grouped(ended_ms, columns)
    if rows.has("repeats"):
        repeats = rows.column("repeats")
        groups = {
            key: [row for row in group_positions if not repeats[row]]
            for key, group_positions in groups.items()
        }
        groups = {
            key: group_positions for key, group_positions in groups.items() if group_positions
        }
    tags = rows.column("tags") if rows.has("tags") else ()
    since_ms = _previous_finish_times(rows)
    for (hour, queue, name, status), positions in groups.items():
        total = _total(rows, ended_ms, positions, since_ms)
        _add(sums, hour, TotalsKey("task", queue, name, status), total)
        if not tags:
            continue
        tenant = queue[: queue.find(".") + 1]
        tagged: dict[str, list[int]] = defaultdict(list)
        for position in positions:
            for tag in dict.fromkeys(tags[position]):
                if not tag.startswith(PER_RUN_TAGS):
                    tagged[tag].append(position)
        for tag, tag_positions in tagged.items():
            tag_total = (
                total
                if len(tag_positions) == len(positions)
                else _total(rows, ended_ms, tag_positions, since_ms)
            )
            _add(sums, hour, TotalsKey("tag", tenant, tag, status), tag_total)


def _grouped(ended_ms: Sequence[int], columns: Sequence[Sequence[str]]) -> Groups:
    groups: dict[tuple[int, str, str, str], list[int]] = defaultdict(list)
    for position, (at_ms, *group_fields) in enumerate(zip(ended_ms, *columns, strict=True)):
        queue, name, status = group_fields
        groups[at_ms // HOUR_MS, queue, name, status].append(position)
    return {**groups}


def _add(sums: Sums, hour: int, key: TotalsKey, total: JobTotals) -> None:
    hour_and_key = hour * HOUR_MS, key
    if hour_and_key not in sums:
        sums[hour_and_key] = JobTotals()
    sums[hour_and_key].add(total)


def _total(
    rows: WeightedRows, ended_ms: Sequence[int], positions: Sequence[int], since_ms: dict[int, int]
) -> JobTotals:
    started_ms, due_ms, weights = rows.column("started_ms"), rows.column("run_at_ms"), rows.weights
    uses = _uses_of(rows, positions)
    if uses or rows.has("attempts"):
        ended_ms = _last_attempt_ends(rows, positions, uses)
    if len(positions) < len(ended_ms) or not min(started_ms):
        started_positions = [each for each in positions if started_ms[each]]
        ended_ms, started_ms, due_ms, weights = (
            [column[each] for each in started_positions]
            for column in (ended_ms, started_ms, due_ms, weights)
        )
    durations_ms, waited_ms = _durations(started_ms, ended_ms), _durations(due_ms, started_ms)
    busy_ms = sum(map(mul, durations_ms, weights))
    retries = retry_totals_of(rows, positions, since_ms) if rows.has("attempts") else None
    if retries is not None:
        busy_ms += retries.busy_ms
    priced, spent = _cost_of(rows, positions) if rows.has("paid") else (0, None)
    total = JobTotals(
        jobs=sum([rows.weights[each] for each in positions]),
        ran=sum(weights),
        busy_ms=busy_ms,
        waited_ms=sum(map(mul, waited_ms, weights)),
        longest_ms=max(durations_ms, default=0),
        spread=histogram_of([*chain.from_iterable(map(repeat, durations_ms, weights))]),
        priced=priced,
        spent=spent,
    )
    total.tries, total.due = retries, first_due_histogram(rows, positions)
    last_attempts = rows.column("attempt")
    total.resumed = sum(
        [
            rows.weights[each]
            for each in positions
            if last_attempts[each] > 1
            and last_attempts[each] > len(rows.column("attempts")[each]) + 1
        ]
    )
    for use in chain.from_iterable(uses.values()):
        total.cpu_us += use.cpu_us
        total.memory_bytes = max(total.memory_bytes, use.memory_bytes)
    if uses:
        total.corrected_ms = max(sum(map(correction_ms, uses.values())), -max(busy_ms, 0))
        total.busy_ms += total.corrected_ms
    return total


def _uses_of(rows: WeightedRows, positions: Sequence[int]) -> dict[int, list[Use]]:
    """Returns the uses of those of these rows that have any, by position."""
    if not rows.has("uses"):
        return {}
    column = rows.column("uses")
    return {each: [*starmap(Use, column[each])] for each in positions if column[each]}


def _last_attempt_ends(
    rows: WeightedRows, positions: Sequence[int], uses: dict[int, list[Use]]
) -> list[int]:
    """Returns the column of finish times, with the end of the last attempt at these positions. A
    job can end long after that attempt, while it waits for a retry or sleeps. An attempt that has
    suspended gets no duration, because its time is in the job's uses."""
    ends_ms = [*rows.column("finished_ms")]
    attempts, numbers, started_ms = map(rows.column, ("attempts", "attempt", "started_ms"))
    for position in positions:
        for number, _, _, ended_ms, *_ in attempts[position][-1:]:
            if number == numbers[position]:
                ends_ms[position] = ended_ms
        for use in uses.get(position, ())[-1:]:
            if use.has_suspended and use.attempt == numbers[position]:
                ends_ms[position] = started_ms[position]
    return ends_ms


def _cost_of(rows: WeightedRows, positions: Sequence[int]) -> tuple[int, Spent | None]:
    """Returns how many of these jobs have a price, and their total cost."""
    paid = rows.column("paid")
    priced_positions = [each for each in positions if paid[each] >= 0]
    if not priced_positions:
        return 0, None
    columns = (rows.column(name) if rows.has(name) else () for name in Spent.__struct_fields__)
    sums = [sum([column[each] for each in priced_positions]) if column else 0 for column in columns]
    return len(priced_positions), Spent(*(min(each, PAID_MAX) for each in sums))


def _durations(from_ms: Sequence[int], to_ms: Sequence[int]) -> list[int]:
    """Returns pairwise durations, clamped to 0 because the clock may have been set back."""
    durations = list(map(sub, to_ms, from_ms))
    return [max(each, 0) for each in durations] if min(durations, default=0) < 0 else durations


class TotalsAggregator:
    """Aggregates newly written chunks of finished jobs into the hourly and daily totals, and
    computes their search signatures. It only reads; `write_totals` stores the results."""

    def __init__(
        self,
        db: sqlite3.Connection,
        read: Callable[[int], Chunk],
        read_recent: Callable[[int], Chunk | None] = lambda chunk_id: None,
    ) -> None:
        """Sets up the totals. `db` is only read. `read` loads a chunk. `read_recent` returns the
        aggregated columns of a recently written chunk, if they are still in memory."""
        self._db = db
        self._read = read
        self._read_recent = read_recent

    def steps(self) -> Iterator[tuple[int, int, Sums, Signatures] | None]:
        """Aggregates a few new chunks per step. Yields None, or a batch for `write_totals`: the
        chunk id range, its sums and its signatures."""
        (start,) = self._db.execute("SELECT counted_to FROM progress").fetchone()
        sums: Sums = {}
        signatures: Signatures = []
        last_id, chunk_count = start, 0
        while batch := self._chunks_after(last_id):
            read, tag_sets = list[Chunk](), set[tuple[str, ...]]()
            for chunk_id, is_counted in batch:
                is_large = sum(each.data_bytes for each in read) >= BYTES_PER_STEP
                if is_large or len(tag_sets) >= TOTALS_PER_WRITE:
                    break
                last_id, chunk_count = chunk_id, chunk_count + 1
                if not is_counted:
                    with suppress(HistoryDamagedError):  # a later lookup reports the damage
                        chunk = self._read_recent(chunk_id) or self._read(chunk_id)
                        read.append(chunk)
                        if chunk.has("tags"):
                            tag_sets.update(map(tuple, chunk.column("tags")))
                        signatures += (
                            (chunk_id, signature)
                            for signature in (signature_of(chunk),)
                            if signature
                        )
            aggregate(WeightedRows(read, self._find_previous_finishes), sums)
            if chunk_count < CHUNKS_PER_WRITE and len(sums) < TOTALS_PER_WRITE and not is_large:
                yield None
                continue
            yield start, last_id, sums, signatures
            start, sums, signatures, chunk_count = last_id, {}, [], 0
        if last_id > start:
            yield start, last_id, sums, signatures

    def _find_previous_finishes(self, outcome_keys: OutcomeKeys) -> dict[tuple[int, int], int]:
        """Returns the previous finish time for each (job id, log index) of a job that finished
        again."""
        finish_times: dict[tuple[int, int], int] = {}
        for band, group in groupby(sorted(outcome_keys), key=lambda end: end[0] >> BAND_BITS):
            band_keys = [*group]
            chunk_ids = self._db.execute(
                "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
                " AND first_index < ?",
                (band, band_keys[-1][0], band_keys[0][0], max(index for _, index in band_keys)),
            ).fetchall()
            for (chunk_id,) in chunk_ids:
                with suppress(HistoryDamagedError):
                    chunk = self._read(chunk_id)
                    for job_id, index in band_keys:
                        position = chunk.find(job_id)
                        if position is not None and chunk.indexes[position] < index:
                            ended_ms = chunk.column("finished_ms")[position]
                            finish_times[job_id, index] = max(
                                ended_ms, finish_times.get((job_id, index), 0)
                            )
        return finish_times

    def _chunks_after(self, chunk_id: int) -> list[tuple[int, int]]:
        return self._db.execute(
            "SELECT id, EXISTS (SELECT 1 FROM counted WHERE counted.id = chunk.id) FROM chunk"
            " WHERE id > ? ORDER BY id LIMIT ?",
            (chunk_id, CHUNKS_PER_STEP),
        ).fetchall()


def signature_of(chunk: Chunk) -> bytes | None:
    ends = chunk.run_ends(GROUPING_FIELDS)
    status, queue, name, tags = (chunk.value_per_run(ends, each) for each in GROUPING_FIELDS)
    return chunk_signatures_for_search.compute(status, queue, name, tags)


def prune(db: sqlite3.Connection, before_ms: int) -> None:
    """Deletes the daily totals that end by `before_ms`, and the hourly totals that are HOURS_KEPT
    older, in the open transaction."""
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms + span_ms <= ?", (DAY_MS, before_ms)
    )
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms < ?",
        (HOUR_MS, before_ms - HOURS_KEPT * HOUR_MS),
    )


def is_counted(db: sqlite3.Connection, chunk_id: int) -> bool:
    (found,) = db.execute(
        "SELECT counted_to >= ?1 OR EXISTS (SELECT 1 FROM counted WHERE id = ?1) FROM progress",
        (chunk_id,),
    ).fetchone()
    return bool(found)


def uncounted_ms(db: sqlite3.Connection) -> int:
    """Returns the earliest `finished_ms` of the chunks not yet counted, or 0 if there are none."""
    (ended_ms,) = db.execute(
        "SELECT min(finished_ms) FROM chunk WHERE id > (SELECT counted_to FROM progress)"
        " AND id NOT IN (SELECT id FROM counted)"
    ).fetchone()
    return int(ended_ms or 0)


def erase_tenant(db: sqlite3.Connection, queues: tuple[str, str], until_ms: int) -> None:
    """Deletes a tenant's totals that end by `until_ms`, in the open transaction. `queues` is the
    range of its queue names. Later totals stay, because searches skip chunks by them
    (`no_match_up_to`)."""
    db.execute(
        "DELETE FROM total WHERE queue >= ? AND queue < ? AND start_ms + span_ms <= ?",
        (*queues, until_ms),
    )


def no_match_up_to(db: sqlite3.Connection, queue: str, name: str) -> int:
    """Returns the chunk id up to which the totals prove that no job has this queue and task, or 0.
    Most tasks use one queue, and a search for another would otherwise scan every chunk."""
    (counted_to,) = db.execute(
        "SELECT counted_to FROM progress WHERE NOT EXISTS (SELECT 1 FROM total"
        " WHERE span_ms = ? AND kind = 'task' AND ((queue = ? AND name = ?) OR name = ''))",
        (DAY_MS, queue, name),
    ).fetchone() or (0,)
    return int(counted_to)


class EncodedTotals(NamedTuple):
    """All totals of one time bucket, still encoded."""

    start_ms: int
    sums_count: int
    names: str
    numbers: bytes

    def sums(self) -> Iterator[tuple[tuple[str, str, str], JobTotals]]:
        """Decodes the totals with their (queue, name, status). They are stored back to back, so
        adding a header makes them a MessagePack array."""
        head = b"\xdd" + self.sums_count.to_bytes(4, "big")
        return zip(_decode_names(self.names), _decode_all(head + self.numbers), strict=True)


def read_encoded(
    db: sqlite3.Connection, span_ms: int, since_ms: int, kind: str, before_ms: int = 1 << 62
) -> list[EncodedTotals]:
    """Returns the encoded hourly or daily totals that overlap the time from `since_ms` to
    `before_ms`. The query returns one row per hour or day, because sqlite3 releases the GIL for
    each row and is slow to regain it."""
    buckets = db.execute(
        "SELECT start_ms, count(*), json_group_array(json_array(queue, name, status)),"
        " CAST(group_concat(numbers, '') AS BLOB) FROM total"
        " WHERE span_ms = ? AND start_ms > ? AND start_ms < ? AND kind = ? GROUP BY start_ms",
        (span_ms, since_ms - span_ms, before_ms, kind),
    )
    return [EncodedTotals(*bucket) for bucket in buckets]


def read(
    db: sqlite3.Connection, span_ms: int, since_ms: int, kind: str
) -> dict[TotalsKey, JobTotals]:
    """Returns the totals since `since_ms`, added up over all buckets."""
    return sum_by_key(
        chain.from_iterable(s.sums() for s in read_encoded(db, span_ms, since_ms, kind)), kind
    )


def sum_by_key(
    parts: Iterable[tuple[tuple[str, str, str], JobTotals]], kind: str
) -> dict[TotalsKey, JobTotals]:
    """Adds up the output of `EncodedTotals.sums` by key."""
    sums: dict[tuple[str, str, str], list[int]] = {}
    usage_by_key: dict[tuple[str, str, str], list[int]] = {}
    for (queue, name, status), part in parts:
        if part.spent is not None or part.cpu_us or part.memory_bytes:
            usage = usage_by_key.get((queue, name, status))
            if usage is None:
                usage = usage_by_key[queue, name, status] = [0] * 7
            usage[0] += part.cpu_us
            usage[1] = max(usage[1], part.memory_bytes)
            if (paid := part.spent) is not None:
                usage[2] += part.priced
                usage[3] += paid.paid
                usage[4] += paid.wasted
                usage[5] += paid.off_peak
                usage[6] += paid.preemptible
        spread = int.from_bytes(part.spread, "little")
        running = sums.get((queue, name, status))
        if running is None:
            sums[queue, name, status] = [
                part.jobs,
                part.ran,
                part.busy_ms,
                part.waited_ms,
                part.longest_ms,
                spread,
                part.resumed,
                part.corrected_ms,
            ]
            continue
        running[0] += part.jobs
        running[1] += part.ran
        running[2] += part.busy_ms
        running[3] += part.waited_ms
        running[4] = max(running[4], part.longest_ms)
        running[5] += spread
        running[6] += part.resumed
        running[7] += part.corrected_ms
    totals = {TotalsKey(kind, *key): _total_of(*running) for key, running in sums.items()}
    for names, (cpu_us, memory_bytes, priced, *amounts) in usage_by_key.items():
        total = totals[TotalsKey(kind, *names)]
        total.cpu_us, total.memory_bytes, total.priced = cpu_us, memory_bytes, priced
        total.spent = Spent(*(min(part, PAID_MAX) for part in amounts)) if priced else None
    return totals


def _total_of(
    jobs: int,
    ran: int,
    busy_ms: int,
    waited_ms: int,
    longest_ms: int,
    spread: int,
    resumed: int,
    corrected_ms: int,
) -> JobTotals:
    # The count can be negative if this node has an undo but has not yet fetched the outcome that it
    # reverses.
    return JobTotals(
        jobs=max(jobs, 0),
        ran=ran,
        busy_ms=busy_ms,
        waited_ms=waited_ms,
        longest_ms=longest_ms,
        spread=_bytes_of(spread),
        resumed=resumed,
        corrected_ms=corrected_ms,
    )


# -- totals writer ---------------------------------------------------------------------------------
# Adds the aggregates of newly counted chunks to the hourly and daily totals in the file.
#
# Each statement reads or writes all its rows at once. sqlite3 releases the GIL for every row and is
# slow to regain it next to a busy event loop, and meanwhile the history writer would be blocked.

NAMES_MAX = 1_000  # per kind and time bucket; further names are counted together per tenant

_decode_keys = msgspec.json.Decoder(list[tuple[str, str, str, str, int]]).decode


def write_totals(
    db: sqlite3.Connection, counted_to: int, last_id: int, sums: Sums, signatures: Signatures
) -> None:
    """Stores the sums and signatures of the chunks after `counted_to` up to `last_id`, in the open
    transaction. Does nothing if the progress marker has moved."""
    changed = db.execute(
        "UPDATE progress SET counted_to = ? WHERE counted_to = ?", (last_id, counted_to)
    )
    if not changed.rowcount:
        return
    db.execute("DELETE FROM counted WHERE id <= ?", (last_id,))
    chunk_signatures_for_search.write(db, signatures)
    buckets: dict[tuple[int, int], dict[TotalsKey, JobTotals]] = defaultdict(dict)
    for (hour_ms, key), total in sums.items():
        without_due = msgspec.structs.replace(total, due=None)
        buckets[HOUR_MS, hour_ms][key] = total if key.kind == "task" else without_due
        day = buckets[DAY_MS, hour_ms - hour_ms % DAY_MS]
        day.setdefault(key, JobTotals()).add(without_due)
    for (span_ms, start_ms), bucket_totals in buckets.items():
        _update_bucket(db, span_ms, start_ms, bucket_totals)
    if buckets:
        _expire_hours(db)


def _expire_hours(db: sqlite3.Connection) -> None:
    """Deletes old hourly totals. Totals by tag expire sooner than totals by task, and only their
    two most recently expired hours are deleted, to avoid a scan of weeks of task totals. Any that
    this misses expire with the task totals."""
    (last_ms,) = db.execute(
        "SELECT max(start_ms) FROM total WHERE span_ms = ?", (HOUR_MS,)
    ).fetchone()
    tag_cutoff_ms = last_ms - HOURS_KEPT * HOUR_MS
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms IN (?, ?) AND kind = 'tag'",
        (HOUR_MS, tag_cutoff_ms, tag_cutoff_ms - HOUR_MS),
    )
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms <= ?",
        (HOUR_MS, last_ms - TASK_HOURS_KEPT * HOUR_MS),
    )


def _update_bucket(
    db: sqlite3.Connection, span_ms: int, start_ms: int, additions: dict[TotalsKey, JobTotals]
) -> None:
    """Adds `additions` to the totals of one time bucket, with one read and one write statement."""
    texts, numbers = db.execute(
        "SELECT json_group_array(json_array(kind, queue, name, status, length(numbers))),"
        " CAST(group_concat(numbers, '') AS BLOB) FROM total WHERE span_ms = ? AND start_ms = ?",
        (span_ms, start_ms),
    ).fetchone()
    existing: dict[TotalsKey, bytes] = {}
    offset = 0
    for *parts, size in _decode_keys(texts):
        existing[TotalsKey(*parts)] = numbers[offset : offset + size]
        offset += size
    limiter = _KeyLimiter({key[:3] for key in existing})
    changed: dict[TotalsKey, JobTotals] = {}
    for original_key, total in additions.items():
        key = limiter.of(original_key)
        if key not in changed:
            changed[key] = _decode(existing[key]) if key in existing else JobTotals()
        changed[key].add(total)
    encoded = [_encode(total) for total in changed.values()]
    ends = accumulate(map(len, encoded), initial=1)  # SQLite counts from 1
    rows = [(*key, end, len(each)) for key, end, each in zip(changed, ends, encoded, strict=False)]
    db.execute(
        "INSERT OR REPLACE INTO total SELECT ?, ?, json_extract(value, '$[0]'),"
        " json_extract(value, '$[1]'), json_extract(value, '$[2]'), json_extract(value, '$[3]'),"
        " substr(?, json_extract(value, '$[4]'), json_extract(value, '$[5]')) FROM json_each(?)",
        (span_ms, start_ms, b"".join(encoded), msgspec.json.encode(rows).decode()),
    )


class _KeyLimiter:
    """Limits the number of distinct keys in a time bucket. Beyond NAMES_MAX names, a new name
    falls under its tenant's overflow key. Beyond as many tenants, it falls under a global
    overflow key."""

    def __init__(self, known: set[tuple[str, str, str]]) -> None:
        self._known = known
        self._counts = Counter((kind, bool(name)) for kind, _, name in known)

    def of(self, key: TotalsKey) -> TotalsKey:
        tenant = key.queue[: key.queue.find(".") + 1]
        for candidate in (key, TotalsKey(key.kind, tenant, "", key.status)):
            count_key = candidate.kind, bool(candidate.name)
            if candidate[:3] in self._known:
                return candidate
            if self._counts[count_key] < NAMES_MAX:
                self._known.add(candidate[:3])
                self._counts[count_key] += 1
                return candidate
        return TotalsKey(key.kind, "", "", key.status)
