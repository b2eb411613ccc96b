"""Hourly and daily aggregates of finished jobs, so that reports need not read individual jobs.

The maintenance thread computes them from chunks that are already written, so they add no cost to
finishing or writing a job. The file records which chunks are counted in the same transaction, so a
crash never counts a chunk twice.
"""

from __future__ import annotations

import math
import sqlite3
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, chain, groupby, repeat
from operator import mul, sub
from typing import NamedTuple

import msgspec

from cluster.history.chunks import search_skip_hashes
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.chunks.weighted_rows_for_aggregation import GROUPING_FIELDS, Ends, WeightedRows
from cluster.history.record_types import HistoryDamagedError
from cluster.machine.workers.attempt_cost import PAID_MAX, Spent

# -- retry and arrival totals ----------------------------------------------------------------------
# Aggregates for retries and arrivals: how often jobs were retried and when they first became
# due.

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
    before a dead letter was replayed, which were counted with its earlier outcome."""
    attempts, last, due_ms = map(rows.column, ("attempts", "attempt", "run_at_ms"))
    since_ms = _previous_finish_times(rows, positions)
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


def _previous_finish_times(rows: WeightedRows, positions: Sequence[int]) -> dict[int, int]:
    """Returns the previous finish time of each replayed dead letter, by position. A replay resets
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
    """Returns a histogram of when these jobs first became due, in buckets of DUE_STEP_MS."""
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


# -- totals of finished jobs -----------------------------------------------------------------------

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
HOURS_KEPT = 49
TASK_HOURS_KEPT = 15 * 24  # The totals of tasks stay longer, for scaling by the weekly pattern.
# Tags that are not aggregated, because each workflow run and each calling function has its own.
OWN_TAGS = ("workflow:", "\x1eby=job ")
READ_CHUNKS = 16  # in one step
CHUNKS_PER_WRITE = 64  # chunks per write; each write rewrites the affected hour and day
SAMPLES = 64  # durations sampled per group of similar jobs
STEPS = 4  # histogram buckets per doubling, which gives durations to within 9 %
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
ADDITION = "ALTER TABLE progress ADD COLUMN counted_to INTEGER NOT NULL DEFAULT 0"


