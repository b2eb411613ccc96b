"""A discrete-time simulation that predicts when waiting work will start and finish.

`run` takes a `ModelInput` (the input) and returns an `Answer`. The model tracks each `Kind` of job
in bulk instead of single jobs, so a million jobs cost no more than a thousand.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Sequence
from heapq import heapify, heappop, heapreplace
from itertools import accumulate

from msgspec import Struct

# -- model input -----------------------------------------------------------------------------------
# The input of a forecast. Its objects refer to each other by their index in the `ModelInput`
# lists.
#
# Times are in milliseconds from the start of the forecast, and negative for the past.

ENDLESS = math.inf


class Pool(Struct, frozen=True):
    """Workers that take the same jobs. `changes` lists future slot counts as (time, slots)."""

    name: str
    slots: int
    workers: int = 0
    changes: tuple[tuple[float, float], ...] = ()


class Limit(Struct, frozen=True):
    """A concurrency or rate limit. `jobs` may run at once, and one may start every `interval_ms`,
    with a burst allowance of `tolerance_ms`. `gate` names the dispatcher's gate for it."""

    gate: str
    jobs: float = ENDLESS
    interval_ms: float = 0.0
    tolerance_ms: float = 0.0
    free_ms: float = 0.0  # Earlier starts have used up the rate until then.


class Share(Struct, frozen=True):
    """The weight of a tenant or queue in fair sharing."""

    weight: int = 1


class Kind(Struct, frozen=True):
    """A class of jobs that the dispatcher treats identically.

    `runs_ms` are equally likely run times. `gate`, if set, blocks the jobs for the whole forecast.
    The fraction `again` of the attempts is retried after `pause_ms`.
    """

    queue: str
    task: str
    priority: float
    runs_ms: tuple[float, ...]
    pools: tuple[int, ...] = ()
    limits: tuple[tuple[int, int], ...] = ()  # (limit, cost of one start)
    gate: str = ""
    tenant: int = -1  # index in `ModelInput.shares`; -1: no fair sharing
    share: int = -1
    again: float = 0.0
    pause_ms: float = 0.0


class JobCohort(Struct, frozen=True):
    """A number of jobs of one kind that become due at the same time."""

    kind: int
    jobs: int
    due_ms: float
    part: int = -1


class Running(Struct, frozen=True):
    """Jobs that have run for `ran_ms` and need another `left_ms`. `pool` is -1 if their worker is
    gone."""

    kind: int
    pool: int
    left_ms: float
    jobs: int = 1
    part: int = -1
    ran_ms: float = 0.0


class Part(Struct):
    """A group of jobs whose overall end is forecast: a run of a schedule, or a step of a workflow.

    Its `lots` become due when all parts in `after` have ended, and not before `due_ms`. `jobs`
    counts its jobs that already wait or run. If `is_prompt` is true, dependent parts start in the
    same simulation step. Otherwise a chain of short parts would seem to take minutes.
    """

    after: tuple[int, ...] = ()
    lots: tuple[tuple[int, int], ...] = ()  # (kind, number of jobs)
    due_ms: float = 0.0
    lasts_ms: float = 0.0  # the duration of a part that only waits
    jobs: int = 0
    is_prompt: bool = False


class ModelInput(Struct):
    """The complete input of a forecast, which covers the next `horizon_ms`."""

    horizon_ms: float
    kinds: list[Kind]
    pools: list[Pool]
    limits: list[Limit]
    lots: list[JobCohort]
    running: list[Running]
    parts: list[Part]
    shares: list[Share]


# -- completion time -------------------------------------------------------------------------------
# Estimates when the last of many jobs ends, from the distribution of their run times.
#
# Simulating run times in a fixed order would be too optimistic, because a long job may start late.

SEARCH_ITERATIONS = 24  # iterations of the binary search
TAIL = 4  # The tail is extrapolated from this many of the longest run times, and those before them.
GROWTH_MAX = 4.0
MIDDLE = 0.57  # the quantile near the mean; means of consecutive steps add up
NINE_OF_TEN = 0.9
DEVIATIONS = 1.28  # standard deviations to the 90th percentile


class StartedJobs(Struct):
    """A number of jobs that started at time `at`, with sorted, equally likely run times.

    `varies` is the variance of a job's total time, including retries, divided by its squared
    mean.
    """

    at: float
    jobs: int
    runs: Sequence[float]
    varies: float = 0.0


