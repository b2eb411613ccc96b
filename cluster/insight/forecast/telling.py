"""What a forecast says, and how many slots more would be enough.

Runs in the child that looked at the state: each try of more slots is another run of the model.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable
from math import inf
from typing import Any

from msgspec import Struct

from cluster.insight.forecast.awaiting import IF_IT_WAITS, STRANGERS
from cluster.insight.forecast.doubts import Doubts
from cluster.insight.forecast.parts import Named
from cluster.insight.forecast.sight import Sight
from cluster.policy.forecast import Answer, Outlook, QueueCourse, run

SEARCH_S = 2.0  # of CPU time, for more slots; what is not found by then is not told
PATIENCE_S = 10.0  # for the same on a busy machine: who asks gets no answer at all after 20
MORE_MAX = 20  # times the slots that are there
LAST_PART = 4  # of the time says how a queue grows
UNSEEN = 1.8  # a few days do not show the longest run times: ends of simulated days differ as much
HOUR_MS = 3_600_000


class QueueTold(Struct, array_like=True):
    """Times are epoch ms. `waits`: how many jobs wait at even steps from now to the end.
    `unknown`: why nobody can know when it is empty."""

    queue: str
    waiting: int
    empty_ms: float | None
    most: int
    most_ms: float
    waits: list[int]
    growth: float  # jobs an hour at the end, where some wait
    held_by: str
    more_slots: int | None = None
    unknown: list[str] = []
    unlike: tuple[int, int] | None = None
    delayed: list[int] = []  # jobs that are there and not due yet, at the same steps
    left: int = 0  # that wait at the end
    few: list[str] = []  # says so if it rests on few runs


class RunTold(Struct, array_like=True):
    what: str
    name: str
    queues: tuple[str, ...]
    start_ms: float
    end_ms: float | None
    due_ms: float | None
    in_time: bool | None
    waits_for: str
    more_slots: int | None = None
    unknown: list[str] = []
    late_ms: float | None = None  # in nine of ten cases it has ended by then
    workflows: int = 0  # of that name; the one that ends last is told
    few: list[str] = []
    needs: tuple[str, ...] = ()  # queues of what it waits for
    guesses: list[str] = []  # about that


class Told(Struct, array_like=True):
    at_ms: int
    horizon_ms: float
    queues: list[QueueTold]
    runs: list[RunTold]
    pools: dict[str, tuple[int, int]]  # those that who asks knows: workers and slots
    knows_day: bool
    is_cut: bool
    waiting: list[int] = []  # in all queues, due or not, at even steps
    workers_change: bool = False  # some usually come or go within this time


Fits = Callable[[Answer], bool]


def tell(sight: Sight, now_ms: int) -> Told:
    """Runs the outlook, and puts the answer in words that need nothing else."""
    outlook = sight.outlook
    more, doubts = _More(outlook), Doubts(sight)
    answer = more.answer
    queues = [
        _queue(sight, name, course, now_ms, more, doubts)
        for name, course in sorted(answer.queues.items())
    ]
    runs = [_run(sight, alike, answer, now_ms, more, doubts) for alike in _alike(sight.named)]
    pools: dict[str, tuple[int, int]] = {}
    for pool in outlook.pools:
        if pool.name:
            workers, slots = pools.get(pool.name, (0, 0))
            pools[pool.name] = workers + pool.workers, slots + pool.slots
    return Told(
        now_ms, outlook.horizon_ms, queues, runs, pools, sight.knows_day, sight.is_cut,
        workers_change=any(pool.changes for pool in outlook.pools),
    )  # fmt: skip


def _queue(
    sight: Sight, name: str, course: QueueCourse, now_ms: int, more: _More, doubts: Doubts
) -> QueueTold:
    waits, hours = course.waits, sight.outlook.horizon_ms / HOUR_MS
    back = len(waits) // LAST_PART
    growth = (waits[-1] - waits[-1 - back]) / (hours * back / (len(waits) - 1))
    held = course.held.most_common(1)
    told = QueueTold(
        name, sight.waiting[name],
        None if course.empty_ms is None else now_ms + course.empty_ms,
        course.most, now_ms + course.most_ms, waits, growth if waits[-1] else 0.0,
        held[0][0] if held and course.most else "",
        unknown=doubts.before(course.empty_ms, (name,)), unlike=sight.unlike.get(name),
        delayed=_delayed(sight.later.get(name, {}), sight.outlook.horizon_ms, len(waits)),
        few=doubts.few_before(course.empty_ms, (name,)),
    )  # fmt: skip
    if course.empty_ms is None and course.waiting:
        told.more_slots = more.find(name, lambda a: a.queues[name].empty_ms is not None)
    return told


def _delayed(later: dict[float, int], horizon_ms: float, count: int) -> list[int]:
    left, found = sum(later.values()), []
    due = deque(sorted(later.items()))
    for step in range(count):
        while due and due[0][0] <= step * horizon_ms / (count - 1):
            left -= due.popleft()[1]
        found.append(left)
    return found


def _is_late(each: Named, answer: Answer, horizon_ms: float) -> bool | None:
    """None: nobody knows, or it need not end at any time."""
    ended_ms = answer.ended_ms[each.part]
    if each.due_ms is None or each.waits_for:
        return None
    if ended_ms is None:
        return True if each.due_ms <= horizon_ms else None
    return ended_ms > each.due_ms


def _alike(named: list[Named]) -> list[list[Named]]:
    """The runs of each schedule, and the workflows of each name."""
    found = defaultdict[tuple[Any, ...], list[Named]](list)
    for each in named:
        found[each.what, each.name, each.queues, each.waits_for].append(each)
    return [*found.values()]


def _first(alike: list[Named], answer: Answer, horizon_ms: float) -> Named:
    """Of a schedule the first run that is late, else the next one. Of workflows the one that ends
    last, but one that is late before all that are not."""
    late = [each for each in alike if _is_late(each, answer, horizon_ms)] or alike
    if late[0].what == "schedule":
        return late[0]
    ended_ms = answer.ended_ms
    return max(late, key=lambda each: inf if (at := ended_ms[each.part]) is None else at)


def _run(
    sight: Sight, alike: list[Named], answer: Answer, now_ms: int, more: _More, doubts: Doubts
) -> RunTold:
    horizon_ms = sight.outlook.horizon_ms
    each = _first(alike, answer, horizon_ms)
    ended_ms = answer.ended_ms[each.part]
    is_late = _is_late(each, answer, horizon_ms)
    queues = (*sorted(each.needs), *each.queues)
    # Jobs that were not counted can only make it later, and those that it does not wait for not.
    is_open = is_late is None or (IF_IT_WAITS if is_late else STRANGERS) in each.guesses
    told = RunTold(
        each.what, each.name, each.queues, now_ms + each.start_ms,
        None if ended_ms is None or each.waits_for else now_ms + ended_ms,
        None if each.due_ms is None else now_ms + each.due_ms,
        None if is_open else not is_late, each.waits_for,
        unknown=doubts.before(ended_ms, queues),
        workflows=len(alike) if each.what == "workflow" else 0,
        few=doubts.few_before(ended_ms, queues), needs=each.needs, guesses=[*each.guesses],
    )  # fmt: skip
    if told.end_ms is not None:
        told.late_ms = told.end_ms + UNSEEN * answer.later_ms[each.part]
    for queue in queues if is_late else ():
        told.more_slots = more.find(queue, lambda a: _is_late(each, a, horizon_ms) is False)
        if told.more_slots:
            break
    return told


class _More:
    """Searches for the fewest slots that would be enough. Answers are kept: the next question may
    be answered by the same ones. `answer` is that without more; where it takes long, nothing is
    searched."""

    def __init__(self, outlook: Outlook) -> None:
        self._outlook = outlook
        self._known: defaultdict[int, dict[int, Answer]] = defaultdict(dict)
        self._end_s = time.thread_time() + SEARCH_S
        self._late_s = time.monotonic() + PATIENCE_S
        self.answer = run(outlook)

    def _with(self, pool: int, slots: int) -> Answer | None:
        if not slots:
            return self.answer
        known = self._known[pool]
        if slots not in known:
            if time.thread_time() > self._end_s or time.monotonic() > self._late_s:
                return None
            known[slots] = run(self._outlook, {pool: slots})
        return known[slots]

    def find(self, queue: str, fits: Fits) -> int | None:
        """None: more slots do not help, or there was no time to find out."""
        kinds = [kind for kind in self._outlook.kinds if kind.queue == queue and kind.pools]
        if not kinds:
            return None
        pool = kinds[0].pools[0]
        most = max(MORE_MAX * self._outlook.pools[pool].slots, MORE_MAX)
        best = self._with(pool, most)
        if best is None or not fits(best):
            return None
        low, high = 0, 1
        while high < most:
            found = self._with(pool, high)
            if found is None:
                return None
            if fits(found):
                break
            low, high = high, high * 2
        high = min(high, most)
        while high - low > max(high // 50, 1):
            middle = (low + high) // 2
            found = self._with(pool, middle)
            if found is None:
                return high
            low, high = (low, middle) if fits(found) else (middle, high)
        return high
