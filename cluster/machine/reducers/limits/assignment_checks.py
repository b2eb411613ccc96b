"""Admission control: rechecks pauses, limits and worker resources when an assignment is applied.

The state may have changed since the leader proposed the assignment. An admitted job takes
everything that it needs at once, and a refused job takes nothing.

The single jobs of one log entry usually belong to several tasks of a few queues. Admission
therefore checks the first job of each queue, and notes how many more starts all checked limits
allow. It only counts further jobs until that number is used up, and then checks again. The rate
limiters get these starts afterwards, in their original order. So the state equals that of a check
for each job, and the shortcut needs no feature level. A task with its own limit has its own check.
Limit keys, durable functions that have begun, and low rates without a burst are checked for each
job.
"""

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_18
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.feature_level_support import LEVEL_6, LEVEL_10
from cluster.machine.reducers.limits import budgets
from cluster.machine.reducers.limits.circuit_breakers import passes_breakers
from cluster.machine.reducers.queues.notification_counts import notifications_in
from cluster.machine.reducers.queues.window_exemptions import passes_windows
from cluster.machine.state import State
from cluster.machine.stored.declared_limits.index import Lane
from cluster.machine.stored.jobs.requirements import Wants, meets_requirements
from cluster.machine.stored.jobs.storage.rows import Job, SpecRow
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, KeyUsage, SubjectCosts
from cluster.machine.stored.limits.rows import DEBT_MAX_NS, MS_NS, Limit, LimitSubject, Rate
from cluster.machine.stored.locks.tables.lock_holders import retained_subject
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.stored.tenants.task_names import tenant_task_name
from cluster.machine.tables import Tables

type LimitScope = str | Lane  # see `limit_scope`

_name_of, _running_of = attrgetter("name"), attrgetter("running")


def admission_filter(
    state: State, job_count: int, over_budget: dict[int, str] | None = None
) -> _Admission | None:
    """Return the filter that decides which jobs of one command may start. Returns None if there are
    no pauses, limits or keys, so that all may. `over_budget` gets the error message of each refused
    job that a budget fails."""
    tables = state.tables
    has_gates = tables.controls.has_pauses or len(tables.limits) or tables.breakers.open
    if has_gates or tables.job_keys.jobs or tables.limits.has_tasks_in_code:
        return _Admission(state, job_count, {} if over_budget is None else over_budget)
    return None


def consecutive_runs(ids: Sequence[int]) -> Iterator[Sequence[int]]:
    """Split ids into runs of consecutive numbers."""
    first = 0
    for index in range(1, len(ids) + 1):
        if index == len(ids) or ids[index] != ids[index - 1] + 1:
            yield ids[first:index]
            first = index


class LimitCheck(NamedTuple):
    """One limit that applies to a job, with the data needed to check it. `running` jobs count
    against `subject` now, and the job counts as `cost` starts under the rate limit."""

    limit: Limit
    subject: LimitSubject
    running: int
    cost: int = 1

    @property
    def is_temporary(self) -> bool:
        """Whether this stands for an open breaker or a retained place, and no configured limit."""
        return self.subject.kind in ("breaker", "retained")

    def without_rate_cost(self) -> LimitCheck:
        """Return this demand for a resumed function, which does not count against rate limits."""
        return self if self.subject.kind == "breaker" else self._replace(cost=0)

    def headroom(self, tables: Tables, now_ns: int) -> int:
        """Return how many jobs with this demand may start now."""
        if not self.limit.rate.count:
            return self.limit.headroom(self.running, now_ns, now_ns, self.cost)
        free_ns = tables.starts.free_ns(self.subject, self.limit.rate)
        return self.limit.headroom(self.running, free_ns, now_ns, self.cost)


class Exemptions(NamedTuple):
    """What does not hold back a pending durable function.

    * `from_rates`: it resumes, which is no start.
    * `from_breakers`: it only runs undos or clean-up.
    * `from_retained`: it is one of the `LockHolders`. It also passes the places that others retain,
      which it can meet after a stall or a change of limits. So no two holders wait for each other.
    * `from_windows`: see `window_exemptions`. This also applies to jobs that are no functions.
    """

    from_rates: bool = False
    from_breakers: bool = False
    from_retained: bool = False
    from_windows: bool = False

    def apply(self, checks: list[LimitCheck]) -> list[LimitCheck]:
        """Return what remains of these checks for the function."""
        if self.from_breakers:
            checks = without_breakers(checks)
        if self.from_retained:
            checks = without_retained(checks)
        return [each.without_rate_cost() for each in checks] if self.from_rates else checks