class Total(msgspec.Struct, array_like=True, gc=False):
    """Aggregates for a group of finished jobs.

    `ran` of the `jobs` started. In total they ran for `busy_ms` and waited for `waited_ms`.
    `spread` is a histogram of run times, packed into one integer with COUNT_BITS per bucket so that
    one addition merges two histograms. `spent` is the cost of the `priced` jobs. CPU and memory
    cover only the jobs that reported them.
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

    def add(self, other: Total) -> None:
        self.jobs += other.jobs
        self.ran += other.ran
        self.busy_ms += other.busy_ms
        self.waited_ms += other.waited_ms
        self.longest_ms = max(self.longest_ms, other.longest_ms)
        if other.spread:
            both = int.from_bytes(self.spread, "little") + int.from_bytes(other.spread, "little")
            self.spread = _bytes_of(both)
        self.cpu_us += other.cpu_us
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        if other.spent is not None:
            self.priced += other.priced
            self.spent = other.spent if self.spent is None else self.spent + other.spent
        if other.tries is not None:
            self.tries = other.tries if self.tries is None else self.tries + other.tries
        if other.due is not None:
            mine = self.due = self.due or {}
            for step, jobs in other.due.items():
                mine[step] = mine.get(step, 0) + jobs

    def quantile_ms(self, part: float) -> float | None:
        """Returns the run time at quantile `part`, or None if no job ran."""
        return next(iter(self.quantiles_ms([part])), None)

    def quantiles_ms(self, parts: Sequence[float]) -> list[float]:
        """Returns the run time at each quantile, or an empty list if no job ran."""
        spread, size = self.spread, COUNT_BITS // 8
        starts = range(0, len(spread), size)
        reached = [*accumulate(int.from_bytes(spread[at : at + size], "little") for at in starts)]
        steps = [bisect_left(reached, part * reached[-1]) for part in parts] if reached else []
        return [min(2 ** (step / STEPS) - 1, self.longest_ms) for step in steps]


def _bytes_of(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


def spread_of(durations_ms: Sequence[int]) -> bytes:
    """Returns the packed histogram of these durations, estimated from a sample if there are
    many."""
    every = len(durations_ms) // SAMPLES + 1
    counted = Counter(map(step_of, durations_ms[::every]))
    return _bytes_of(sum(n * every << step * COUNT_BITS for step, n in counted.items()))


class Key(NamedTuple):
    """The key of an aggregate. `kind` is "task" or "tag". For a tag, `queue` is only the tenant
    prefix, such as `red.`. An empty `name` marks the overflow key for names beyond the limit."""

    kind: str
    queue: str
    name: str
    status: str


Sums = dict[tuple[int, Key], Total]  # by the hour in which they ended
Signed = list[tuple[int, bytes]]  # chunks with their signatures
# row positions by (hour, queue, name, status)
Groups = dict[tuple[int, str, str, str], Sequence[int]]

_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Total).decode
_decode_all = msgspec.msgpack.Decoder(list[Total]).decode
_decode_names = msgspec.json.Decoder(list[tuple[str, str, str]]).decode


def step_of(duration_ms: int) -> int:
    return round(math.log2(duration_ms + 1) * STEPS)


def count(rows: WeightedRows, sums: Sums) -> None:
    """Adds the rows to `sums`, grouped by hour, queue, task and status, and also by tag."""
    ended_ms = rows.column("finished_ms")
    if not ended_ms:
        return
    columns = [rows.column(name) for name in ("queue", "name", "status")]
    first = min(ended_ms) // HOUR_MS
    if first == max(ended_ms) // HOUR_MS and all(len(set(column)) == 1 for column in columns):
        queue, name, status = (column[0] for column in columns)
        groups: Groups = {(first, queue, name, status): range(len(ended_ms))}
    else:
        groups = _grouped(ended_ms, columns)
    if rows.has("repeats"):
        repeats = rows.column("repeats")
        groups = {key: [at for at in some if not repeats[at]] for key, some in groups.items()}
        groups = {key: some for key, some in groups.items() if some}
    tags = rows.column("tags") if rows.has("tags") else ()
    for (hour, queue, name, status), positions in groups.items():
        total = _total(rows, ended_ms, positions)
        _add(sums, hour, Key("task", queue, name, status), total)
        if not tags:
            continue
        tenant = queue[: queue.find(".") + 1]
        tagged: dict[str, list[int]] = defaultdict(list)
        for position in positions:
            for tag in dict.fromkeys(tags[position]):
                if not tag.startswith(OWN_TAGS):
                    tagged[tag].append(position)
        for tag, those in tagged.items():
            part = total if len(those) == len(positions) else _total(rows, ended_ms, those)
            _add(sums, hour, Key("tag", tenant, tag, status), part)


def _grouped(ended_ms: Sequence[int], columns: Sequence[Sequence[str]]) -> Groups:
    groups: dict[tuple[int, str, str, str], list[int]] = defaultdict(list)
    for position, (at_ms, *kind) in enumerate(zip(ended_ms, *columns, strict=True)):
        queue, name, status = kind
        groups[at_ms // HOUR_MS, queue, name, status].append(position)
    return {**groups}


def _add(sums: Sums, hour: int, key: Key, total: Total) -> None:
    place = hour * HOUR_MS, key
    if place not in sums:
        sums[place] = Total()
    sums[place].add(total)


def _total(rows: WeightedRows, ended_ms: Sequence[int], positions: Sequence[int]) -> Total:
    started_ms, due_ms, times = rows.column("started_ms"), rows.column("run_at_ms"), rows.times
    if len(positions) < len(ended_ms) or not min(started_ms):
        ran = [each for each in positions if started_ms[each]]
        ended_ms, started_ms, due_ms, times = (
            [column[each] for each in ran] for column in (ended_ms, started_ms, due_ms, times)
        )
    took_ms, waited_ms = _between(started_ms, ended_ms), _between(due_ms, started_ms)
    busy_ms = sum(map(mul, took_ms, times))
    tries = tries_of(rows, positions) if rows.has("attempts") else None
    if tries is not None:
        busy_ms += tries.busy_ms
    total = Total(
        sum([rows.times[each] for each in positions]), sum(times), busy_ms,
        sum(map(mul, waited_ms, times)), max(took_ms, default=0),
        spread_of([*chain.from_iterable(map(repeat, took_ms, times))]),
        *(_spent(rows, positions) if rows.has("paid") else ()),
    )  # fmt: skip
    total.tries, total.due = tries, first_due(rows, positions)
    if rows.has("uses"):
        column = rows.column("uses")
        for _, cpu_us, memory_bytes, *_ in chain.from_iterable(column[each] for each in positions):
            total.cpu_us += cpu_us
            total.memory_bytes = max(total.memory_bytes, memory_bytes)
    return total


def _spent(rows: WeightedRows, positions: Sequence[int]) -> tuple[int, Spent | None]:
    """Returns how many of these jobs have a price, and their total cost."""
    paid = rows.column("paid")
    those = [each for each in positions if paid[each] >= 0]
    if not those:
        return 0, None
    columns = (rows.column(name) if rows.has(name) else () for name in Spent.__struct_fields__)
    sums = [sum([column[each] for each in those]) if column else 0 for column in columns]
    return len(those), Spent(*(min(each, PAID_MAX) for each in sums))


def _between(from_ms: Sequence[int], to_ms: Sequence[int]) -> list[int]:
    """Returns pairwise durations, clamped to 0 because the clock may have been set back."""
    found = list(map(sub, to_ms, from_ms))
    return [max(each, 0) for each in found] if min(found, default=0) < 0 else found


class TotalsAggregator:
    """Aggregates newly written chunks of finished jobs into the hourly and daily totals, and
    computes their search signatures. It only reads; `write_totals` stores the results."""

    def __init__(
        self,
        db: sqlite3.Connection,
        read: Callable[[int], Chunk],
        read_fresh: Callable[[int], Chunk | None] = lambda chunk_id: None,
    ) -> None:
        """Sets up the totals. `db` is only read. `read` loads a chunk. `read_fresh` returns the
        aggregated columns of a recently written chunk, if they are still in memory."""
        self._db = db
        self._read = read
        self._read_fresh = read_fresh

    def steps(self) -> Iterator[tuple[int, int, Sums, Signed] | None]:
        """Aggregates a few new chunks per step. Yields None, or a batch for `write_totals`: the
        chunk id range, its sums and its signatures."""
        (start,) = self._db.execute("SELECT counted_to FROM progress").fetchone()
        sums: Sums = {}
        signed: Signed = []
        last, count_of = start, 0
        while found := self._after(last):
            read: list[Chunk] = []
            for chunk_id, is_counted in found:
                if not is_counted:
                    with suppress(HistoryDamagedError):  # a later lookup reports the damage
                        rows = self._read_fresh(chunk_id) or self._read(chunk_id)
                        read.append(rows)
                        signed += (
                            (chunk_id, signature)
                            for signature in (signature_of(rows),)
                            if signature
                        )
            count(WeightedRows(read, self._earlier_ends), sums)
            last, count_of = found[-1][0], count_of + len(found)
            if count_of < CHUNKS_PER_WRITE:
                yield None
                continue
            yield start, last, sums, signed
            start, sums, signed, count_of = last, {}, [], 0
        if last > start:
            yield start, last, sums, signed

    def _earlier_ends(self, ends: Ends) -> dict[tuple[int, int], int]:
        """Returns the previous finish time for each (job id, log index) of a job that finished
        again."""
        found: dict[tuple[int, int], int] = {}
        for band, group in groupby(sorted(ends), key=lambda end: end[0] >> BAND_BITS):
            wanted = [*group]
            chunk_ids = self._db.execute(
                "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
                " AND first_index < ?",
                (band, wanted[-1][0], wanted[0][0], max(index for _, index in wanted)),
            ).fetchall()
            for (chunk_id,) in chunk_ids:
                with suppress(HistoryDamagedError):
                    rows = self._read(chunk_id)
                    for job_id, index in wanted:
                        at = rows.find(job_id)
                        if at is not None and rows.indexes[at] < index:
                            ended_ms = rows.column("finished_ms")[at]
                            found[job_id, index] = max(ended_ms, found.get((job_id, index), 0))
        return found

    def _after(self, chunk_id: int) -> list[tuple[int, int]]:
        return self._db.execute(
            "SELECT id, EXISTS (SELECT 1 FROM counted WHERE counted.id = chunk.id) FROM chunk"
            " WHERE id > ? ORDER BY id LIMIT ?",
            (chunk_id, READ_CHUNKS),
        ).fetchall()


def signature_of(rows: Chunk) -> bytes | None:
    ends = rows.run_ends(GROUPING_FIELDS)
    status, queue, name, tags = (rows.of_each(ends, each) for each in GROUPING_FIELDS)
    return search_skip_hashes.of(status, queue, name, tags)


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


def forget(db: sqlite3.Connection, queues: tuple[str, str], until_ms: int) -> None:
    """Deletes a tenant's totals that end by `until_ms`, in the open transaction. `queues` is the
    range of its queue names. Later totals stay, because searches skip chunks by them
    (`none_to`)."""
    db.execute(
        "DELETE FROM total WHERE queue >= ? AND queue < ? AND start_ms + span_ms <= ?",
        (*queues, until_ms),
    )


def none_to(db: sqlite3.Connection, queue: str, name: str) -> int:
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

    def sums(self) -> Iterator[tuple[tuple[str, str, str], Total]]:
        """Decodes the totals with their (queue, name, status). They are stored back to back, so
        adding a header makes them a MessagePack array."""
        head = b"\xdd" + self.sums_count.to_bytes(4, "big")
        return zip(_decode_names(self.names), _decode_all(head + self.numbers), strict=True)


def stored(
    db: sqlite3.Connection, span_ms: int, since_ms: int, kind: str, before_ms: int = 1 << 62
) -> list[EncodedTotals]:
    """Returns the encoded hourly or daily totals that overlap the time from `since_ms` to
    `before_ms`. The query returns one row per hour or day, because sqlite3 releases the GIL for
    each row and is slow to regain it."""
    steps = db.execute(
        "SELECT start_ms, count(*), json_group_array(json_array(queue, name, status)),"
        " CAST(group_concat(numbers, '') AS BLOB) FROM total"
        " WHERE span_ms = ? AND start_ms > ? AND start_ms < ? AND kind = ? GROUP BY start_ms",
        (span_ms, since_ms - span_ms, before_ms, kind),
    )
    return [EncodedTotals(*step) for step in steps]


def read(db: sqlite3.Connection, span_ms: int, since_ms: int, kind: str) -> dict[Key, Total]:
    """Returns the totals since `since_ms`, added up over all buckets."""
    return summed(chain.from_iterable(s.sums() for s in stored(db, span_ms, since_ms, kind)), kind)


def summed(parts: Iterable[tuple[tuple[str, str, str], Total]], kind: str) -> dict[Key, Total]:
    """Adds up the output of `EncodedTotals.sums` by key."""
    sums: dict[tuple[str, str, str], list[int]] = {}
    spent: dict[tuple[str, str, str], list[int]] = {}
    for (queue, name, status), each in parts:
        if each.spent is not None or each.cpu_us or each.memory_bytes:
            used = spent.get((queue, name, status))
            if used is None:
                used = spent[queue, name, status] = [0] * 7
            used[0] += each.cpu_us
            used[1] = max(used[1], each.memory_bytes)
            if (paid := each.spent) is not None:
                used[2] += each.priced
                used[3] += paid.paid
                used[4] += paid.wasted
                used[5] += paid.off_peak
                used[6] += paid.preemptible
        spread = int.from_bytes(each.spread, "little")
        both = sums.get((queue, name, status))
        if both is None:
            sums[queue, name, status] = [
                each.jobs, each.ran, each.busy_ms, each.waited_ms, each.longest_ms, spread
            ]  # fmt: skip
            continue
        both[0] += each.jobs
        both[1] += each.ran
        both[2] += each.busy_ms
        both[3] += each.waited_ms
        both[4] = max(both[4], each.longest_ms)
        both[5] += spread
    found = {Key(kind, *key): _total_of(*both) for key, both in sums.items()}
    for names, (cpu_us, memory_bytes, priced, *amounts) in spent.items():
        total = found[Key(kind, *names)]
        total.cpu_us, total.memory_bytes, total.priced = cpu_us, memory_bytes, priced
        total.spent = Spent(*(min(each, PAID_MAX) for each in amounts)) if priced else None
    return found


def _total_of(
    jobs: int, ran: int, busy_ms: int, waited_ms: int, longest_ms: int, spread: int
) -> Total:
    # The count can be negative if this node has an undo but has not yet fetched the outcome that it
    # reverses.
    return Total(max(jobs, 0), ran, busy_ms, waited_ms, longest_ms, _bytes_of(spread))


# -- totals writer ---------------------------------------------------------------------------------
# Adds the aggregates of newly counted chunks to the hourly and daily totals in the file.
#
# Each statement reads or writes all its rows at once. sqlite3 releases the GIL for every row and is
# slow to regain it next to a busy event loop, and meanwhile the history writer would be blocked.

NAMES_MAX = 1_000  # per kind and time bucket; further names are counted together per tenant

_decode_keys = msgspec.json.Decoder(list[tuple[str, str, str, str, int]]).decode


def write_totals(
    db: sqlite3.Connection, counted_to: int, last_id: int, sums: Sums, signed: Signed
) -> None:
    """Stores the sums and signatures of the chunks after `counted_to` up to `last_id`, in the open
    transaction. Does nothing if the progress marker has moved."""
    changed = db.execute(
        "UPDATE progress SET counted_to = ? WHERE counted_to = ?", (last_id, counted_to)
    )
    if not changed.rowcount:
        return
    db.execute("DELETE FROM counted WHERE id <= ?", (last_id,))
    search_skip_hashes.write(db, signed)
    steps: dict[tuple[int, int], dict[Key, Total]] = defaultdict(dict)
    for (hour_ms, key), total in sums.items():
        bare = msgspec.structs.replace(total, due=None)
        steps[HOUR_MS, hour_ms][key] = total if key.kind == "task" else bare
        day = steps[DAY_MS, hour_ms - hour_ms % DAY_MS]
        day.setdefault(key, Total()).add(bare)
    for (span_ms, start_ms), found in steps.items():
        _update_bucket(db, span_ms, start_ms, found)
    if steps:
        _expire_hours(db)


def _expire_hours(db: sqlite3.Connection) -> None:
    """Deletes old hourly totals. Totals by tag expire sooner than totals by task, and only their
    two most recently expired hours are deleted, to avoid a scan of weeks of task totals. Any that
    this misses expire with the task totals."""
    (last_ms,) = db.execute(
        "SELECT max(start_ms) FROM total WHERE span_ms = ?", (HOUR_MS,)
    ).fetchone()
    tags_ms = last_ms - HOURS_KEPT * HOUR_MS
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms IN (?, ?) AND kind = 'tag'",
        (HOUR_MS, tags_ms, tags_ms - HOUR_MS),
    )
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms <= ?",
        (HOUR_MS, last_ms - TASK_HOURS_KEPT * HOUR_MS),
    )


def _update_bucket(
    db: sqlite3.Connection, span_ms: int, start_ms: int, found: dict[Key, Total]
) -> None:
    """Adds `found` to the totals of one time bucket, with one read and one write statement."""
    texts, numbers = db.execute(
        "SELECT json_group_array(json_array(kind, queue, name, status, length(numbers))),"
        " CAST(group_concat(numbers, '') AS BLOB) FROM total WHERE span_ms = ? AND start_ms = ?",
        (span_ms, start_ms),
    ).fetchone()
    known: dict[Key, bytes] = {}
    at = 0
    for *parts, size in _decode_keys(texts):
        known[Key(*parts)] = numbers[at : at + size]
        at += size
    places = _KeyLimiter({key[:3] for key in known})
    changed: dict[Key, Total] = {}
    for own, total in found.items():
        key = places.of(own)
        if key not in changed:
            changed[key] = _decode(known[key]) if key in known else Total()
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

    def of(self, key: Key) -> Key:
        tenant = key.queue[: key.queue.find(".") + 1]
        for each in (key, Key(key.kind, tenant, "", key.status)):
            place = each.kind, bool(each.name)
            if each[:3] in self._known:
                return each
            if self._counts[place] < NAMES_MAX:
                self._known.add(each[:3])
                self._counts[place] += 1
                return each
        return Key(key.kind, "", "", key.status)
