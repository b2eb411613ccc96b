"""The ready queues, which hold the jobs that can be assigned next.

Every node maintains this projection from effects, so that a new leader can dispatch at once. There
is one lane per (queue, task), because a job goes only to a worker that offers both. Jobs with keys
have separate lanes. Assigned and cancelled jobs are dropped lazily. Jobs that the leader took but
could not assign must be given back.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby
from operator import attrgetter

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import (
    NO_ORDER,
    new_lane,
    reordered_lane,
)
from cluster.actors.dispatch.queues.blocked_lines import BlockedLines
from cluster.actors.dispatch.queues.claims import Claims, Rank
from cluster.actors.dispatch.queues.keyed_lane import (
    ExemptLine,
    KeyedLane,
    KeyLine,
    oldest_by_queue,
)
from cluster.actors.dispatch.queues.lane_context import LaneContext
from cluster.actors.dispatch.queues.lanes import RESUME_PRIORITY_BOOST, STALE_ROWS_MIN, Lane, Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom, KnownRooms
from cluster.actors.dispatch.queues.newly_ready_buffer import (
    NewlyReadyBuffer,
    NewlyReadyEntry,
    spec_row_of,
)
from cluster.actors.dispatch.queues.queue_position import StartRates, jobs_before
from cluster.actors.dispatch.queues.set_aside_retries import SetAsideRetries
from cluster.actors.dispatch.queues.share_accounts import ShareAccounts
from cluster.actors.dispatch.queues.token_waits import TokenWaits
from cluster.actors.dispatch.queues.withheld_credit import WithheldCredit
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    HeadKey,
    QueueEntry,
    surely_all_in,
    surely_none_in,
    to_queue_entry,
)
from cluster.machine.reducers.limits.assignment_checks import (
    NO_EXEMPTIONS,
    Exemptions,
    exemptions_of,
    resumes_under_rate,
)
from cluster.machine.reducers.limits.circuit_breakers import waits_to_probe
from cluster.machine.reducers.locks.cycles import is_called_under_lock
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.functions import Functions
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import PRIORITY_MIN, JobKey, JobSpec
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys, KeyRow, subject_costs
from cluster.machine.stored.limits.rows import Limit
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE, Control
from cluster.machine.stored.queues.tables import Controls
from cluster.machine.tables import Job, JobEntry
from cluster.policy.dispatch import GateInputs, may_start
from cluster.policy.queue_windows import closed_until_ms, open_since_ms

LaneKind = tuple[bool, Wants | None]  # Whether a job has keys, and its worker requirements.
Level = tuple[tuple[str, str], LaneKind, int]  # ((queue, task), the kind of lane, priority)

PRUNE_THRESHOLD_MIN = 100
COMPACTED_ENTRIES_MAX = 500_000  # Compacting a longer line could cost the node its leadership.
CHECKS_AT_ONCE = 3_000  # The budget of one call for finding stale jobs.

LaneKey = tuple[str, str]

__all__ = ["Lane", "ReadyQueues"]

READY = lifecycle.READY
Names = Sequence[str]
KEYED_ADD_THRESHOLD = 16  # Like the next threshold, for jobs with keys.
BULK_ADD_THRESHOLD = 100  # Larger batches are added by spec instead of one by one.
SUBMISSION_ORDERS_MAX = 10_000  # Bounds a set of queues, whose names users choose.
LANES_KEPT_MIN = 1_000  # Above this many lanes, the empty ones are dropped.


def lane_kind_of(keyed: Mapping[int, KeyRow], job_id: int) -> LaneKind:
    row = keyed.get(job_id)
    return (False, None) if row is None else (True, row.wants)


def by_lane_and_priority(
    entries: Sequence[JobEntry], keyed: Mapping[int, KeyRow]
) -> dict[Level, list[QueueEntry]]:
    """Group the entries that are still ready by lane and priority."""
    found, needs = defaultdict[Level, list[QueueEntry]](list), partial(lane_kind_of, keyed)
    for entry in entries:
        lane, priority = entry.spec_row.lane, entry.spec_row.spec.priority
        if entry.state == READY:
            for job_needs, part in to_queue_entry(entry).parts(needs):
                found[lane, job_needs, priority].append(part)
    return found


def all_by_due_time(state: State) -> Iterator[list[JobEntry]]:
    """Yield all ready entries by due time and id. Many small sorts replace one large sort, which
    would hold the GIL for too long."""
    by_due_time, jobs = defaultdict[int, list[JobEntry]](list), state.tables.jobs
    for entry in jobs.entries():
        if entry.state == lifecycle.READY:
            by_due_time[entry.run_at_ms].append(entry)
    for due_time in sorted(by_due_time):
        yield sorted(by_due_time[due_time], key=attrgetter("id"))


class RequirementLanes(dict[Wants, KeyedLane]):
    """The lanes of one queue and task for jobs with worker requirements: one lane per distinct set
    of requirements."""

    def __init__(self) -> None:
        super().__init__()
        self._stale_count, self._stale_max = 0, STALE_ROWS_MIN  # Counts possibly stale jobs.
        self._remaining_jobs = 0
        self._prune_threshold = (
            PRUNE_THRESHOLD_MIN  # At this many lanes, the empty ones are dropped.
        )
        self._to_compact: list[KeyedLane] = []

    def __setitem__(self, wants: Wants, lane: KeyedLane) -> None:
        if len(self) >= self._prune_threshold:
            self.drop_empty()
            self._prune_threshold = 2 * len(self) + PRUNE_THRESHOLD_MIN
        super().__setitem__(wants, lane)

    def drop_empty(self) -> None:
        for wants in [wants for wants, lane in self.items() if lane.is_empty]:
            del self[wants]

    def trim(self, removed_count: int) -> None:
        """Record that `removed_count` jobs have left unknown lanes. When half of the jobs may be
        stale, compact all lanes, a few per call."""
        self._stale_count += removed_count
        if self._stale_count > self._stale_max and not self._to_compact:
            self._stale_count = self._remaining_jobs = 0
            self._to_compact = [*self.values()]
        checks = CHECKS_AT_ONCE
        while self._to_compact and checks > 0:
            lane = self._to_compact.pop()
            checks -= 1 + sum(map(len, lane.lines()))
            self._remaining_jobs += lane.compact()
            self._stale_max = max(self._remaining_jobs // 2, STALE_ROWS_MIN)


class LaneTable[T](dict[LaneKey, T]):
    """A dictionary keyed by (queue, task) that can also be searched by queue. Deleting is not
    supported: build a new table instead."""

    def __init__(self, rows: Iterable[tuple[LaneKey, T]] = ()) -> None:
        super().__init__()
        self._queues: dict[str, list[LaneKey]] = {}
        for key, row in rows:
            self[key] = row

    def __setitem__(self, key: LaneKey, row: T) -> None:
        if key not in self:
            self._queues.setdefault(key[0], []).append(key)
        super().__setitem__(key, row)

    def of_queue(self, name: str) -> Iterator[T]:
        return map(self.__getitem__, self._queues.get(name, ()))


class ReadyQueues:
    """Holds all jobs that are ready to be assigned, in lanes by queue and task."""

    feeds_on = (
        "jobs_ready",
        "jobs_assigned",
        "jobs_withdrawn",
        "controls_changed",
        "limits_changed",
        "places_freed",
        "jobs_finished",
        "jobs_returning",
    )

    def __init__(self) -> None:
        self._lanes, self._keyed = LaneTable[Lane](), LaneTable[KeyedLane]()
        self._placed = LaneTable[RequirementLanes]()  # Lanes of jobs with worker requirements.
        self._lanes_max = LANES_KEPT_MIN
        # The jobs that wait for their first attempt outside their lane: see `hold_new_jobs`.
        self._held: dict[LaneKey, Lane] = {}
        self.retries = SetAsideRetries()
        self._window_of: Callable[[str], int] = lambda queue: 0
        self.is_node_full: Callable[[], bool] = bool
        self._arrivals = NewlyReadyBuffer()
        self._controls = Controls()
        self._stored_controls = Controls()  # The state's own table.
        self.windowed = self._controls.windowed  # The queues that have time windows.
        self._now_ms: Callable[[], int] = lambda: self.context.now_ms
        self._keys = JobKeys()  # The state's own table.
        self._functions = Functions()  # The state's own table.
        self._exemptions_of: Callable[[int], Exemptions] = lambda job_id: NO_EXEMPTIONS
        self._waits_to_probe: Callable[[int], bool] = lambda job_id: False
        self._is_called_under_lock: Callable[[int], bool] = lambda job_id: False
        self._resumes_under_rate: Callable[[int], bool] = lambda job_id: False
        self.token_waits = TokenWaits()
        self.context = LaneContext()
        self.blocked = BlockedLines(self)
        self.claims = Claims(self)
        self.withheld_credit = WithheldCredit()
        self.accounts = ShareAccounts()
        self._start_rates = StartRates()
        # The free capacity under limits, or None if none apply.
        self.headroom: Headroom | None = None
        self.has_weights = False
        self.sticky: dict[str, str] = {}  # See `Headroom.sticky`.
        # In an overload, jobs with this priority number or a higher one wait.
        self.held_from_priority: int | None = None
        # Whether an `OrderIndex` follows `context.changed`. False makes the index start over.
        self.is_indexed = False

    def watch(self, state: State, headroom: Headroom) -> None:
        """Start enforcing limits. `state` is the state whose effects will be fed in."""
        self._keys, self._functions = state.tables.job_keys, state.tables.functions
        self._exemptions_of = partial(exemptions_of, state)
        self._waits_to_probe = partial(waits_to_probe, state)
        self._is_called_under_lock = partial(is_called_under_lock, state.tables)
        self._resumes_under_rate = partial(resumes_under_rate, state)
        self._now_ms = headroom.now_ms
        headroom.token_waits = self.token_waits
        self.context.headroom = headroom
        self.context.keys_by_job = self._keys.jobs
        self._refresh_limits()

    def _refresh_limits(self) -> None:
        headroom = self.context.headroom
        if headroom is None:
            return
        self.headroom = headroom if headroom.is_limited else None
        headroom.refresh_budgets()
        self.sticky = headroom.sticky
        self.accounts.keep_queues(headroom.fair_by)
        if headroom.has_weights != self.has_weights:
            self.has_weights = not self.has_weights
            self.is_indexed = False

    def order_by_submission(self, queues: Names) -> None:
        """From now on, give the delayed jobs of these queues the place of their submission."""
        known = self.context.in_submission_order
        if len(known) > SUBMISSION_ORDERS_MAX:
            known.clear()
            self.is_indexed = False  # The groups that still exist name their queues again.
        for queue in [each for each in queues if each not in known]:
            known.add(queue)
            self._reorder(queue)

    def begin_pass(self, now_ms: int) -> None:
        """Start a dispatch pass: add the next batch of new jobs, and unblock the jobs whose limit
        has capacity again.
        """
        self.context.advance(now_ms)
        self._add_arrivals()
        if self._held:
            self.admit_held(self._window_of)
        if self.context.headroom is not None and self.context.headroom.refresh_tenants():
            self._refresh_limits()
            self.is_indexed = False
        self.blocked.begin_pass(now_ms)

    def hold_new_jobs(self, window_of: Callable[[str], int]) -> None:
        """Let a job that has never started enter its lane only while that has fewer jobs than
        `window_of(queue)`. Retries then go first. Call this repeatedly, because it affects only
        the lanes that are longer now. Jobs with keys are not held."""
        self._window_of = window_of
        for key, lane in self._lanes.items():
            if key not in self._held and len(lane) > window_of(lane.queue):
                order = self.context.order(lane.queue)
                self._held[key] = new_lane(*key, order, self.context)
                lane.move_new_jobs(self._held[key])

    def release_new_jobs(self) -> None:
        """Put the held jobs back, behind the retries that are due."""
        while self._held:
            key, held = self._held.popitem()
            held.move_all(self._lane(key))

    def stopped_queues(self) -> set[str]:
        """Return the queues that have held jobs, and admit none of them now."""
        queues = {held.queue for held in self._held.values() if held.head()}
        return {queue for queue in queues if self.is_stopped(queue)}

    def is_held(self, job: Job) -> bool:
        """Return whether `hold_new_jobs` keeps this ready job out of its lane."""
        held = self._held.get(job.spec_row.lane)
        if held is None or job.started_ms or job.id in self._keys.jobs:
            return False
        head = held.head()
        return head is not None and (head[2] == job.id or jobs_before(held, job) > 0)

    def is_stopped(self, queue: str) -> bool:
        """Return whether the queue admits none of its held jobs now."""
        return not self._window_of(queue)

    def admit_held(self, window_of: Callable[[str], int]) -> None:
        """Fill each lane with its held jobs, up to the length `window_of(queue)`."""
        for key, held in self._held.items():
            while (head := held.head()) is not None:
                lane = self._lane(key)
                if (room := window_of(lane.queue) - len(lane)) <= 0:
                    break
                lane.add(held.move_first(head[0], head[2] + room))

    def _add_if_held(self, entry: NewlyReadyEntry) -> bool:
        held = self._held.get(entry.spec_row.lane)
        if held is None or entry.started_ms or not self._keys.jobs.keys().isdisjoint(entry.ids()):
            return False
        held.add(entry)
        return True

    @property
    def opens_ms(self) -> int:
        """When the next rate limit reopens: 0 for never, or 1 if there is more work right now."""
        return 1 if self._arrivals else self.blocked.opens_ms

    def clear_in_flight(self, job_ids: Sequence[int]) -> None:
        """Release the capacity reserved for these jobs, whose outcome the state now shows."""
        if self.context.headroom is not None:
            self.blocked.note_freed(self.context.headroom.clear_in_flight(job_ids))

    def prepare(self, state: State) -> Callable[[], None]:
        """Build new queues from a state that is not in use yet, such as a loaded snapshot. This may
        run in any thread. Call the returned function on the event loop to switch to them."""
        new = ReadyQueues()
        new._fill(state)

        def adopt() -> None:
            self._lanes, self._lanes_max = new._lanes, new._lanes_max
            self._controls, self._keys, self._keyed = new._controls, new._keys, new._keyed
            self._placed, self._functions = new._placed, new._functions
            self._stored_controls = new._stored_controls
            self.windowed = new.windowed
            self._exemptions_of = new._exemptions_of
            self._waits_to_probe = new._waits_to_probe
            self._is_called_under_lock = new._is_called_under_lock
            self._resumes_under_rate = new._resumes_under_rate
            self._arrivals.clear()
            self._held.clear()
            self.retries = new.retries
            new.context.headroom = self.context.headroom
            self.context = new.context
            self.blocked = BlockedLines(self)
            self.accounts = new.accounts
            self._refresh_limits()
            self._reorder()
            self.is_indexed = False

        return adopt

    def rebuild(self, state: State) -> None:
        self.prepare(state)()

    def _fill(self, state: State) -> None:
        self._stored_controls = state.tables.controls
        self._load_controls(state.tables.controls.rows())
        self._keys, self._functions = state.tables.job_keys, state.tables.functions
        self._exemptions_of = partial(exemptions_of, state)
        self._waits_to_probe = partial(waits_to_probe, state)
        self._is_called_under_lock = partial(is_called_under_lock, state.tables)
        self._resumes_under_rate = partial(resumes_under_rate, state)
        self.context.keys_by_job = self._keys.jobs
        for entries in all_by_due_time(state):
            self._add(entries)

    def _load_controls(self, rows: Iterable[Control]) -> None:
        self._controls.spares_notifications = self._stored_controls.spares_notifications
        self._controls.load(rows)

    def feed(self, effects: Effects) -> None:
        if ready := effects.jobs_ready:
            if effects.jobs_returning:
                ready = self._insert_restored(ready, effects.jobs_returning)
            self._add(self._arrivals.pass_on(ready, self._keys))
        else:
            self._add_arrivals()  # Followers run no passes, so continue here.
        if effects.jobs_assigned:
            for jobs, times in effects.jobs_assigned.parts():
                self._trim(jobs, times, jobs[0].started_ms)
        if effects.jobs_withdrawn:
            self._trim(effects.jobs_withdrawn)
        if effects.controls_changed:
            self._load_controls(effects.controls_changed)
            self.blocked.check_pauses()
        if effects.limits_changed:
            self._refresh_limits()
            self._apply_limits(effects.limits_changed)
        if self.blocked.gates:
            self.blocked.note_freed(effects.places_freed)
        if self.accounts.charged:
            self.accounts.settle_finished(effects.jobs_finished)
        if not self.is_indexed and self.context.changed:
            self.context.changed.clear()

    def _apply_limits(self, limits: Iterable[Limit]) -> None:
        """Apply changed limits to the lanes."""
        for limit in limits:
            self.blocked.note_limit(limit)
            if limit.kind == "queue":
                self._reorder(limit.name)
            elif limit.kind == "tenant":  # Deleting a tenant also deletes its queues' limits.
                self._reorder()

    def _reorder(self, queue: str = "") -> None:
        """Reorder the lanes of one queue, or of all queues, whose ordering options have changed."""
        for keyed in self._all_keyed(queue):
            keyed.reorder()
        for lane in list(self._lanes.of_queue(queue) if queue else self._lanes.values()):
            order = self.context.order(lane.queue)
            if order != getattr(lane, "order", NO_ORDER):
                self._lanes[lane.key] = reordered_lane(lane, order, self.context)
            self.context.changed.append(self._lanes[lane.key])

    def _add_arrivals(self) -> None:
        if self._arrivals:
            self._add(self._arrivals.next_batch(self._keys))

    def _add(self, entries: Sequence[NewlyReadyEntry]) -> None:
        last_spec_row, lane = None, None
        keyed = self._keys.jobs
        if self.windowed:
            entries = [each for each in entries if not self._add_if_passing_windows(each)]
        if self._functions.by_job:
            entries = [each for each in entries if not self._add_if_resuming(each)]
        if self.is_node_full():
            entries = [each for each in entries if not self._add_if_urgent(each)]
        if self._held:
            entries = [each for each in entries if not self._add_if_held(each)]
        if len(entries) > BULK_ADD_THRESHOLD and (not keyed or surely_none_in(keyed, entries)):
            for (key, priority), level_entries in _by_level(entries).items():
                self._lane(key).add_all(priority, level_entries)
            return
        if (
            len(entries) > KEYED_ADD_THRESHOLD
            and keyed
            and not self._keys.sets_with_requirements
            and surely_all_in(keyed, entries)
        ):
            waiting = [entry for entry in entries if entry.state == READY]
            for (key, priority), level_entries in _by_level(waiting).items():
                self._keyed_lane(key, None).add_all(priority, level_entries)
            return
        for entry in entries:
            if entry.state != READY:
                continue  # The log entry that created the job has assigned it, too.
            spec_row = entry.spec_row
            if keyed and self._add_keyed(entry, keyed):
                continue
            if lane is None or spec_row is not last_spec_row:
                lane, last_spec_row = self._lane(spec_row.lane), spec_row
            lane.add(entry)

    def _add_if_passing_windows(self, entry: NewlyReadyEntry) -> bool:
        """Give the jobs that may start outside their queue's windows lines of their own."""
        lane = entry.spec_row.lane
        if lane[0] not in self.windowed or entry.state != READY:
            return False
        if not (exemptions := self._exemptions_of(entry.id)).from_windows:
            return False
        if entry.attempt:
            return self._add_if_exempt(entry)
        for row, part in to_queue_entry(entry).parts(self._keys.jobs.get):
            keyed = self._keyed_lane(lane, None if row is None else row.wants)
            keyed.exempt_line(row, exemptions).add_first(part)
        return True

    def _add_if_resuming(self, entry: NewlyReadyEntry) -> bool:
        """Add a resuming durable function ahead of new jobs, and return whether that was done. A
        function with keys, or in a queue with its own order, passes only the jobs that wait for a
        rate."""
        if not entry.attempt:
            return self._add_if_called_under_lock(entry)
        if self._add_if_exempt(entry):
            return True
        lane = entry.spec_row.lane
        row = self._keys.jobs.get(entry.id)
        if (
            row is None
            and self._goes_first(entry)
            and self._lane(lane).add_resuming(to_queue_entry(entry))
        ):
            return True
        if entry.state != READY or not self._resumes_under_rate(entry.id):
            return False
        self._keyed_lane(lane, self._keys.wants(entry.id)).add_resuming(row, to_queue_entry(entry))
        return True

    def _goes_first(self, entry: NewlyReadyEntry) -> bool:
        """Return whether a function resumes ahead of new jobs. Under an open breaker it does not,
        or the functions that keep failing would be the only probes."""
        is_suspended = self._functions.is_suspended(entry.id, entry.attempt)
        return is_suspended and not self._waits_to_probe(entry.id)

    def _add_if_exempt(self, entry: NewlyReadyEntry) -> bool:
        """Give a function its own line if it passes something that blocks the other lines. One
        that retains anything goes before new jobs of every priority, which may wait for it."""
        exemptions = self._exemptions_of(entry.id)
        is_holder = entry.id in self._functions.lock_holders.by_job
        passes_gates = exemptions.from_breakers or exemptions.from_windows
        if entry.state != READY or not (passes_gates or is_holder):
            return False
        line = self._exempt_line(entry, exemptions)
        if is_holder and not self._waits_to_probe(entry.id):
            line.add_above_all(to_queue_entry(entry))
        elif passes_gates:
            line.add_first(to_queue_entry(entry))
        else:
            line.add(to_queue_entry(entry))
        return True

    def _add_if_called_under_lock(self, entry: NewlyReadyEntry) -> bool:
        """Add a job ahead of the others of its priority, if a lock stays taken until it ends."""
        if entry.state != READY or not self._is_called_under_lock(entry.id) or entry.live != 1:
            return False
        self._exempt_line(entry, NO_EXEMPTIONS).add_first(to_queue_entry(entry))
        return True

    def _exempt_line(self, entry: NewlyReadyEntry, exemptions: Exemptions) -> ExemptLine:
        row = self._keys.jobs.get(entry.id)
        lane = self._keyed_lane(entry.spec_row.lane, None if row is None else row.wants)
        return lane.exempt_line(row, exemptions)

    def _add_if_urgent(self, entry: NewlyReadyEntry) -> bool:
        """On a full node, the children of running jobs get the top priority. Add such an entry
        ahead of a backlog that has that priority too, as Celery's jobs do by default."""
        spec_row = entry.spec_row
        if entry.state != READY or spec_row.spec.priority != PRIORITY_MIN:
            return False
        if spec_row.lane in self._held and self.is_stopped(spec_row.queue.name):
            return False
        if not self._keys.jobs.keys().isdisjoint(entry.ids()):
            return False
        self._lane(spec_row.lane).add_first(to_queue_entry(entry))
        return True

    def _add_keyed(self, entry: NewlyReadyEntry, keyed: Mapping[int, KeyRow]) -> bool:
        """Add an entry to keyed lanes. Return False, and add nothing, if none of its jobs has
        keys."""
        lane = entry.spec_row.lane
        if keyed.keys().isdisjoint(entry.ids()):
            return False
        if not self._keys.sets_with_requirements and all(map(keyed.__contains__, entry.ids())):
            self._keyed_lane(lane, None).add(to_queue_entry(entry))
            return True
        for needs, part in to_queue_entry(entry).parts(partial(lane_kind_of, keyed)):
            self._lane_for(lane, needs).add(part)
        return True

    def _lane_for(self, key: tuple[str, str], needs: LaneKind) -> Lane | KeyedLane:
        """Return the lane for jobs with these keys and requirements, and create it if needed. Add a
        job at once: an empty lane may be dropped when the next lane is created.
        """
        has_keys, wants = needs
        return self._keyed_lane(key, wants) if has_keys else self._lane(key)

    def _insert_restored(self, entries: Sequence[JobEntry], ids: Container[int]) -> list[JobEntry]:
        """Insert the jobs that a worker has returned, or an undo has restored, at their old
        positions. Return the other entries."""
        returning = [each for each in entries if each.id in ids]
        if self.windowed:
            returning = [each for each in returning if not self._add_if_passing_windows(each)]
        returning = [each for each in returning if not self._add_if_resuming(each)]
        self._insert(returning)
        return [each for each in entries if each.id not in ids]

    def reinsert(self, jobs: Sequence[Job]) -> None:
        """Insert retries that were set aside at their old positions."""
        others: list[JobEntry] = []
        for job in jobs:
            if self._add_if_exempt(job):
                continue
            key = job.spec_row.lane
            is_plain = job.id not in self._keys.jobs and self.context.order(key[0]) == NO_ORDER
            if is_plain and self._goes_first(job):
                self._lane(key).insert(job.spec_row.spec.priority - RESUME_PRIORITY_BOOST, [job])
            elif not self._add_if_resuming(job):
                others.append(job)
        self._insert(others)

    def _insert(self, entries: Sequence[JobEntry]) -> None:
        levels = by_lane_and_priority(entries, self._keys.jobs)
        for (key, needs, priority), level_entries in levels.items():
            self._lane_for(key, needs).insert(priority, level_entries)

    def _all_keyed(self, queue: str = "") -> Iterator[KeyedLane]:
        yield from self._keyed.of_queue(queue) if queue else self._keyed.values()
        for placed in self._placed.of_queue(queue) if queue else self._placed.values():
            yield from placed.values()

    @property
    def has_placed(self) -> bool:
        """Whether any job has worker requirements, or recently had."""
        return bool(self._placed)

    def all_placed(self) -> Iterator[KeyedLane]:
        """Yield all lanes with worker requirements, including empty ones."""
        return chain.from_iterable(lanes.values() for lanes in self._placed.values())

    def _keyed_lane(self, key: tuple[str, str], wants: Wants | None) -> KeyedLane:
        if wants is not None:
            if key not in self._placed:
                if len(self._placed) >= self._lanes_max:
                    self._drop_empty_lanes()
                self._placed[key] = RequirementLanes()
            lanes = self._placed[key]
            placed = lanes.get(wants)
            if placed is None:
                placed = lanes[wants] = KeyedLane(*key, self.context, wants)
            return placed
        lane = self._keyed.get(key)
        if lane is None:
            if len(self._keyed) >= self._lanes_max:
                self._drop_empty_lanes()
            lane = self._keyed[key] = KeyedLane(*key, self.context)
        return lane

    def _lane(self, key: tuple[str, str]) -> Lane:
        lane = self._lanes.get(key)
        if lane is None:
            if len(self._lanes) >= self._lanes_max:
                self._drop_empty_lanes()
            lane = self._lanes[key] = new_lane(*key, self.context.order(key[0]), self.context)
            lane.news = self.context.changed
        return lane

    def _drop_empty_lanes(self) -> None:
        self._lanes = LaneTable(lane for lane in self._lanes.items() if lane[1])
        self._keyed = LaneTable(lane for lane in self._keyed.items() if not lane[1].is_empty)
        for lanes in self._placed.values():
            lanes.drop_empty()
        self._placed = LaneTable(lanes for lanes in self._placed.items() if lanes[1])
        largest = max(len(self._lanes), len(self._keyed), len(self._placed))
        self._lanes_max = max(2 * largest, LANES_KEPT_MIN)

    def _trim(self, jobs: Iterable[Job], times: int = 1, started_ms: int = 0) -> None:
        """Account for jobs that are no longer ready. Each row stands for `times` similar jobs. If
        `started_ms` is set, also record them in the lane's start rate."""
        for spec_row, run in groupby(jobs, key=spec_row_of):
            same_spec = list(run)
            lane, removed_count = self._lanes.get(spec_row.lane), len(same_spec) * times
            if lane is not None:
                lane.trim(removed_count)
            if self._held and (held := self._held.get(spec_row.lane)) is not None:
                held.trim(0 if started_ms else removed_count)
            if self._keyed and (keyed := self._keyed.get(spec_row.lane)) is not None:
                keyed.trim(removed_count)
            if self._placed and spec_row.lane in self._placed:
                self._placed[spec_row.lane].trim(removed_count)
            if started_ms:
                self._start_rates.of(spec_row.lane).add(
                    removed_count, started_ms, same_spec[0].run_at_ms
                )

    def drop_stale(self) -> Iterator[None]:
        """Drop the entries of departed jobs, whose payloads keep scratch files open. Yields after
        each line."""
        for line in [*self.lanes()]:
            if isinstance(line, Lane):
                entry_count = sum(len(entries) for _, entries in line.levels)
            else:
                entry_count = len(line)
            if entry_count <= COMPACTED_ENTRIES_MAX:
                line.compact()
            yield

    def jobs_ahead(self, job: Job) -> int:
        """Count the jobs with the same queue, task and keys that are ahead of this ready job."""
        row = self._keys.jobs.get(job.id)
        if self._resumes_under_rate(job.id):
            keyed = self._keyed_lane(job.spec_row.lane, self._keys.wants(job.id))
            if (count := keyed.resuming_ahead(row, job)) is not None:
                return count
        if row is not None:
            return self._keyed_lane(job.spec_row.lane, row.wants).jobs_ahead(row, job)
        key = job.spec_row.lane
        lanes = self._lanes.get(key), self._held.get(key), *self.retries.of_task(key)
        return sum([jobs_before(lane, job) for lane in lanes if lane is not None])

    def estimate_wait_ms(self, job: Job, jobs_ahead: int, now_ms: int) -> tuple[int, int] | None:
        """Estimate how long a ready job still waits, with `StartRate.estimate_wait_ms`. A job that
        waits in the FIFO of its keys gets only those keys' share of the lane's starts.
        """
        start_rate = self._start_rates.get(job.spec_row.lane)
        if start_rate is None:
            return None
        row, key, headroom = (
            self._keys.jobs.get(job.id),
            job.spec_row.lane,
            self.context.headroom,
        )
        is_in_key_line = row is not None and self._keyed_lane(key, row.wants).is_in_key_line(
            row, job
        )
        share = (
            headroom.running_fraction(key, row)
            if row is not None and is_in_key_line and headroom is not None
            else 1.0
        )
        return start_rate.estimate_wait_ms(jobs_ahead, now_ms, job.run_at_ms, share)

    def lanes(self) -> Iterable[Lane | KeyLine]:
        """Return all lines, and the lanes of held jobs and of retries that are set aside."""
        return chain(self.lines(), self._held.values(), self.retries.lanes.values())

    def lines(self, queue: str = "") -> Iterator[Lane | KeyLine]:
        """Yield the lines of one queue, or of all queues."""
        plain = self._lanes.of_queue(queue) if queue else self._lanes.values()
        return chain(plain, *[lane.lines() for lane in self._all_keyed(queue)])

    def oldest(self) -> Callable[[], dict[str, int]]:
        """Return a function that finds the due time of each queue's oldest ready job. It is slow
        with many queues, and may be called in a thread. It leaves out alert notifications, and the
        time in which a queue's windows were closed."""
        lanes = [*self._lanes.values(), *self._held.values(), *self.retries.lanes.values()]
        lanes = [lane for lane in lanes if lane.key != NOTIFICATION_LANE]
        keyed = [*self._all_keyed()]
        if not self.windowed:
            return partial(oldest_by_queue, lanes, keyed)
        closed = self.closed_queues()
        now_ms = self._now_ms()
        opened = [row for name, row in self.windowed.items() if name not in closed]

        def oldest() -> dict[str, int]:
            found = oldest_by_queue(lanes, keyed)
            found = {queue: due_ms for queue, due_ms in found.items() if queue not in closed}
            for row in opened:
                if row.name in found:
                    found[row.name] = max(found[row.name], open_since_ms(row, now_ms))
            return found | oldest_by_queue(chain.from_iterable(closed.values()), ())

        return oldest

    def closed_queues(self) -> dict[str, list[Lane | KeyLine]]:
        """Return the queues that are outside their windows, each with its lines that pass them."""
        now_ms = self._now_ms()
        return {
            queue: [
                line
                for line in self.lines(queue)
                if line.exemptions and line.exemptions.from_windows
            ]
            for queue, row in self.windowed.items()
            if closed_until_ms(row, now_ms)
        }

    def lane_opens_ms(self, key: LaneKey) -> int:
        """Return when the next window of the lane's queue opens, or 0 if new jobs may start now."""
        return closed_until_ms(self._controls.windows_of(key), self._now_ms())

    def line_opens_ms(self, line: Line) -> int:
        is_exempt = line.exemptions is not None and line.exemptions.from_windows
        return 0 if is_exempt else self.lane_opens_ms(line.key)

    def is_outside_window(self, job: Job) -> bool:
        if not self.windowed or not self.lane_opens_ms(job.spec_row.lane):
            return False
        return not self._exemptions_of(job.id).from_windows

    def oldest_of(self, queues: Names) -> tuple[int, Callable[[], dict[str, int]]]:
        """Return a function that finds the due time of the oldest ready job in each of these
        queues, preceded by its cost: the number of lanes and per-key FIFOs that it will examine.
        """
        lanes = [lane for queue in queues for lane in self._lanes.of_queue(queue)]
        outside = chain(self._held.values(), self.retries.lanes.values())
        lanes += [lane for lane in outside if lane.queue in queues]
        keyed = [lane for queue in queues for lane in self._all_keyed(queue)]
        lines = len(lanes) + sum(lane.line_count for lane in keyed)
        return lines, partial(oldest_by_queue, lanes, keyed)

    def may_start(self, queue: str, name: str) -> bool:
        """Return whether jobs of this lane may be given to workers that offer it."""
        if not self._controls.has_pauses:
            return True
        return may_start(GateInputs(*self._controls.pauses(queue, name)))

    def rank(self, found: tuple[HeadKey, Line]) -> Rank:
        """Return the job's place among jobs for other workers. Within a queue, this decides who
        gets the room under a limit. Between queues, `SharedLimits` decides."""
        head, line = found
        fair = self.accounts.key_values.get(line.key[0])
        used = fair.virtual_time((line.share_value, head[0])) if fair is not None else 0
        return head[0], used, head

    def take(self, line: Line, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Remove up to `count` jobs, from the line's first job `head` up to `bound`, and reserve
        capacity under their limits. `BlockedLines.room` must have allowed that many."""
        line.claim = None
        if line.keyed is not None:
            jobs = line.keyed.take(line, head, bound, count, self.headroom, self.claims)
        else:
            jobs = line.take(head[0], bound, count)
            if self.headroom is not None:
                self.headroom.reserve(line.key, jobs, is_entered=head[0] % 1 > 0)
        if line.gate is not None:
            self.blocked.note_start(line)
        return jobs

    def room_for_new(self, spec: JobSpec, rooms: KnownRooms | None = None) -> int:
        """Return how many new jobs would be first in their lane, with nothing blocking them. For a
        job with limit keys, also ask `are_keys_free`. For `rooms`, see `Headroom.room_for_new`."""
        key = spec.queue, spec.name
        lane = self._lanes.get(key)
        keyed = self._keyed.get(key) if self._keyed else None
        if lane is not None and lane.head():
            return 0
        if keyed is not None and keyed.fifo.head():
            return 0
        if (
            self._arrivals
            or self.held_from_priority
            or key in self._held
            or not self.may_start(*key)
            or (self.windowed and self.lane_opens_ms(key))
        ):
            return 0
        if self.headroom is None:
            return COUNT_MAX
        room = self.headroom.room_for_new(key, {} if rooms is None else rooms)
        if room and self.claims.limits and self.claims.has_any(self.headroom.subjects(key, ())):
            return 0
        return room

    def are_keys_free(self, spec: JobSpec, keys: Sequence[JobKey], ahead: int) -> bool:
        """Return whether the limits let a new job with these keys start after `ahead` others, and
        no older job waits for one of the keys."""
        headroom = self.headroom
        if headroom is None:
            return True
        if headroom.has_budgets and headroom.has_budget((spec.queue, spec.name), keys):
            return False
        if not ahead and headroom.counts_only_running and not self._keys.is_in_use(keys):
            return True
        asks = headroom.with_scoped((spec.queue, spec.name), subject_costs(keys))
        if headroom.for_keys(asks)[0] <= ahead or self.blocked.waits_for(asks):
            return False
        return not (self.claims.limits and self.claims.has_any([subject for subject, _ in asks]))

    def requeue(self, jobs: Sequence[Job]) -> None:
        """Return taken but unassigned jobs to their old positions. The order of calls does not
        matter."""
        self.accounts.settle([job.id for job in jobs], 0)
        levels: dict[tuple[tuple[str, str], int], list[Job]] = {}
        for job in jobs:
            if (job.attempt or self.windowed) and self._add_if_exempt(job):
                continue
            is_resuming = job.attempt and job.state == READY and self._resumes_under_rate(job.id)
            if is_resuming and self._add_if_resuming(job):
                continue
            row = self._keys.jobs.get(job.id) if self._keys.jobs else None
            if job.state == READY and row is not None:
                lane = self._keyed_lane(job.spec_row.lane, row.wants)
                lane.put_back(job.spec_row.spec.priority, row, [job])
            elif job.state == READY:
                levels.setdefault((job.spec_row.lane, job.spec_row.spec.priority), []).append(job)
        for (key, priority), taken in levels.items():
            self._lane(key).put_back(priority, taken)


def _by_level(
    entries: Sequence[NewlyReadyEntry],
) -> dict[tuple[tuple[str, str], int], list[NewlyReadyEntry]]:
    """Group entries by their lane and priority."""
    levels: dict[tuple[tuple[str, str], int], list[NewlyReadyEntry]] = {}
    for spec_row, same_spec in groupby(entries, key=spec_row_of):
        levels.setdefault((spec_row.lane, spec_row.spec.priority), []).extend(same_spec)
    return levels
