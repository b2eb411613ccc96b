"""The timer wheel that holds all replicated timers: due times, deadlines, expiries and schedules.

A group is one timer for many jobs with the same due time, so a thousand delayed jobs cost one
insert. Groups hold ids instead of rows. When a timer fires, its handler checks that each job still
waits for it, so nothing is ever removed from a group. The members of a `BLOCK_DUE` group are
blocks, identified by their first job id.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.storage.rows import JobExtra
from cluster.timerwheel import Timer, TimerWheel

if TYPE_CHECKING:
    from cluster.machine.stored.jobs.storage.table import JobEntry

# Timers that are due in the same millisecond fire in this order.
BLOCK_DUE, DUE, EXPIRE, DEADLINE, OVERDUE, SCHEDULE, KEYS, BACKFILL, STOP = range(9)
# Workers enforce timeouts themselves, so only an unresponsive worker exceeds this grace period.
OVERDUE_GRACE_MS = 5_000
TIMERS_PER_YIELD = 5_000
SPAN_BITS = 10  # a span is 1,024 ms

TimersByTime = dict[tuple[int, int], list[Sequence[Any]]]  # members, by due time and kind
DueTimers = dict[int, TimersByTime]  # grouped by span, so that each sort is small
NO_TIMERS_BY_TIME: TimersByTime = {}
JOBS_PER_TIMER_MAX = 1_000  # jobs per shared timer; ids stay in it until no job waits


class TimerGroup(Struct, gc=False):
    """The payload of a timer. `live` members still wait for it, and at zero it is cancelled."""

    kind: int
    members: Sequence[int] | Sequence[str]
    live: int


class Timers:
    """All timers of the state, grouped by kind and due time."""

    def __init__(self, now_ms: int = 0) -> None:
        self.wheel = TimerWheel(now_ms)
        self._key_buckets: dict[int, list[str]] = {}
        self._key_timers: dict[int, Timer] = {}  # of the buckets
        self._last_due_timer: Timer | None = None
        self.packed_keys_due_ms = 0  # No packed key expires before this time. 0: there is none.

    def add(self, due_ms: int, kind: int, members: Sequence[int] | Sequence[str]) -> Timer:
        return self.wheel.insert(due_ms, TimerGroup(kind, members, len(members)))

    def add_for_entry(self, due_ms: int, kind: int, entry: JobEntry) -> Timer:
        """Add one timer for all jobs of the entry."""
        return self.wheel.insert(due_ms, TimerGroup(kind, range(entry.id, entry.end), entry.live))

    def add_due(self, due_ms: int, job_id: int) -> Timer:
        """Add a due timer for one job. Consecutive jobs with the same due time share it, because a
        timer takes as much memory as a job."""
        timer = self._last_due_timer
        if timer is not None and timer.due_ms == due_ms > self.wheel.now_ms:
            group = timer.payload
            assert isinstance(group, TimerGroup)
            if group.live > 0 and len(group.members) < JOBS_PER_TIMER_MAX:
                self.join(timer, [job_id])
                return timer
        self._last_due_timer = self.add(due_ms, DUE, range(job_id, job_id + 1))
        return self._last_due_timer

    def join(self, timer: Timer, job_ids: Sequence[int]) -> None:
        """Add jobs to an existing timer. Until then its members may be a range, which is smaller
        than a list and is not tracked by the garbage collector."""
        group = timer.payload
        assert isinstance(group, TimerGroup)
        if not isinstance(group.members, list):
            group.members = [*group.members]
        members: list[Any] = group.members
        members.extend(job_ids)
        group.live += len(job_ids)

    def drop(self, timer: Timer, count: int = 1) -> None:
        """Record that `count` members no longer wait for the timer, and cancel it if none is
        left."""
        group = timer.payload
        assert isinstance(group, TimerGroup)
        group.live -= count
        if group.live == 0:
            self.wheel.cancel(timer)

    def release(self, job: JobEntry) -> None:
        """Detach a job from its due or overdue timer."""
        timer = job.timer
        if timer is not None:
            job.timer = None
            self.drop(timer)

    def release_expiry(self, extra: JobExtra) -> None:
        if extra.expire_timer is not None:
            self.drop(extra.expire_timer)
            extra.expire_timer = None

    def release_extra(self, extra: JobExtra) -> None:
        if extra.expire_timer is not None:
            self.drop(extra.expire_timer)
            extra.expire_timer = None
        if extra.deadline_timer is not None:
            self.drop(extra.deadline_timer)
            extra.deadline_timer = None
        if extra.stop_timer is not None:
            self.drop(extra.stop_timer)
            extra.stop_timer = None

    def expire_key(self, key: str, expires_ms: int) -> None:
        """Schedule the expiry of `key`, which starts with its table's prefix, at `expires_ms`."""
        bucket_ms = key_bucket(expires_ms)
        bucket = self._key_buckets.get(bucket_ms)
        if bucket is None:
            bucket = self._key_buckets[bucket_ms] = []
            self._key_timers[bucket_ms] = self.add(bucket_ms, KEYS, [""])
        bucket.append(key)

    def expire_keys(self, keys: list[str], expires_ms: int) -> None:
        """Do `expire_key` for one or more keys."""
        self.expire_key(keys[0], expires_ms)
        self._key_buckets[key_bucket(expires_ms)] += keys[1:]

    def expire_packed_keys(self, expires_ms: int) -> None:
        """Make sure that a timer is due when a packed key expires, or earlier."""
        if not 0 < self.packed_keys_due_ms <= expires_ms:
            bucket_ms = self.packed_keys_due_ms = key_bucket(expires_ms)
            if bucket_ms not in self._key_buckets:
                self._key_buckets[bucket_ms] = []
                self._key_timers[bucket_ms] = self.add(bucket_ms, KEYS, [""])

    def retain_keys(self, is_needed: Callable[[str], bool]) -> Yielding[None]:
        """Free the memory of the prefixed keys that no longer need their timer."""
        count = 0
        for bucket in self._key_buckets.values():
            count += len(bucket)
            bucket[:] = filter(is_needed, bucket)
            if count >= TIMERS_PER_YIELD:
                count = 0
                yield

    def forget_key(self, key: str, expires_ms: int) -> None:
        """Take back `expire_key` for a row that is deleted early. This only frees memory."""
        bucket_ms = key_bucket(expires_ms)
        bucket = self._key_buckets.get(bucket_ms, [])
        if key in bucket:
            bucket.remove(key)
            if not bucket and bucket_ms != self.packed_keys_due_ms:
                del self._key_buckets[bucket_ms]
                self.wheel.cancel(self._key_timers.pop(bucket_ms))

    def take_keys(self, bucket_ms: int) -> list[str]:
        self._key_timers.pop(bucket_ms, None)
        return self._key_buckets.pop(bucket_ms, [])

    @property
    def key_buckets(self) -> int:
        return len(self._key_buckets)

    def keys_waiting(self) -> set[str]:
        """Return all prefixed keys that have an expiry timer. This full scan is for invariant
        checks."""
        return {key for bucket in self._key_buckets.values() for key in bucket}

    def next_due_schedules(self, now_ms: int, limit: int) -> list[str]:
        """Return the schedules among the next timers that are due by `now_ms`. Returns none if
        there are more than `limit` such timers."""
        timers = self.wheel.next_timers(limit)
        groups = [timer.payload for timer in timers if timer.due_ms <= now_ms]
        return [
            str(member)
            for group in groups
            if isinstance(group, TimerGroup) and group.kind == SCHEDULE
            for member in group.members
        ]

    def take_due(self, now_ms: int) -> Yielding[DueTimers]:
        """Remove and return all due timers, for `in_firing_order`. It yields, because there may be
        a million."""
        due: DueTimers = {}
        span_index, span = -1, NO_TIMERS_BY_TIME
        timers = yield from self.wheel.advance_in_steps(now_ms)
        for count, timer in enumerate(timers, 1):
            due_ms, group = timer.due_ms, timer.payload
            assert isinstance(group, TimerGroup)
            if due_ms >> SPAN_BITS != span_index:
                span_index = due_ms >> SPAN_BITS
                span = due.setdefault(span_index, {})
            span.setdefault((due_ms, group.kind), []).append(group.members)
            if count % TIMERS_PER_YIELD == 0:
                yield
        return due


def in_firing_order(due: DueTimers) -> Iterator[tuple[int, int, list[Any]]]:
    """Yield `(due_ms, kind, members)` in an order that does not depend on how the groups were
    formed, so that a replica loaded from a snapshot fires timers in the same order."""
    for _, span in sorted(due.items()):
        for (due_ms, kind), groups in sorted(span.items()):
            yield due_ms, kind, sorted(chain.from_iterable(groups))
