"""The relay's database operations: claiming rows as a batch and recording their outcome.

All methods block and belong to one thread. Three invariants hold with any number of relays:

* Exactly once. The rows of a batch never change while it is claimed, and the outcome is recorded by
  the name of the batch. A relay that comes late finds no rows of that name and changes nothing.
* Order. A row with a key is claimed only if no other batch contains that key, and every earlier row
  of the key is either gone or in the same batch.
* Progress. A row that cannot be claimed is moved aside (see "deferred rows" below). Relays share no
  lock and skip locked rows, so a relay that freezes holds up only the rows it has taken, and their
  keys.
"""

import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from math import inf
from typing import Any, NamedTuple

import msgspec

from ...wire import decoders
from .database_drivers import Database
from .relay_connection import Connection
from .row_tenants import headers_of, tenant_of
from .table import MYSQL, REFUSED, TABLE

# -- deferred rows ---------------------------------------------------------------------------------
# Sets aside the outbox rows that the relay cannot submit yet, so that they do not block later
# rows.
#
# The column `batch` holds the state of a row. It is indexed together with `id`:
#
#     ''                      not examined yet
#     '<relay>.<number>'      claimed; the name of a relay is hexadecimal
#     '<relay>-cell<N>.<number>'  claimed, in the part of that batch for the cell number N
#     'refused'               refused by the cluster
#     'refused.<key>'         refused, and later jobs of its key wait for it
#     'serial.<key>'          waiting for an earlier job of its key
#     'wait.<queue>.<key>'    waiting in the lane of its queue; <key> is empty for a job without one
#
# <key> and <queue> are digests. The names sort in this order, so each state is a range of the
# index.

HOLDING, SERIAL, WAITING = f"{REFUSED}.", "serial.", "wait."
QUEUE_DIGEST_BYTES, KEY_DIGEST_BYTES = 8, 12
LANE_CHARACTERS = len(WAITING) + 2 * QUEUE_DIGEST_BYTES + 1
KEY_FIELD = '"unique_key"'
# With the other values of `on_conflict`, a second job of a key is only a duplicate of the first.
ORDERED = ("replace", "cancel_previous", "after", "in_order", "in_strict_order")
PAUSE_MIN_SECONDS, PAUSE_MAX_SECONDS = 0.02, 1.0
# A lane that is slow to be refused rests this many times longer, to leave time for other queues.
PAUSE_PER_ATTEMPT, SLOW_PAUSE_MAX_SECONDS = 5, 15.0


class _Fields(msgspec.Struct):
    name: Any = None
    queue: Any = "default"
    unique_key: Any = None
    on_conflict: Any = None


_decode = decoders.decoder(_Fields).decode


class OrderingKey(NamedTuple):
    """The queue and key of a job, which decide whether its row must wait for other rows.

    `key` is a digest of the task's name and the unique key, or empty.
    """

    queue: str
    key: str
    is_ordered: bool
    tenant: str = ""

    @property
    def lane(self) -> str:
        """The common prefix of `batch` for all rows that wait for this queue."""
        queue = f"{self.tenant}.{self.queue}" if self.tenant else self.queue
        return f"{WAITING}{_digest(queue, QUEUE_DIGEST_BYTES)}."

    @property
    def refused(self) -> str:
        """The value of `batch` after the cluster has refused the job."""
        return HOLDING + self.key if self.key and self.is_ordered else REFUSED


def ordering_key_of(job: str) -> OrderingKey:
    """Returns the route of a job's JSON. An invalid job gets no key, and the cluster will refuse
    it."""
    try:
        fields = _decode(job)
    except msgspec.MsgspecError, ValueError, RecursionError:
        fields = _Fields()
    key = ""
    if fields.unique_key is not None:
        key = _digest(f"{fields.name}\0{fields.unique_key}", KEY_DIGEST_BYTES)
    return OrderingKey(str(fields.queue), key, fields.on_conflict in ORDERED, tenant_of(job))