NO_EXEMPTIONS = Exemptions()


def exemptions_of(state: State, job_id: int) -> Exemptions:
    tables = state.tables
    job = tables.jobs.row(job_id) if job_id in tables.functions.by_job else None
    from_windows = bool(tables.controls.windowed) and passes_windows(tables, job_id)
    if job is None:
        return Exemptions(from_windows=True) if from_windows else NO_EXEMPTIONS
    holder = tables.lock_holders.by_job.get(job_id)
    return Exemptions(
        from_rates=tables.functions.is_resuming(job_id, job.attempt, state.level),
        from_breakers=passes_breakers(state, job_id),
        from_retained=holder is not None and not holder.only_locks,
        from_windows=from_windows,
    )


def has_full_limit(checks: list[LimitCheck]) -> bool:
    """Return whether one of the checks is at its concurrency limit."""
    for check in checks:  # noqa: SIM110 - a generator would double the Python calls
        if check.limit.is_full(check.running):
            return True
    return False


def limit_checks(tables: Tables, lane: tuple[str, str]) -> list[LimitCheck]:
    """Return the limits and open breakers that apply to a queue and task, including the
    tenant's."""
    limits = tables.limits
    found: list[LimitCheck] = []
    if (limit := limits.queues.get(lane[0])) is not None and not tables.controls.spares(lane):
        queue = tables.queues.get(lane[0])
        running = queue.running if queue is not None else 0
        if queue is not None and queue.notification_specs and tables.controls.spares_notifications:
            running -= notifications_in(tables, queue).running
        found.append(LimitCheck(limit, limit.subject, running))
    if limits.tasks or limits.has_tasks_in_code or tables.breakers.open:
        found += _task_checks(tables, lane)
    if limits.tenants:
        tenant, dot, _ = lane[0].partition(".")
        if dot and (limit := limits.tenants.get(tenant)) is not None:
            found.append(LimitCheck(limit, limit.subject, tables.tenants_running[tenant]))
    if tables.lock_holders.by_place:
        found += _retained_places(tables, found)
    return found


def limit_scope(tables: Tables, lane: Lane) -> LimitScope:
    """Return the lane's queue, or the lane itself if it has limits or an exemption of its own.
    Lanes with the same scope have the same `limit_checks`."""
    limits = tables.limits
    any_task_is_limited = limits.tasks or limits.has_tasks_in_code or tables.breakers.open
    if lane == NOTIFICATION_LANE or (any_task_is_limited and _task_checks(tables, lane)):
        return lane
    return lane[0]


def _task_checks(tables: Tables, lane: tuple[str, str]) -> list[LimitCheck]:
    limits = tables.limits
    found: list[LimitCheck] = []
    if (limit := limits.tasks.get(lane[1])) is not None:
        task = tables.task_names.get(lane[1])
        found.append(LimitCheck(limit, limit.subject, task.running if task is not None else 0))
    if tables.breakers.open:
        found += _probe_demands(tables, LimitSubject("breaker", lane[1]))
    if limits.has_tasks_in_code and (subject := tables.declared_limits.of_lane(lane).task):
        if (limit := limits.of_scoped(subject)) is not None:
            found.append(LimitCheck(limit, subject, tables.declared_limits.runs(subject)))
        found += _probe_demands(tables, LimitSubject("breaker", subject.name))
    if limits.knows_tenants and (limits.tenant_tasks or tables.breakers.open):
        tenant_task = tenant_task_name(lane)
        if (limit := limits.tenant_tasks.get(tenant_task)) is not None:
            found.append(LimitCheck(limit, limit.subject, tables.tenants_running[tenant_task]))
        found += _probe_demands(tables, LimitSubject("breaker", tenant_task))
    return found