def last_end(begun: Sequence[StartedJobs], part: float = MIDDLE) -> float:
    """Return the time by which all jobs have ended with probability `part`."""
    low = min(each.at + each.runs[0] for each in begun)
    high = max(each.at + 2 * each.runs[-1] + _Tail(each.runs).longest(each.jobs) for each in begun)
    for _ in range(SEARCH_ITERATIONS):
        middle = (low + high) / 2
        logarithm = sum(each.jobs * _log_ended(each.runs, middle - each.at) for each in begun)
        if logarithm < math.log(part):
            low = middle
        else:
            high = middle
    return low


def p90_delay(begun: Sequence[StartedJobs]) -> float:
    """Return how much later than expected (`last_end`) the last of these jobs ends at the 90th
    percentile. This includes the uncertain start of jobs that waited for the others."""
    longest = last_end(begun, NINE_OF_TEN) - last_end(begun)
    jobs = sum(each.jobs for each in begun)
    squares = sum(each.varies * each.jobs for each in begun) / jobs**2
    waited = max(each.at for each in begun) - min(each.at for each in begun)
    return math.hypot(longest, DEVIATIONS * waited * squares**0.5)


def varies(runs: Sequence[float], again: float) -> float:
    """Return the variance of a job's total run time, including retries, divided by its squared
    mean. `again` is the fraction of attempts that are retried."""
    mean = sum(runs) / len(runs)
    return (1 - again) * sum((run / mean - 1) ** 2 for run in runs) / len(runs) + again