def _rows_of_first_tenant(rows: list[OutboxRow]) -> list[OutboxRow]:
    """A request acts for one tenant. No row overtakes a skipped row with the same key."""
    headers = headers_of(rows[0].job)
    chosen: list[OutboxRow] = []
    skipped_keys: set[str] = set()
    for row in rows:
        is_same_tenant = headers_of(row.job) == headers
        key = ordering_key_of(row.job).key if skipped_keys or not is_same_tenant else ""
        if is_same_tenant and key not in skipped_keys:
            chosen.append(row)
        elif key:
            skipped_keys.add(key)
    return chosen


def _digest(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()


def is_lane(name: str) -> bool:
    """Returns whether the name is a valid lane. Names from the table are put into SQL
    statements."""
    return re.fullmatch(rf"{re.escape(WAITING)}[0-9a-f]+\.", name) is not None


def prefix_upper_bound(prefix: str) -> str:
    """Returns the first name that sorts after all names with this prefix, which ends in a dot."""
    return f"{prefix[:-1]}/"


def starts_with(prefix: str) -> str:
    """Returns an SQL prefix condition on `batch` that can use the index."""
    return f"batch >= '{prefix}' AND batch < '{prefix_upper_bound(prefix)}'"


class LaneBackoff:
    """One relay's retry backoff for a lane: the rows that wait for one queue to accept jobs again.

    The batch size halves with each refusal and doubles with each success. When even a single job is
    refused, the relay pauses this lane.
    """

    def __init__(self, rows_max: int = 1) -> None:
        self.rows_max = rows_max
        self.due_at = 0.0
        self._pause_seconds = 0.0

    def accepted(self, rows_max: int) -> None:
        self.rows_max = min(self.rows_max * 2, rows_max)
        self.due_at, self._pause_seconds = time.monotonic(), 0.0

    def refused(self, rows: int, attempt_seconds: float) -> None:
        is_slow = attempt_seconds > PAUSE_MAX_SECONDS
        self.rows_max = 1 if is_slow else max(1, rows // 2)
        self.due_at = time.monotonic()
        if rows == 1 or is_slow:
            self.pause(attempt_seconds)

    def pause(self, attempt_seconds: float = 0.0) -> None:
        longer = max(self._pause_seconds * 2, PAUSE_MIN_SECONDS)
        self._pause_seconds = min(longer, PAUSE_MAX_SECONDS)
        fair_seconds = min(attempt_seconds * PAUSE_PER_ATTEMPT, SLOW_PAUSE_MAX_SECONDS)
        self.due_at = time.monotonic() + max(self._pause_seconds, fair_seconds)


# -- row claims ------------------------------------------------------------------------------------

BYTES_MAX = 4 * 1024 * 1024
SMALL_BYTES = 4_000  # jobs up to this size are read together with the ids of their rows
CLAIM_SECONDS = 30
LATE_ROWS = 1_000  # How far back scans look for rows that commit out of id order.
WHOLE_EVERY_SECONDS = 0.2
REVIEW_EVERY_SECONDS = 0.25
REST_FACTOR = 10  # a periodic scan takes at most a tenth of the time
KEYS_AT_ONCE = 500
LANES_BY_INDEX = 8  # in further lanes, keys are found by a scan
COUNTED_MAX = 10_000
REASON_CHARACTERS = 2_000
LONG_AGO = "2001-01-01 00:00:00"

IS_CLAIMED = f"batch > '' AND batch < '{REFUSED}'"
IS_REFUSED = f"batch >= '{REFUSED}' AND batch < '{prefix_upper_bound(HOLDING)}'"
IS_WAITING = f"(batch = '' OR batch >= '{SERIAL}')"
BEHIND_KEY = "waits for an earlier job with the same key"
BEHIND_QUEUE = "waits until its queue accepts more jobs"

logger = logging.getLogger("quorate.outbox")


class OutboxRow(NamedTuple):
    id: int
    job: str
    age_seconds: float


class ClaimedBatch(NamedTuple):
    """The rows of one batch, in order. `lane` is the lane that they came from, if any. If the
    rows were divided among cells, the table and the cluster know only the batches in `parts`."""

    batch: str
    rows: Sequence[OutboxRow]
    lane: str = ""
    parts: Sequence[ClaimedBatch] = ()


class Outcome(NamedTuple):
    """The result of submitting a batch. Each row was submitted, unless it is `refused` with a
    reason or must be tried `again` in another batch.

    * `needs_smaller_batch`: the next batch must be smaller.
    * `no_room`: why the cluster accepts none of the jobs for now. The refusal took `seconds`.
    * `is_misplaced`: some jobs belong to another cell, so the cell has accepted none.
    * `is_unknown`: this relay may not ask whether the cluster has the batch, so the batch stays.
    * `parts`: the outcomes of a divided batch.
    """

    claim: ClaimedBatch
    refused: Mapping[int, str] = {}
    again: Sequence[int] = ()
    needs_smaller_batch: bool = False
    no_room: str = ""
    seconds: float = 0.0
    is_misplaced: bool = False
    parts: Sequence[Outcome] = ()
    is_unknown: bool = False


class RowClaimer:
    """Claims batches of outbox rows for one relay, and records their outcomes."""

    def __init__(self, database: Database) -> None:
        self._dialect = database.dialect
        self._connection = Connection(database)
        self._floor_id, self._full_scan_at = 0, 0.0
        self._lanes: dict[str, LaneBackoff] = {}
        self._left_until: dict[str, float] = {}  # the batches that are left to other relays
        self._was_lane = False  # lanes and new rows take turns
        self._reviewed_key = SERIAL
        self._review_at = self._review_earliest_at = 0.0
        self.has_moved = False  # whether the last turn moved rows aside, so that more may follow
        # Returns the name of the part of a batch to which a row belongs.
        self.part_of: Callable[[str, OutboxRow], str] | None = None

    def close(self) -> None:
        self._connection.close()

    def is_waiting(self, lane: str) -> bool:
        """Returns whether rows wait in this lane, as far as this relay knows."""
        return lane in self._lanes

    def turn(self, outcome: Outcome | None, batch: str, rows_max: int) -> ClaimedBatch | None:
        """Records the outcome of the last batch and claims the next one, in one transaction."""
        if outcome is not None and any(each.again for each in outcome.parts or (outcome,)):
            self._full_scan_at = 0.0  # these rows come first
        if outcome is None and not self._has_work():
            self.has_moved = False
            return None
        with self._connection.transaction():
            if outcome is not None:
                self._record(outcome)
            if time.monotonic() >= self._review_at:
                self._review()
            return self._claim(batch, rows_max)

    def _has_work(self) -> bool:
        """Returns whether there may be rows to claim. It only reads, so that an idle relay never
        takes SQLite's write lock."""
        if self._due_lane():
            return True
        with self._connection.reading():
            if time.monotonic() >= self._review_at:
                if self._query(f"SELECT 1 FROM {TABLE} WHERE batch >= '{SERIAL}' LIMIT 1"):
                    return True
                self._review_at = time.monotonic() + REVIEW_EVERY_SECONDS
            with self._scan_floor() as floor:
                new_rows_query = f"SELECT 1 FROM {TABLE} WHERE batch = '' AND id > {floor} LIMIT 1"
                has_new_rows = bool(self._query(new_rows_query))
        if has_new_rows and not floor:
            self._full_scan_at = 0.0  # the claim must look as far back
        return has_new_rows

    @contextmanager
    def _scan_floor(self) -> Iterator[int]:
        """Yields the id after which to look for new rows.

        While any transaction reads an old snapshot, as a backup does for hours, the database cannot
        remove deleted rows, and a scan from the start visits all of them. So the relay scans from
        the start only now and then, to find the rows of long transactions."""
        began_at = time.monotonic()
        is_full_scan = began_at >= self._full_scan_at or not self._dialect.keeps_deleted
        try:
            yield 0 if is_full_scan else self._floor_id
        finally:
            if is_full_scan:
                ended_at = time.monotonic()
                pause_seconds = max(WHOLE_EVERY_SECONDS, REST_FACTOR * (ended_at - began_at))
                self._full_scan_at = ended_at + pause_seconds

    def record_outcome(self, outcome: Outcome) -> None:
        """Records an outcome without claiming another batch."""
        with self._connection.transaction():
            self._record(outcome)

    def abandon(self, batch: str) -> None:
        """Lets any relay take this batch over without waiting for the claim to expire."""
        mark = self._dialect.mark
        release = f"UPDATE {TABLE} SET claimed_at = '{LONG_AGO}' WHERE"
        relay = batch.rpartition(".")[0]
        with self._connection.transaction():
            self._execute(f"{release} batch = {mark}", batch)
            if self.part_of is not None:  # A dash sorts right before a dot.
                self._execute(
                    f"{release} batch > {mark} AND batch < {mark}", f"{relay}-", f"{relay}."
                )

    def take_over(self) -> ClaimedBatch | None:
        """Returns a batch whose claim has expired, and renews the claim."""
        dialect, placeholder = self._dialect, self._dialect.mark
        is_expired = (
            f"abs({dialect.age_of('claimed_at')}) > {CLAIM_SECONDS}"  # the clock may be set back
        )
        now = time.monotonic()
        left = {name: until for name, until in self._left_until.items() if until > now}
        self._left_until = left
        if left:
            is_expired += f" AND batch NOT IN ({','.join([placeholder] * len(left))})"
        expired_query = (
            f"SELECT batch FROM {TABLE} WHERE {IS_CLAIMED} AND {is_expired} ORDER BY batch LIMIT 1"
        )
        if not self._query(expired_query, *left):
            return None
        with self._connection.transaction():
            if not (expired := self._query(expired_query + dialect.lock, *left)):
                return None
            (batch,) = expired[0]
            self._execute(
                f"UPDATE {TABLE} SET claimed_at = {dialect.now} WHERE batch = {placeholder}", batch
            )
            rows = self._query(
                f"SELECT id, job, {dialect.age_of('written_at')} FROM {TABLE} WHERE batch = "
                f"{placeholder} ORDER BY id",
                batch,
            )
        return ClaimedBatch(batch, [_row(*row) for row in rows]) if rows else None

    # -- for operators ---------------------------------------------------------------------------

    def backlog(self) -> tuple[str, float]:
        """Returns the number of waiting jobs as text, and the age of the oldest in seconds."""
        age = self._dialect.age_of("written_at")
        oldest = self._query(f"SELECT {age} FROM {TABLE} WHERE {IS_WAITING} ORDER BY id LIMIT 1")
        if not oldest:
            return "0", 0.0
        capped_query = f"SELECT 1 FROM {TABLE} WHERE {IS_WAITING} LIMIT {COUNTED_MAX + 1}"
        ((count,),) = self._query(f"SELECT count(*) FROM ({capped_query}) AS waiting")
        count_text = f"over {COUNTED_MAX}" if count > COUNTED_MAX else str(count)
        return count_text, float(oldest[0][0] or 0)

    def listing(self, limit: int) -> list[Any]:
        """Returns the id, job text, age, status and reason of each row, refused rows first."""
        age = self._dialect.age_of("written_at")
        rows: list[Any] = []
        for status, condition in (
            ("refused", IS_REFUSED),
            ("claimed", IS_CLAIMED),
            ("waiting", IS_WAITING),
        ):
            for row_id, job, age_seconds, batch, error in self._query(
                f"SELECT id, job, {age}, batch, error FROM {TABLE} WHERE {condition} "
                f"ORDER BY id LIMIT {max(0, limit - len(rows))}"
            ):
                reason = error
                if batch.startswith(SERIAL):
                    reason = BEHIND_KEY
                elif batch.startswith(WAITING):
                    reason = f"{BEHIND_QUEUE}: {error}" if error else BEHIND_QUEUE
                row = _row(row_id, job, age_seconds)
                text = row.job.encode(errors="replace").decode()
                rows.append((row.id, text, row.age_seconds, status, reason))
        return rows

    def retry(self, ids: Sequence[int]) -> int:
        """Lets refused rows be submitted again: those in `ids`, or all of them. Returns their
        number."""
        id_filter = f" AND id IN ({_id_list(ids)})" if ids else ""
        with self._connection.transaction():
            return self._execute(
                f"UPDATE {TABLE} SET batch = '', claimed_at = NULL, error = NULL "
                f"WHERE {IS_REFUSED}{id_filter}"
            )

    def retry_refused_for(self, reason_start: str) -> None:
        """Like `retry`, for the rows whose reason starts with this text."""
        with self._connection.transaction():
            self._execute(
                f"UPDATE {TABLE} SET batch = '', claimed_at = NULL, error = NULL "
                f"WHERE {IS_REFUSED} AND error LIKE {self._dialect.mark}",
                f"{reason_start}%",
            )

    # -- outcomes --------------------------------------------------------------------------------

    def _record(self, outcome: Outcome) -> None:
        for each in outcome.parts or (outcome,):
            self._record_batch(each)

    def _record_batch(self, outcome: Outcome) -> None:
        claim, placeholder = outcome.claim, self._dialect.mark
        if any(KEY_FIELD in row.job for row in claim.rows):
            self._review_soon()
        if outcome.is_unknown:
            self._leave(outcome)
            return
        if outcome.no_room:
            self._defer(outcome)
            return
        for row in claim.rows if outcome.refused else ():
            if row.id in outcome.refused:
                self._execute(
                    f"UPDATE {TABLE} SET batch = {placeholder}, error = {placeholder} "
                    f"WHERE batch = {placeholder} AND id = {placeholder}",
                    ordering_key_of(row.job).refused,
                    _storable(outcome.refused[row.id]),
                    claim.batch,
                    row.id,
                )
        if outcome.again:
            self._execute(
                f"UPDATE {TABLE} SET batch = '', claimed_at = NULL "
                f"WHERE batch = {placeholder} AND id IN ({_id_list(outcome.again)})",
                claim.batch,
            )
        # MySQL may prefer a table scan, which waits for every row that is not committed yet.
        source = f"{TABLE} FROM {TABLE} FORCE INDEX ({TABLE}_batch)"
        source = source if self._dialect is MYSQL else f"FROM {TABLE}"
        self._execute(f"DELETE {source} WHERE batch = {placeholder}", claim.batch)
        if claim.lane in self._lanes:
            self._lanes[claim.lane].accepted(self._dialect.rows_max)

    def _leave(self, outcome: Outcome) -> None:
        """Lets any other relay take a batch over at once, and this relay after CLAIM_SECONDS.

        Later rows of its queues wait in their lanes. The lanes pause until after the next attempt,
        so that such batches do not pile up.
        """
        claim, placeholder = outcome.claim, self._dialect.mark
        self._execute(
            f"UPDATE {TABLE} SET claimed_at = '{LONG_AGO}', error = {placeholder} "
            f"WHERE batch = {placeholder}",
            _storable(outcome.no_room),
            claim.batch,
        )
        retry_at = time.monotonic() + CLAIM_SECONDS
        self._left_until[claim.batch] = retry_at
        for name in {ordering_key_of(row.job).lane for row in claim.rows}:
            self._lanes.setdefault(name, LaneBackoff()).due_at = retry_at + CLAIM_SECONDS

    def _defer(self, outcome: Outcome) -> None:
        """Moves the rows of a batch for which the cluster had no room into the lanes of their
        queues.

        If the batch had several queues, the relay does not know which queue is full, and finds out
        by trying each lane alone.
        """
        routes = {row.id: ordering_key_of(row.job) for row in outcome.claim.rows}
        counts = Counter(route.lane for route in routes.values())
        for name, count in counts.items():
            lane = self._lanes.setdefault(name, LaneBackoff(count))
            if len(counts) == 1:
                lane.refused(count, outcome.seconds)
        states = {row_id: route.lane + route.key for row_id, route in routes.items()}
        reason = _storable(outcome.no_room) if len(counts) == 1 else None
        self._set_states(states, reason, outcome.claim.batch)

    def _set_states(
        self, states: Mapping[int, str], reason: str | None = None, batch: str = ""
    ) -> None:
        """Sets the state of each row. The rows must be locked, or must still belong to `batch`."""
        placeholder = self._dialect.mark
        if len(distinct := set(states.values())) == 1:
            state = f"'{distinct.pop()}'"
        else:
            cases = " ".join(f"WHEN {row_id} THEN '{name}'" for row_id, name in states.items())
            state = f"CASE id {cases} END"
        self._execute(
            f"UPDATE {TABLE} SET batch = {state}, claimed_at = NULL, error = {placeholder} "
            f"WHERE id IN ({_id_list(states)})" + (f" AND batch = {placeholder}" if batch else ""),
            *((reason, batch) if batch else (reason,)),
        )

    # -- claiming --------------------------------------------------------------------------------

    def _claim(self, batch: str, rows_max: int) -> ClaimedBatch | None:
        # A backlog is moved aside in large steps, however small the batches are.
        scan_max = self._dialect.rows_max if self.has_moved else rows_max
        self.has_moved = False
        lane = self._due_lane()
        sources = [""] if not lane else ["", lane] if self._was_lane else [lane, ""]
        for source in sources:
            if source:
                rows = self._choose(self._lane_rows(source, rows_max), rows_max, source)
            else:
                rows = self._choose(self._new_rows(scan_max), rows_max, source)
            if rows:
                self._was_lane = bool(source)
                chosen = _rows_of_first_tenant(rows)
                if len(chosen) < len(rows):  # The next scan must find the skipped rows.
                    self._floor_id = min(self._floor_id, rows[0].id)
                claim = self._divided(ClaimedBatch(batch, chosen, source))
                for part in claim.parts or (claim,):
                    self._execute(
                        f"UPDATE {TABLE} SET batch = {self._dialect.mark}, claimed_at = "
                        f"{self._dialect.now}, "
                        f"error = NULL WHERE id IN ({_id_list(row.id for row in part.rows)})",
                        part.batch,
                    )
                return claim
        return None

    def _divided(self, claim: ClaimedBatch) -> ClaimedBatch:
        if self.part_of is None:
            return claim
        rows_by_name: dict[str, list[OutboxRow]] = {}
        for row in claim.rows:
            rows_by_name.setdefault(self.part_of(claim.batch, row), []).append(row)
        parts = [ClaimedBatch(name, rows, claim.lane) for name, rows in rows_by_name.items()]
        return claim._replace(parts=parts)

    def _due_lane(self) -> str:
        """Returns the lane that is due for a retry, or an empty string."""
        name = min(self._lanes, key=lambda each: self._lanes[each].due_at, default="")
        return name if name and self._lanes[name].due_at <= time.monotonic() else ""

    def _new_rows(self, rows_max: int) -> list[OutboxRow]:
        with self._scan_floor() as floor:
            rows = self._lock_rows(f"batch = '' AND id > {floor}", rows_max)
        if floor and any(KEY_FIELD in row.job for row in rows):
            # A long transaction may have committed an earlier job of the key below the floor.
            rows = self._lock_rows("batch = ''", rows_max)
        if rows:
            self._floor_id = max(0, rows[-1].id - LATE_ROWS)
        return rows

    def _lane_rows(self, name: str, rows_max: int) -> list[OutboxRow]:
        lane = self._lanes[name]
        limit = min(rows_max, lane.rows_max)
        ids = self._first_ids(starts_with(name), limit + 1)
        rows = []
        if ids:
            rows = self._lock_rows(
                f"id IN ({_id_list(ids[:limit])}) AND {starts_with(name)}", limit
            )
        if len(rows) == len(ids) and (not ids or lane.rows_max > len(ids)):
            del self._lanes[name]  # The lane is empty, and the queue seems to have room.
        elif not rows:
            lane.pause()  # Another relay has locked the rows.
        return rows

    def _first_ids(self, condition: str, limit: int) -> list[int]:
        """Returns the lowest matching ids without locking. To sort in a locking query, MySQL would
        lock every matching row."""
        rows = self._query(f"SELECT id FROM {TABLE} WHERE {condition} ORDER BY id LIMIT {limit}")
        return [row_id for (row_id,) in rows]

    def _lock_rows(self, condition: str, rows_max: int) -> list[OutboxRow]:
        """Locks and reads the first rows that nobody else has locked, up to BYTES_MAX."""
        dialect = self._dialect
        records = self._query(
            f"SELECT id, size, CASE WHEN size <= {SMALL_BYTES} THEN job END, "
            f"{dialect.age_of('written_at')} FROM {TABLE} WHERE {condition} "
            f"ORDER BY id LIMIT {rows_max}{dialect.lock}"
        )
        rows: list[OutboxRow] = []
        size_left = BYTES_MAX
        for row_id, size, inline_job, age in records:
            size_left -= (size if isinstance(size, int) else BYTES_MAX) + 1
            if size_left < 0 and rows:
                break
            job = inline_job
            if job is None:
                ((job,),) = self._query(
                    f"SELECT job FROM {TABLE} WHERE id = {dialect.mark}", row_id
                )
            rows.append(_row(row_id, job, age))
        return rows

    def _choose(self, rows: list[OutboxRow], rows_max: int, source: str) -> list[OutboxRow]:
        """Returns the locked rows that may be submitted now, and moves aside those that must wait.
        `source` is the lane of the rows, or empty for new rows."""
        joins_lanes = bool(self._lanes) and not source
        if not joins_lanes and not any(KEY_FIELD in row.job for row in rows):
            return rows[:rows_max]
        routes = {row.id: ordering_key_of(row.job) for row in rows}
        barriers = self._barriers(
            {row_id: route.key for row_id, route in routes.items() if route.key}
        )
        chosen: list[OutboxRow] = []
        deferred: dict[int, str] = {}
        for row in rows:
            route = routes[row.id]
            if joins_lanes and route.lane in self._lanes:
                deferred[row.id] = route.lane + route.key
                if route.key:
                    barriers[route.key] = -inf
            elif barriers.get(route.key, inf) < row.id:
                deferred[row.id] = SERIAL + route.key
                self._review_soon()
            elif len(chosen) < rows_max:
                chosen.append(row)
        if deferred:
            self._set_states(deferred)
            self.has_moved = True
        return chosen

    def _barriers(self, keys: Mapping[int, str]) -> dict[str, float]:
        """Maps each of these rows' keys to a row id. Rows of that key with a higher id must wait.

        The query must be a single statement. Other relays move rows from state to state, and a row
        could be missed by each of several statements, which have different snapshots.
        """
        if not keys:
            return {}
        wanted_keys = set(keys.values())
        earlier = f"id < {max(keys)} AND id NOT IN ({_id_list(keys)})"
        select_keyed = f"SELECT id, batch, job FROM {TABLE} WHERE job LIKE '%{KEY_FIELD}%' AND "
        parts = [select_keyed + IS_CLAIMED, f"{select_keyed}batch = '' AND {earlier}"]
        lanes = sorted(self._lanes)[:LANES_BY_INDEX]
        names = (prefix + key for prefix in (HOLDING, SERIAL, *lanes) for key in wanted_keys)
        conditions = [f"batch IN ({_quoted_list(names)})"]
        # Between the known lanes there may be others, which are usually empty.
        has_key = f"substr(batch, {LANE_CHARACTERS + 1}) IN ({_quoted_list(wanted_keys)})"
        for start, end in zip(
            (WAITING, *map(prefix_upper_bound, lanes)),
            (*lanes, prefix_upper_bound(WAITING)),
            strict=True,
        ):
            conditions.append(f"batch >= '{start}' AND batch < '{end}' AND {has_key}")
        parts += [
            f"SELECT min(id), batch, NULL FROM {TABLE} WHERE {each} AND {earlier} GROUP BY batch"
            for each in conditions
        ]
        barriers: dict[str, float] = {}
        for row_id, batch, job in self._query(" UNION ALL ".join(parts)):
            key = batch.rpartition(".")[2] if job is None else ordering_key_of(job).key
            if key in wanted_keys:
                is_claimed = "" < batch < REFUSED
                barriers[key] = min(barriers.get(key, inf), -inf if is_claimed else row_id)
        return barriers

    # -- rows that were moved aside --------------------------------------------------------------

    def _review_soon(self) -> None:
        self._review_at = self._review_earliest_at

    def _review(self) -> None:
        """Discovers the lanes that other relays have opened, and releases the rows whose key is no
        longer blocked.

        The relay polls for this, because an operator may also delete the row that blocks a key.
        """
        began_at = time.monotonic()
        after = WAITING
        while rows := self._query(
            f"SELECT batch FROM {TABLE} WHERE batch >= {self._dialect.mark} "
            f"AND batch < '{prefix_upper_bound(WAITING)}' ORDER BY batch LIMIT 1",
            after,
        ):
            name = rows[0][0][:LANE_CHARACTERS]
            if is_lane(name):
                self._lanes.setdefault(name, LaneBackoff())
            after = name + "~"  # after the digests of all keys
        heads = self._query(
            f"SELECT min(id), batch FROM {TABLE} WHERE batch > {self._dialect.mark} "
            f"AND batch < '{prefix_upper_bound(SERIAL)}' GROUP BY batch ORDER BY batch LIMIT "
            f"{KEYS_AT_ONCE}",
            self._reviewed_key,
        )
        self._reviewed_key = heads[-1][1] if len(heads) == KEYS_AT_ONCE else SERIAL
        keys = {
            row_id: key for row_id, batch in heads if (key := batch.removeprefix(SERIAL)).isalnum()
        }
        barriers = self._barriers(keys)
        unblocked = [
            SERIAL + key for row_id, key in keys.items() if barriers.get(key, inf) > row_id
        ]
        ended_at = time.monotonic()
        self._review_earliest_at = ended_at + REST_FACTOR * (ended_at - began_at)
        self._review_at = max(self._review_earliest_at, ended_at + REVIEW_EVERY_SECONDS)
        if unblocked:
            self._release(f"batch IN ({_quoted_list(unblocked)})")

    def _release(self, condition: str) -> None:
        """Resets the oldest rows that match `condition` to "not examined", so that they can be
        claimed.
        """
        if ids := self._first_ids(condition, self._dialect.rows_max):
            locked = self._query(
                f"SELECT id FROM {TABLE} WHERE id IN ({_id_list(ids)}) AND {condition}"
                + self._dialect.lock
            )
            if locked:
                self._set_states({row_id: "" for (row_id,) in locked})
                self._full_scan_at = 0.0

    def _query(self, statement: str, *values: Any) -> Sequence[Any]:
        return self._connection.ask(statement, *values)

    def _execute(self, statement: str, *values: Any) -> int:
        return self._connection.do(statement, *values)


def _row(row_id: int, job: Any, age_seconds: Any) -> OutboxRow:
    """Builds an `OutboxRow`. It decodes bytes, since a column in SQLite can hold any type."""
    text = job.decode(errors="surrogateescape") if isinstance(job, bytes) else job
    return OutboxRow(row_id, text, float(age_seconds or 0))


def _storable(reason: str) -> str:
    """Truncates a reason and escapes it to ASCII, so that a database of any encoding can store
    it."""
    text = reason[:REASON_CHARACTERS].encode("ascii", "backslashreplace").decode()
    return text.replace("\0", "\\x00")


def _id_list(ids: Iterable[int]) -> str:
    return ",".join(map(str, ids))


def _quoted_list(names: Iterable[str]) -> str:
    """Quotes names as an SQL list. It does not escape, so pass only prefixes and digests."""
    return ",".join(f"'{name}'" for name in names)