def _retained_places(tables: Tables, checks: list[LimitCheck]) -> list[LimitCheck]:
    """Return a full limit for each of these limits of 1 whose place a pending function retains."""
    return [
        LimitCheck(Limit(*subject, concurrency=1), retained_subject(subject), running=1)
        for limit, subject, running, _ in checks
        if limit.concurrency == 1 and not running and place_holders(tables, subject)
    ]


def place_holders(tables: Tables, place: LimitSubject) -> list[int]:
    """Return the functions that keep other jobs out of this limit's only place."""
    job_ids = sorted(tables.lock_holders.by_place.get(place, ()))
    if place.kind == "key":
        return job_ids
    return [job_id for job_id in job_ids if not _is_stalled(tables, job_id, place)]


def _is_stalled(tables: Tables, job_id: int, place: LimitSubject) -> bool:
    """Return whether a function waits indefinitely for something that need not hold back the other
    jobs of its task, queue or tenant. One bad record or dead host must not block them all."""
    job = tables.jobs[job_id]
    lane = job.spec_row.lane
    if job_id in tables.functions.declarations.diverged or tables.controls.holds(lane):
        return True
    checks = key_limit_checks(tables, tables.declared_limits.asks_of(job))
    if place.kind != "task":
        checks += _task_checks(tables, lane)
    return any(check.limit.paused_ms or check.subject.kind == "breaker" for check in checks)


def _probe_demands(tables: Tables, subject: LimitSubject) -> list[LimitCheck]:
    """Return the demand of an open circuit breaker, which allows one probe job at a time."""
    row = tables.breakers.open.get(subject)
    return [] if row is None else [LimitCheck(row.limit, subject, int(row.is_probed))]


def key_limit_checks(tables: Tables, asks: SubjectCosts) -> list[LimitCheck]:
    """Return the limits and open breakers that apply to a job with these keys. For declared limits,
    `asks` must come from `DeclaredLimits`."""
    limits = tables.limits
    found = [
        LimitCheck(limit, subject, tables.job_keys.runs(subject), cost)
        for subject, cost in (asks if limits.keys or limits.has_keys_in_code else ())
        if (limit := limits.of_key(subject)) is not None
    ]
    if limits.retained_keys:
        found += _retained_places(tables, found)
    for subject, _ in asks if tables.breakers.open else ():
        found += _probe_demands(tables, LimitSubject("breaker", subject.name, subject.value))
    return found


def job_limit_checks(tables: Tables, lane: tuple[str, str], asks: SubjectCosts) -> list[LimitCheck]:
    """Return all limits and open breakers that apply to a job of this lane with these keys."""
    asks = tables.declared_limits.with_scoped(lane, asks)
    return limit_checks(tables, lane) + key_limit_checks(tables, asks)


def without_breakers(checks: list[LimitCheck]) -> list[LimitCheck]:
    return [check for check in checks if check.subject.kind != "breaker"]


def without_retained(checks: list[LimitCheck]) -> list[LimitCheck]:
    return [check for check in checks if check.subject.kind != "retained"]


def resumes_under_rate(state: State, job_id: int) -> bool:
    """Return whether a job is a resuming function, whose rate limits hold back only other jobs."""
    tables = state.tables
    job = tables.jobs.row(job_id) if job_id in tables.functions.by_job else None
    if job is None or not tables.functions.is_resuming(job.id, job.attempt, state.level):
        return False
    checks = job_limit_checks(tables, job.spec_row.lane, tables.job_keys.asks(job.id))
    return any(check.limit.rate.count for check in without_breakers(checks))


def worker_can_run(tables: Tables, worker_id: int, wants: Wants) -> bool:
    """Return whether the worker has the labels and free resources that a job requires."""
    labels = tables.workers[worker_id].spec.labels
    return (
        meets_requirements(labels, wants)
        and tables.job_keys.reservations.jobs_that_fit(worker_id, labels, wants) > 0
    )


def _allows_bursts(check: LimitCheck) -> bool:
    """Return whether each start after the first only adds one interval to this limit's debt."""
    rate = check.limit.rate
    return not rate.count or not (
        check.subject.kind == "breaker" or rate.is_single or rate.tolerance_ns >= DEBT_MAX_NS
    )