def two_attempts_distribution(runs: Sequence[float]) -> list[float]:
    """Return the distribution of the total time of two attempts, with as many samples as `runs`."""
    both = sorted(first + second for first in runs for second in runs)
    return both[len(runs) // 2 :: len(runs)]


def _log_ended(runs: Sequence[float], after: float) -> float:
    """Return the logarithm of the fraction of jobs that have ended after this time."""
    count = len(runs)
    place = bisect_right(runs, after)
    if place == count:
        return math.log1p(-_Tail(runs).left(after) / (2 * count))
    if not place:
        return -math.inf
    before, following = runs[place - 1], runs[place]
    part = (after - before) / (following - before)
    return math.log((place - 0.5 + part) / count)


class _Tail:
    """Extrapolates the distribution of run times beyond the longest sample.

    The gap between the longest samples shows how much longer a run gets when it is nine times
    rarer. Each further factor of nine adds that time again, or more if the tail is heavy.
    """

    def __init__(self, runs: Sequence[float]) -> None:
        count = len(runs)
        back = min(TAIL, count - 1)
        self._last, self._rarer = runs[-1], math.log(2 * back + 1)
        self._step, self._growth = runs[-1] - runs[-1 - back], 1.0
        before = ((2 * back + 1) ** 2 - 1) // 2  # more common by the same factor
        if self._step and before < count:
            earlier = runs[-1 - back] - runs[-1 - before]
            self._growth = min(max(self._step / max(earlier, 1e-9), 1.0), GROWTH_MAX)

    def left(self, after: float) -> float:
        """Return the fraction of the runs beyond the longest sample that also take longer than
        `after`."""
        if not self._step:
            return 0.0
        steps, growth = (after - self._last) / self._step, self._growth
        if growth > 1:
            steps = math.log1p(steps * (1 - 1 / growth)) / math.log(growth)
        return math.exp(-steps * self._rarer)

    def longest(self, jobs: int) -> float:
        """Return a practical upper bound on how far the slowest of this many jobs exceeds the
        longest sampled run time."""
        if not self._step:
            return 0.0
        steps, growth = math.log(10 * (jobs + 1)) / self._rarer, self._growth
        return self._step * (steps if growth == 1 else (growth**steps - 1) / (1 - 1 / growth))


# -- simulation ------------------------------------------------------------------------------------
# The simulation loop of a forecast, which advances a `ModelInput` in fixed time steps.
#
# A step is about a thousandth of the horizon, and may contain many short jobs or a small part of a
# long one. So slots are fractional: a job that takes a step and a half occupies one slot, then half
# of one. An unused fraction is credited to the kind that could have used it, so rounding loses
# nothing.

STEPS_MAX, STEPS_MIN = 1_440, 240
WORK_MAX = 250_000  # budget for steps times kinds, which takes a second or two
SAMPLES = 96  # samples of each queue's backlog
TURN_PART = 8  # With fair sharing, one turn takes at most 1/TURN_PART of the free slots.


EPSILON = 1e-9
LATEST_STEP_WEIGHT = 0.2  # The weight of the latest step in the moving average of starts.
URGENT_MAX = 0.9  # cap on the fraction of freed slots that more urgent jobs take
URGENT_POWER = 1.3  # fitted to simulations of single jobs, with even and bursty arrivals


class QueueProjection(Struct):
    """The forecast for one queue. `waits` is its backlog at SAMPLES times and at the end.

    `empty_ms` is when the queue is first empty or, if it started empty, when it is empty again.
    """

    waiting: int = 0
    began: int = 0  # the initial backlog
    empty_ms: float | None = None
    most: int = 0
    most_ms: float = 0.0
    waits: list[int] = []
    held: Counter[str] = Counter()  # by gate: steps in which it blocked the first job


class Answer(Struct):
    """The result of a forecast. `ended_ms` is the end of each part, or None if it is beyond the
    horizon. With 90% probability a part ends at most `later_ms` after that, as far as the run times
    of its own jobs decide."""

    queues: dict[str, QueueProjection]
    ended_ms: list[float | None]
    later_ms: list[float]


class _Turn:
    """The weighted usage of a tenant or queue in fair sharing. It stays 0 for `NO_TURN`."""

    __slots__ = ("had", "part")

    def __init__(self, weight: float) -> None:
        self.had, self.part = 0.0, 1 / weight


NO_TURN = _Turn(ENDLESS)


class _WaitingLine:
    """The simulated queue of the waiting jobs of one kind."""

    __slots__ = (
        "carried_retries",
        "credit",
        "first",
        "kind",
        "limits",
        "lots",
        "next_run_time",
        "number",
        "pause",
        "pools",
        "queue",
        "runs",
        "runs_twice",
        "share",
        "sorted_runs",
        "tenant",
        "varies",
    )  # fmt: skip

    def __init__(self, kind: Kind, number: int, step_ms: float) -> None:
        self.kind, self.number = kind, number
        self.runs = [max(run_ms / step_ms, EPSILON) for run_ms in kind.runs_ms]
        self.sorted_runs = sorted(self.runs)
        self.varies = varies(self.runs, kind.again)
        self.runs_twice: list[float] = []  # computed when a job of a part is first retried
        # The mean fraction of a slot that a job uses in its first step.
        self.first = sum(min(run, 1.0) for run in self.runs) / len(self.runs)
        self.next_run_time = 0  # index of the next run time
        self.credit = 0.0
        self.carried_retries = kind.again  # fractional retries carried over to later attempts
        self.pause = kind.pause_ms / step_ms
        # Each lot is [due time, jobs, part, run time of the previous attempt].
        self.lots: deque[list[float]] = deque()
        self.limits: list[tuple[SlotCapacity, int]] = []
        self.pools: list[SlotCapacity] = []
        self.queue = QueueProjection()
        self.tenant = self.share = NO_TURN

    def draw(self, jobs: int) -> list[tuple[float, int]]:
        """Return (run time, count) pairs for this many jobs, cycling through the samples."""
        runs, count = self.runs, len(self.runs)
        each, rest = divmod(jobs, count)
        found = [(run, each) for run in runs] if each else []
        for place in range(self.next_run_time, self.next_run_time + rest):
            found.append((runs[place % count], 1))
        self.next_run_time = (self.next_run_time + rest) % count
        return found

    def end_distribution(self, at: float, jobs: int, ran: float) -> StartedJobs:
        """Return the distribution of the end times of jobs that start at `at`. For retries, `ran`
        is the duration of the failed attempt. Any job could have been the one to fail, so both
        attempts' run times count as uncertain."""
        if not ran:
            return StartedJobs(at, jobs, self.sorted_runs, self.varies)
        self.runs_twice = self.runs_twice or two_attempts_distribution(self.sorted_runs)
        return StartedJobs(at - ran, jobs, self.runs_twice, self.varies)

    def running_distribution(self, ran: float, left: float) -> StartedJobs:
        """Return the distribution of the remaining run time of jobs that have already run for
        `ran`. Its number of jobs is 0, and the caller adds to it."""
        longer = [run - ran for run in self.sorted_runs if run > ran > 0]
        return StartedJobs(0.0, 0, longer or [left], self.varies)

    def repeated(self, attempts: int) -> int:
        """Return how many of these attempts are retried."""
        self.carried_retries += attempts * self.kind.again
        found = int(self.carried_retries + EPSILON)
        self.carried_retries -= found
        return found


def run(outlook: ModelInput, more_slots: dict[int, int] | None = None) -> Answer:
    """Run a forecast. `more_slots` adds slots to pools, by index, and may be negative."""
    return _Simulation(outlook, more_slots or {}).run()


class _Simulation:
    def __init__(self, outlook: ModelInput, more_slots: dict[int, int]) -> None:
        self._outlook = outlook
        self._steps = max(min(WORK_MAX // (len(outlook.kinds) + 1), STEPS_MAX), STEPS_MIN)
        self._step_ms = outlook.horizon_ms / self._steps
        self._queues: dict[str, QueueProjection] = {}
        steps, step_ms = self._steps, self._step_ms
        self._pools = [
            SlotCapacity(max(pool.slots + more_slots.get(number, 0), 0), steps)
            for number, pool in enumerate(outlook.pools)
        ]
        for places, pool in zip(self._pools, outlook.pools, strict=True):
            before = float(pool.slots)
            for at_ms, slots in pool.changes:
                places.changes[min(max(int(at_ms / step_ms), 0), steps)] += slots - before
                before = slots
        self._slots = [max(accumulate(each.changes, initial=each.free)) for each in self._pools]
        self._limits = [SlotCapacity.of(limit, steps, step_ms) for limit in outlook.limits]
        self._is_rated = any(limit.interval for limit in self._limits)
        self._shares = [_Turn(each.weight) for each in outlook.shares]
        self._lines = [self._line(kind, place) for place, kind in enumerate(outlook.kinds)]
        self._waiting: set[int] = set()  # indexes of the kinds with waiting jobs
        self._coming: list[list[tuple[float, int, int, int, float]]] = [[] for _ in range(steps)]
        self._ends: list[list[int]] = [[] for _ in range(steps + 1)]  # parts by end step
        # The jobs of each part that have not started their final attempt.
        self._unstarted = [each.jobs + sum(jobs for _, jobs in each.lots) for each in outlook.parts]
        self._after = [len(each.after) for each in outlook.parts]
        self._then: dict[int, list[int]] = {}
        self._last = [0.0] * len(outlook.parts)
        self._least = [0.0] * len(outlook.parts)  # earliest end that the slots allow
        self._ended: list[float | None] = [None] * len(outlook.parts)
        self._later = [0.0] * len(outlook.parts)
        self._begun: dict[int, list[StartedJobs]] = {}  # started jobs, by part
        self._running: dict[tuple[int, int, int], StartedJobs] = {}  # by part, kind and start time

    def _line(self, kind: Kind, number: int) -> _WaitingLine:
        line = _WaitingLine(kind, number, self._step_ms)
        line.pools = [self._pools[each] for each in kind.pools]
        line.limits = [(self._limits[each], cost) for each, cost in kind.limits]
        line.queue = self._queues.setdefault(kind.queue, QueueProjection(waits=[], held=Counter()))
        line.tenant, line.share = (
            self._shares[each] if each >= 0 else NO_TURN for each in (kind.tenant, kind.share)
        )
        return line

    def run(self) -> Answer:
        outlook, steps, step_ms = self._outlook, self._steps, self._step_ms
        for number, part in enumerate(outlook.parts):
            for before in part.after:
                self._then.setdefault(before, []).append(number)
            if not part.after:  # Do this first, because a part without jobs left would end at once.
                self._begin(number, part, 0)
        for each in outlook.running:
            self._resume_running(each)
        for cohort in outlook.lots:
            due = cohort.due_ms / step_ms
            self._need(cohort.part, cohort.kind, cohort.jobs, max(due, 0.0))
            if cohort.jobs and due < steps:
                self._coming[max(int(due), 0)].append(
                    (due, cohort.kind, cohort.jobs, cohort.part, 0.0)
                )
        every = steps / SAMPLES
        sampled = 0
        for step in range(steps):
            self._turn(step)
            if step >= sampled * every:
                sampled += 1
                for queue in self._queues.values():
                    queue.waits.append(queue.waiting)
        for queue in self._queues.values():
            queue.waits.append(queue.waiting)
        return Answer(self._queues, self._ended, [each * step_ms for each in self._later])

    def _resume_running(self, each: Running) -> None:
        line, left = self._lines[each.kind], max(each.left_ms / self._step_ms, 0.0)
        places = [limit for limit, _ in line.limits]
        places += [self._pools[each.pool]] if each.pool >= 0 else []
        for place in places:
            place.free -= each.jobs
        self._occupy(places, 0, left, each.jobs, 0)
        ended = self._end_attempts(line, each.part, each.jobs, 0.0, left, 0)
        if each.part >= 0 and ended:
            ran = each.ran_ms / self._step_ms
            if (group := (each.part, each.kind, int(ran))) not in self._running:
                known = self._running[group] = line.running_distribution(ran, left)
                self._begun.setdefault(each.part, []).append(known)
            self._running[group].jobs += ended
        self._end(each.part, ended, left, 0)

    # -- a step ----------------------------------------------------------------------------------

    def _turn(self, step: int) -> None:
        for places in (self._pools, self._limits):
            for each in places:
                each.free += each.changes[step]
        queues = self._admit(step)
        if not step:
            for queue in self._queues.values():
                queue.began = queue.most = queue.waiting
        self._start_jobs(step)
        while self._ends[step]:
            queues += self._admit(step)
            self._start_jobs(step)
        for pool in self._pools if self._is_rated else ():
            pool.count()
        at_ms = step * self._step_ms
        for queue in queues:
            if queue.waiting > queue.most:
                queue.most, queue.most_ms = queue.waiting, at_ms
                if not queue.began:
                    queue.empty_ms = None
            elif not queue.waiting and queue.empty_ms is None:
                queue.empty_ms = at_ms

    def _admit(self, step: int) -> list[QueueProjection]:
        """Begin a simulation step: finish the tracked runs and workflow steps (parts) that end in
        it, and enqueue the jobs that become due. Return the queues with a backlog."""
        for part in self._ends[step]:  # The list grows during the loop.
            self._close(part, step)
        for due, kind, jobs, part, ran in sorted(self._coming[step]):
            line = self._lines[kind]
            line.lots.append([due, jobs, part, ran])
            line.queue.waiting += jobs
            self._waiting.add(kind)
        self._ends[step], self._coming[step] = [], []
        return [self._lines[number].queue for number in self._waiting]

    def _start_jobs(self, step: int) -> None:
        """Start waiting jobs in the dispatcher's order: by the tenant's fair share, then priority,
        the queue's fair share, and age."""
        lines = self._lines
        heap = [
            self._dispatch_order(lines[number])
            for number in self._waiting
            if not self._is_gated(number)
        ]
        heapify(heap)
        while heap:
            line = lines[heap[0][-1]]
            if not self._start_first(line, step):
                heappop(heap)
            elif line.lots:
                heapreplace(heap, self._dispatch_order(line))
            else:
                line.credit = 0.0
                self._waiting.discard(line.number)
                heappop(heap)

    def _is_gated(self, number: int) -> bool:
        line = self._lines[number]
        if line.kind.gate:
            line.queue.held[line.kind.gate] += 1
        return bool(line.kind.gate)

    @staticmethod
    def _dispatch_order(line: _WaitingLine) -> tuple[float, float, float, float, int]:
        priority, due = line.kind.priority, line.lots[0][0]
        return line.tenant.had, priority, line.share.had, due, line.number

    def _start_first(self, line: _WaitingLine, step: int) -> bool:
        """Start as many of the oldest waiting jobs of one kind as slots and limits allow. Return
        False if no more of that kind can start in this simulation step."""
        cohort = line.lots[0]
        jobs, room, gate = int(cohort[1]), ENDLESS, ""
        late = self._late(line) if self._is_rated else 0.0
        for limit, cost in line.limits:
            if limit.free < room:
                room, gate = limit.free, limit.gate
            if (starts := limit.starts(step, cost, late)) < jobs:
                jobs, gate = int(starts), limit.gate
        if room <= EPSILON or not jobs:
            line.queue.held[gate] += 1
            return False
        pool = next((each for each in line.pools if each.free > EPSILON), None)
        if pool is None:
            return False
        room = min(room, pool.free)
        if line.kind.tenant >= 0 or line.kind.share >= 0:
            room = min(room, max(room / TURN_PART, 1.0))
        budget = room + line.credit
        able = int(budget / line.first + EPSILON)
        if able < jobs:
            jobs, taken = able, room
            line.credit = budget - able * line.first
        else:
            taken = max(jobs * line.first - line.credit, 0.0)
            line.credit = 0.0
        places = [pool, *(limit for limit, _ in line.limits)]
        for place in places:
            place.free -= taken
            place.changes[step + 1] += taken
        if jobs:
            pool.begun[line.kind.priority, line.number] += jobs
            for limit, cost in line.limits:
                limit.start(step, jobs, cost, late)
            self._record_starts(line, places, jobs, step)
        return True

    @staticmethod
    def _late(line: _WaitingLine) -> float:
        """Return how long a job waits for a slot once its rate limit lets it start."""
        own = line.kind.priority, line.number
        return min((each.wait(own) for each in line.pools), default=0.0)

    def _record_starts(
        self, line: _WaitingLine, places: list[SlotCapacity], jobs: int, step: int
    ) -> None:
        cohort = line.lots[0]
        part, worked = int(cohort[2]), 0.0
        for lasts, count in line.draw(jobs):
            worked += lasts * count
            if lasts > 1:
                self._occupy(places, step + 1, lasts - 1, count, count)
            # A job that has just become due starts at its due time.
            begun = cohort[0] if cohort[0] > step - 1 else step
            ended = self._end_attempts(line, part, count, begun, lasts, step)
            if part >= 0 and ended:
                ends, others = (
                    line.end_distribution(begun, ended, cohort[3]),
                    self._begun.setdefault(part, []),
                )
                if others and others[-1].at == ends.at and others[-1].runs is ends.runs:
                    others[-1].jobs += ended  # Merging speeds up `last_end`.
                else:
                    others.append(ends)
                self._end(part, ended, begun + lasts, step)
        for turn in (line.tenant, line.share):
            turn.had += worked * turn.part
        line.queue.waiting -= jobs
        cohort[1] -= jobs
        if not cohort[1]:
            line.lots.popleft()

    def _occupy(
        self, places: list[SlotCapacity], step: int, lasts: float, jobs: int, taken: int
    ) -> None:
        """Schedule the release of the slots and concurrency that jobs hold for `lasts` simulation
        steps from `step` on. `taken` is the capacity that still has to be deducted at `step`."""
        whole = int(lasts)
        first, second = min(step + whole, self._steps), min(step + whole + 1, self._steps)
        part = lasts - whole
        for place in places:
            changes = place.changes
            changes[min(step, self._steps)] -= taken
            changes[first] += jobs * (1 - part)
            changes[second] += jobs * part

    def _end_attempts(
        self, line: _WaitingLine, part: int, jobs: int, at: float, lasts: float, step: int
    ) -> int:
        """Schedule the retries among these attempts, and return how many attempts are final."""
        if again := line.repeated(jobs) if line.kind.again else 0:
            due = max(at + lasts + line.pause, step + 1)
            if due < self._steps:
                self._coming[int(due)].append((due, line.number, again, part, lasts))
        return jobs - again

    # -- parts -----------------------------------------------------------------------------------

    def _end(self, part: int, jobs: int, at: float, step: int) -> None:
        """Record that some jobs of a tracked group (a part) end at `at`. Once all its jobs have
        started, schedule the group's end.

        That end comes from the distribution and not from the drawn run times, because any of the
        jobs may run longest.
        """
        if part < 0:
            return
        self._unstarted[part] -= jobs
        self._last[part] = max(self._last[part], at)
        if self._unstarted[part] or self._after[part]:
            return
        if begun := self._begun.pop(part, None):
            self._later[part] = math.hypot(self._later[part], p90_delay(begun))
            self._last[part] = last_end(begun)
        last = self._last[part] = max(self._last[part], self._least[part])
        if last < self._steps:
            delay = not self._outlook.parts[part].is_prompt
            self._ends[max(int(last), step) + delay].append(part)

    def _need(self, part: int, kind: int, jobs: int, due: float) -> None:
        """Set the earliest time at which a group of jobs (a part) can end: its due time, plus its
        total run time divided by the slots. A time step starts all its jobs at once, so the
        simulation alone would end the part too early."""
        if part >= 0 and self._outlook.parts[part].is_prompt:
            line = self._lines[kind]
            slots = sum(self._slots[each] for each in line.kind.pools)
            if 0 < slots < jobs:
                lasts = jobs * sum(line.runs) / len(line.runs) / slots
                self._least[part] = max(self._least[part], due + lasts)

    def _close(self, number: int, step: int) -> None:
        """Record the end time of a tracked group of jobs (a part), such as a workflow step, and
        begin the groups that waited only for it."""
        self._ended[number] = self._last[number] * self._step_ms
        for follower in self._then.get(number, ()):
            self._after[follower] -= 1
            self._last[follower] = max(self._last[follower], self._last[number])
            self._later[follower] = max(self._later[follower], self._later[number])
            if not self._after[follower]:
                self._begin(follower, self._outlook.parts[follower], step)

    def _begin(self, number: int, part: Part, step: int) -> None:
        """Make the jobs of a tracked group (a part) due once its dependencies have ended. A part
        without jobs only waits for its `lasts_ms`."""
        due = max(part.due_ms / self._step_ms, self._last[number], 0.0)
        for kind, jobs in part.lots:
            self._need(number, kind, jobs, due)
            if due < self._steps:
                self._coming[max(int(due), step)].append((due, kind, jobs, number, 0.0))
        if not self._unstarted[number]:
            self._end(number, 0, due + part.lasts_ms / self._step_ms, step)


class SlotCapacity:
    """The simulated capacity of one worker pool, or of one concurrency or rate limit. `free` is how
    many more jobs may run, and `changes` is how that number changes in each time step."""

    __slots__ = (
        "begun", "changes", "free", "gate", "interval", "next_start", "pace", "paces", "tolerance"
    )  # fmt: skip

    def __init__(self, places: float, steps: int) -> None:
        self.free = places
        self.changes = [0.0] * (steps + 1)
        self.gate = ""
        self.interval = self.tolerance = self.next_start = 0.0
        # By priority and kind: the starts in this step (`begun`), and their moving average
        # (`pace`).
        self.begun: Counter[tuple[float, int]] = Counter()
        self.pace: dict[tuple[float, int], float] = {}  # empty while some slots are free
        self.paces: dict[float, float] = {}  # `pace` summed by priority, as a cache

    @classmethod
    def of(cls, limit: Limit, steps: int, step_ms: float) -> SlotCapacity:
        found = cls(limit.jobs, steps)
        found.gate = limit.gate
        found.interval, found.tolerance = limit.interval_ms / step_ms, limit.tolerance_ms / step_ms
        found.next_start = limit.free_ms / step_ms
        return found

    def _start_interval(self, cost: int, late: float) -> float:
        """Return the time between two starts under this rate limit, if each job waits `late` for a
        slot. That wait is made up only within the burst allowance."""
        interval = self.interval * cost
        return interval + max(late - max(self.tolerance - interval, 0.0), 0.0)

    def starts(self, step: int, cost: int, late: float) -> float:
        """Return how many jobs this rate limit lets start in a simulation step, if each waits
        `late` for a slot."""
        if not self.interval or not cost:
            return ENDLESS
        left = step + 1 + self.tolerance - max(self.next_start, step)
        return max(left // self._start_interval(cost, late), 0.0)

    def start(self, step: int, jobs: int, cost: int, late: float) -> None:
        if self.interval and cost:
            self.next_start = max(self.next_start, step) + self._start_interval(cost, late) * jobs

    def count(self) -> None:
        """Update the moving average of job starts per simulation step in this pool, at the end of a
        step. While all slots are busy, it measures how often a slot frees up, from which `wait`
        estimates the wait for a slot. It is reset when a slot is free."""
        self.paces = {}
        if self.free > EPSILON:
            self.pace = {}
        else:
            for line in self.pace.keys() | self.begun.keys():
                jobs = self.begun[line]
                before = self.pace.get(line, jobs)
                pace = self.pace[line] = before + (jobs - before) * LATEST_STEP_WEIGHT
                self.paces[line[0]] = self.paces.get(line[0], 0.0) + pace
        self.begun.clear()

    def wait(self, line: tuple[float, int]) -> float:
        """Estimate how long a rate-limited job waits for a slot in this pool, if only more urgent
        jobs can overtake it.

        Slots that jobs of its own kind free do not count, because they are taken before the rate
        limit allows its start.
        """
        pace = sum(self.paces.values()) - self.pace.get(line, 0.0)
        if pace <= 0:
            return 0.0
        urgent = sum(jobs for priority, jobs in self.paces.items() if priority < line[0])
        others: float = (1 - min(urgent / pace, URGENT_MAX)) ** URGENT_POWER
        return 1 / (pace * others)