class _Admission:
    """Admits the jobs of one command. The caller starts each admitted job before it asks about the
    next, and calls `record_repeats` at the end.

    Fast path: the first job of a `limit_scope` is checked, and recorded in the rate limiters. While
    all checked limits surely have room, further jobs of that scope are only counted.
    """

    def __init__(self, state: State, job_count: int, over_budget: dict[int, str]) -> None:
        self._over_budget = over_budget
        self._state = state
        self._tables = tables = state.tables
        self._now_ns = state.now_ms * MS_NS
        self._can_stop_all = state.level >= LEVEL_6
        self._skips_zero_cost = state.level >= LEVEL_10
        self._records_each_start = state.level >= LEVEL_16
        self._has_pauses = tables.controls.has_pauses
        self._key_rows = tables.job_keys.jobs
        limits = tables.limits
        self._has_lane_limits = bool(
            limits.queues
            or limits.tasks
            or limits.tenants
            or limits.tenant_tasks
            or limits.has_tasks_in_code
            or tables.breakers.open
        )
        self._unlimited_lanes: set[Lane] = set()
        # Fast path: key limits restrict only concurrency, so comparing counters suffices.
        self._only_concurrency_limits = not tables.breakers.open and not limits.keys_need_checks
        self._shares_checks = job_count > 1 and state.uses_fast_paths
        self._checked: dict[LimitScope, list[LimitSubject]] = {}  # with the subjects of their rates
        self._room = 0  # Invariant: each limit of a checked scope allows so many further starts.
        self._rates: dict[LimitSubject, Rate] = {}
        self._repeats: list[LimitSubject] = []  # the starts that the rate limiters lack, in order

    def has_rate_limit(self, lane: tuple[str, str]) -> bool:
        """Return whether the lane's starts are recorded. Each record also prunes the table, so
        admitting such rows together would leave another state than admitting one after another."""
        checks = limit_checks(self._tables, lane) if self._has_lane_limits else ()
        return any(check.limit.rate.count for check in checks)

    def admits(self, job: Job, worker_id: int) -> bool:
        """Admit one job."""
        lane = job.spec_row.lane
        if self._has_pauses and self._is_paused(lane):
            return False
        if not self._has_lane_limits or lane in self._unlimited_lanes:
            return job.id not in self._key_rows or self._admit_one_by_keys(job, worker_id)
        rated = self._checked.get(limit_scope(self._tables, lane)) if self._room else None
        if rated is None or job.id in self._tables.functions.by_job:
            return self._check_and_admit(job, worker_id)
        if job.id in self._key_rows and not self._admit_one_by_keys(job, worker_id):
            return False
        self._room -= 1
        self._repeats += rated
        return True

    def _check_and_admit(self, job: Job, worker_id: int) -> bool:
        """The plain path for one job. Further jobs of its scope may share the check."""
        if self._repeats:
            self.record_repeats()
        tables = self._tables
        lane = job.spec_row.lane
        checks = self._lane_checks(lane, (job.id,))
        room = self._room or COUNT_MAX
        for check in checks:
            if not (headroom := check.headroom(tables, self._now_ns)):
                return False
            room = min(room, headroom)
        if job.id in self._key_rows and not self._admit_one_by_keys(job, worker_id):
            return False
        self._record_starts(checks, (job.id,))
        if self._shares_checks:
            self._share(job, checks, room - 1)
        return True

    def _share(self, job: Job, checks: list[LimitCheck], room: int) -> None:
        """Let up to `room` further jobs start without a check."""
        if not self._room:
            self._checked.clear()
        self._room = room
        if job.id not in self._tables.functions.by_job and all(map(_allows_bursts, checks)):
            rates = {each.subject: each.limit.rate for each in checks if each.limit.rate.count}
            self._rates |= rates
            self._checked[limit_scope(self._tables, job.spec_row.lane)] = [*rates]

    def record_repeats(self) -> None:
        """Bring the rate limiters up to date with the jobs that have shared a check."""
        if self._repeats:
            self._tables.starts.repeat(self._rates, self._repeats, self._now_ns)
            self._repeats = []

    def __call__(
        self, spec_row: SpecRow, ids: Sequence[int], worker_ids: Sequence[int]
    ) -> Sequence[int]:
        """Admit jobs of one spec, and return the ids that may start."""
        lane = spec_row.lane
        if self._has_pauses and self._is_paused(lane):
            return ()
        self.record_repeats()
        self._room = 0
        checks = self._lane_checks(lane, ids) if self._has_lane_limits else []
        has_rate = any(check.limit.rate.count for check in checks)
        if len(ids) > 1 and self._records_each_start and has_rate:
            return self._admit_as_rows(lane, checks, ids, worker_ids)
        admitted = self._admit_together(lane, checks, ids, worker_ids)
        if admitted and checks:
            self._record_starts(checks, admitted)
        return admitted

    def _is_paused(self, lane: Lane) -> bool:
        controls = self._tables.controls
        return controls.holds(lane) or (self._can_stop_all and controls.is_globally_paused(lane))

    def _lane_checks(self, lane: Lane, ids: Sequence[int]) -> list[LimitCheck]:
        """Return the limits of a lane that apply to these jobs."""
        if lane in self._unlimited_lanes:
            return []
        checks = limit_checks(self._tables, lane)
        if not checks:
            self._unlimited_lanes.add(lane)
        elif ids[0] in self._tables.functions.by_job and len(ids) == 1:
            return exemptions_of(self._state, ids[0]).apply(checks)
        return checks

    def _admit_together(
        self, lane: Lane, checks: list[LimitCheck], ids: Sequence[int], worker_ids: Sequence[int]
    ) -> Sequence[int]:
        """Admit the jobs that fit. The caller records their starts under the lane's rates."""
        headroom = len(ids)
        for check in checks:
            headroom = min(headroom, check.headroom(self._tables, self._now_ns))
        if self._key_rows and not self._key_rows.keys().isdisjoint(ids):
            return self._admit_by_keys(lane, ids, worker_ids, headroom)
        return ids[:headroom] if headroom < len(ids) else ids

    def _admit_as_rows(
        self, lane: Lane, checks: list[LimitCheck], ids: Sequence[int], worker_ids: Sequence[int]
    ) -> list[int]:
        """Admit the jobs of a block, and leave the rate limiters exactly as rows would."""
        admitted: list[int] = []
        are_alike = self._are_starts_alike(checks, ids)
        for end, (job_id, worker_id) in enumerate(zip(ids, worker_ids, strict=True), 1):
            if not all(check.headroom(self._tables, self._now_ns) for check in checks):
                break
            has_keys = job_id in self._key_rows
            if has_keys and not self._admit_by_keys(lane, (job_id,), (worker_id,), 1):
                continue
            self._record_starts(checks, (job_id,))
            admitted.append(job_id)
            checks = [LimitCheck(each.limit, each.subject, each.running + 1) for each in checks]
            if are_alike:
                rest = self._admit_together(lane, checks, ids[end:], worker_ids[end:])
                rates = {each.subject: each.limit.rate for each in checks if each.limit.rate.count}
                self._tables.starts.repeat(rates, [*rates] * len(rest), self._now_ns)
                return [job_id, *rest]
        return admitted

    def _are_starts_alike(self, checks: list[LimitCheck], ids: Sequence[int]) -> bool:
        """Return whether each start after the first only adds one interval to the lane's debts."""
        if not (self._only_concurrency_limits or self._key_rows.keys().isdisjoint(ids)):
            return False
        return all(map(_allows_bursts, checks))

    def _admit_one_by_keys(self, job: Job, worker_id: int) -> bool:
        return bool(self._admit_by_keys(job.spec_row.lane, (job.id,), (worker_id,), 1))

    def _admit_by_keys(
        self, lane: Lane, ids: Sequence[int], worker_ids: Sequence[int], headroom: int
    ) -> Sequence[int]:
        """Admit up to `headroom` jobs under their key limits, count them as running and return
        their ids."""
        rows = list(map(self._key_rows.get, ids))
        if 1 < len(ids) <= headroom and self._all_have_room(lane, rows):
            for row in rows:
                row.running += 1  # type: ignore[union-attr]
            return ids
        tables = self._tables
        limits = tables.limits
        scoped_names = tables.declared_limits.of_lane(lane).keys if limits.has_keys_in_code else {}
        admitted: list[int] = []
        for job_id, row, worker_id in zip(ids, rows, worker_ids, strict=True):
            if len(admitted) >= headroom:
                break
            if row is None:
                pass
            elif not self._only_concurrency_limits or row.wants is not None:
                if not self._try_admit(lane, row, job_id, worker_id):
                    continue
                tables.job_keys.begin_attempt(row, worker_id)
            elif (
                type(row) is KeyUsage
                and not scoped_names
                and row.running < limits.key_concurrency.get(row.name, COUNT_MAX)
            ):
                row.running += 1  # the common case
            else:
                places = row.places_under(scoped_names)
                if not limits.allows_one_more(places):
                    continue
                for usage in places:
                    usage.running += 1
            admitted.append(job_id)
        return admitted

    def _all_have_room(self, lane: Lane, rows: list[KeyRow | None]) -> bool:
        """Return whether each job has one key, all values differ, and none is at its limit. This is
        the common case, and checking it in bulk is five times faster."""
        if not self._only_concurrency_limits or self._tables.declared_limits.of_lane(lane).keys:
            return False
        if set(map(type, rows)) != {KeyUsage} or len(set(rows)) < len(rows):
            return False
        concurrency_of = self._tables.limits.key_concurrency.get
        lowest_limit = min(
            [concurrency_of(name, COUNT_MAX) for name in dict.fromkeys(map(_name_of, rows))]
        )
        return bool(max(map(_running_of, rows)) < lowest_limit)

    def _try_admit(self, lane: Lane, row: KeyRow, job_id: int, worker_id: int) -> bool:
        tables = self._tables
        self.record_repeats()
        if row.wants is not None and not worker_can_run(tables, worker_id, row.wants):
            return False
        limit_demands = key_limit_checks(tables, tables.declared_limits.with_scoped(lane, row.asks))
        exemptions = NO_EXEMPTIONS
        if job_id in tables.functions.by_job:
            exemptions = exemptions_of(self._state, job_id)
            limit_demands = exemptions.apply(limit_demands)
        if not all(demand.headroom(tables, self._now_ns) for demand in limit_demands):
            return False
        if tables.limits.budget_calendars and not self._charge_budgets(lane, job_id):
            return False
        self._record_starts(limit_demands, (job_id,))
        if job_id in tables.functions.declarations.by_job and not exemptions.from_rates:
            self._note_further_start(job_id)
        if tables.limits.has_keys_in_code:
            tables.declared_limits.count_keys(lane, (job_id,), +1)
        return True

    def _charge_budgets(self, lane: Lane, job_id: int) -> bool:
        """Charge a job that nothing else holds back. Return False if a budget refuses it."""
        closed = budgets.closed_budgets(self._state, lane, job_id)
        if not closed:
            budgets.charge_start(self._state, lane, job_id)
        elif failing := [check for check in closed if check.fails_jobs]:
            self._over_budget[job_id] = budgets.spent_text(failing[0])
        elif (turn := self._tables.lock_queues.get(job_id)) is not None:
            self._state.locks_changed |= dict.fromkeys(turn.locks)  # It must let others pass.
        return not closed

    def _note_further_start(self, job_id: int) -> None:
        """A durable function's next report also replaces the estimate of this start."""
        tables = self._tables
        job = self._tables.jobs.row(job_id)
        if self._state.level >= LEVEL_18 and job is not None:
            tables.job_keys.charges.add(
                job, [(key, key.cost) for key in tables.job_keys.of(job_id)]
            )

    def _record_starts(self, limit_demands: list[LimitCheck], admitted: Sequence[int]) -> None:
        """Record these starts in the rate limiters. Under an open breaker the first job becomes the
        probe. From level 10 on, a start with cost 0 is not recorded. Below that level,
        recording it raises if there is no debt, on all members alike."""
        tables = self._tables
        for limit, subject, _, cost in limit_demands:
            if limit.rate.count and (cost or not self._skips_zero_cost):
                if tables.starts.record(subject, limit.rate, cost * len(admitted), self._now_ns):
                    tables.job_keys.freed.append(subject)
                if subject.kind == "breaker":
                    tables.breakers.start_probe(subject, admitted[0])
