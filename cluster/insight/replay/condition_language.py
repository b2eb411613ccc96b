"""Parses conditions such as `oldest(mail) > 5m` and evaluates them against a state.

A condition is evaluated after each of possibly millions of log entries, so a scan of jobs is
repeated only when its result can have changed.
"""

import re
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from typing import NamedTuple, Protocol, get_args

from cluster.machine import views
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.queues.rows import ControlKind
from cluster.machine.tables import Job
from quorate.wire.parsing.durations import parse_duration

EXAMPLES = (
    "oldest(mail) > 5m, waiting(mail) > 1000, running(mail) < 5, failed(send) > 50, "
    "workers(mail) < 3, concurrency(mail) < 50, paused(mail), schedule(nightly) is deleted"
)
CONDITION = re.compile(r"\s*(\w+)\s*\(\s*(.*?)\s*\)\s*(?:(>=|<=|>|<|=|\bis\b)\s*(.+?)\s*)?")
COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    ">": lambda found, limit: found > limit,
    "<": lambda found, limit: found < limit,
    ">=": lambda found, limit: found >= limit,
    "<=": lambda found, limit: found <= limit,
    "=": lambda found, limit: found == limit,
}
# the others take a queue or a task
REQUIRED_KINDS = {"waiting": "queue", "oldest": "queue", "failed": "task"}
UNLIMITED = float("inf")
SUGGESTIONS_MAX = 5


class ConditionError(ValueError):
    """A condition is invalid. The message is one line and shows the correct form."""


class NamedResource(NamedTuple):
    """The resource that a condition or action concerns, such as a queue, task or schedule."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"

    def matches(self, spec: JobSpec) -> bool:
        """Returns whether jobs with this spec belong to this queue or task."""
        return self.name == (spec.queue if self.kind == "queue" else spec.name)


def similar_names(state: State, resource: NamedResource) -> list[str]:
    """Suggests existing names, most similar first. Returns none if `resource` exists."""
    tables = state.tables
    names = set({"queue": tables.queues, "schedule": tables.schedules}.get(resource.kind, ()))
    if resource.kind == "task":
        workers = tables.workers.values()
        names.update(tables.task_names, *(worker.spec.tasks for worker in workers))
    if resource.name in names:
        return []
    close = get_close_matches(resource.name, names, SUGGESTIONS_MAX)
    return [*close, *sorted(names - set(close))][:SUGGESTIONS_MAX]


class BisectCondition(Protocol):
    """A predicate on one state, evaluated repeatedly as the replay advances."""

    @property
    def about(self) -> NamedResource: ...

    def holds(self, state: State) -> bool: ...


def parse_condition(text: str) -> BisectCondition:
    """Parses a condition. Raises ConditionError if it is invalid."""
    match = CONDITION.fullmatch(text)
    if match is None or not match[2]:
        raise ConditionError(
            f"--until {text!r} is not a valid condition; write one like {EXAMPLES}"
        )
    function, name, comparison, value = match.groups()
    if function in ("paused", "schedule"):
        return _parse_boolean(text, function, name, comparison, value)
    if function not in (*COUNT_READERS, "oldest", "failed"):
        raise ConditionError(
            f"in the --until condition {text!r}, {function!r} is not known; write one like "
            f"{EXAMPLES}"
        )
    if comparison not in COMPARISONS:
        raise ConditionError(
            f"the --until condition {text!r} needs a comparison with a threshold; write one like "
            f"{EXAMPLES}"
        )
    limit = _parse_threshold(text, value, is_time=function == "oldest")
    about = _parse_resource(name, REQUIRED_KINDS.get(function, "queue"))
    if about.kind != REQUIRED_KINDS.get(function, about.kind):
        raise ConditionError(
            f"in the --until condition {text!r}, {function} applies only to a "
            f"{REQUIRED_KINDS[function]}"
        )
    if function in COUNT_READERS:
        return CountCondition(about, COUNT_READERS[function], COMPARISONS[comparison], limit)
    if comparison not in (">", ">="):
        raise ConditionError(
            f"in the --until condition {text!r}, {function} supports only > and >=, e.g. "
            f"{function}({name}) > {value}"
        )
    if function == "oldest":
        return OldestJobCondition(about, round(limit * 1000))
    return DeadLetterCondition(about, limit if comparison == ">" else limit - 1)


def _parse_threshold(text: str, value: str, *, is_time: bool) -> float:
    try:
        threshold = (
            parse_duration(value) if is_time else float(value.replace(",", "").replace("_", ""))
        )
        if 0 <= threshold < UNLIMITED:
            return threshold
    except ValueError:
        pass
    expected = "a duration such as 5m" if is_time else "a number"
    raise ConditionError(f"in the --until condition {text!r}, {value!r} is not {expected}")


def _parse_resource(name: str, kind: str) -> NamedResource:
    """Parses a name. A prefix, as in `task send` or `queue mail`, overrides the default kind."""
    first, _, rest = name.partition(" ")
    return (
        NamedResource(first, rest.strip())
        if first in get_args(ControlKind) and rest
        else NamedResource(kind, name)
    )


def _parse_boolean(
    text: str, function: str, name: str, comparison: str | None, value: str | None
) -> BooleanCondition:
    if function == "paused" and comparison is None:
        return BooleanCondition(_parse_resource(name, "queue"), _is_paused)
    if function == "schedule" and comparison == "is" and value in SCHEDULE_STATES:
        return BooleanCondition(NamedResource("schedule", name), SCHEDULE_STATES[value])
    raise ConditionError(
        f"the --until condition {text!r} is not valid: write paused({name}), schedule({name}) is "
        f"deleted or schedule({name}) is paused"
    )


class BooleanCondition(NamedTuple):
    """A boolean condition, such as a paused queue or a deleted schedule."""

    about: NamedResource
    predicate: Callable[[State, NamedResource], bool]

    def holds(self, state: State) -> bool:
        return self.predicate(state, self.about)


def _is_paused(state: State, about: NamedResource) -> bool:
    controls = state.tables.controls
    if about.kind == "task":
        return about.name in controls.paused_tasks
    return any(controls.pauses(about.name, ""))


SCHEDULE_STATES: dict[str, Callable[[State, NamedResource], bool]] = {
    "deleted": lambda state, about: about.name not in state.tables.schedules,
    "paused": lambda state, about: (
        (row := state.tables.schedules.get(about.name)) is not None and row.paused
    ),
}


class CountCondition(NamedTuple):
    """A condition that compares a count from the state with a limit."""

    about: NamedResource
    read: Callable[[State, NamedResource], float]
    compare: Callable[[float, float], bool]
    limit: float

    def holds(self, state: State) -> bool:
        return self.compare(self.read(state, self.about), self.limit)


def _waiting(state: State, about: NamedResource) -> float:
    return views.queue(state, about.name).ready


def _running(state: State, about: NamedResource) -> float:
    if about.kind == "task":
        row = state.tables.task_names.get(about.name)
        return 0 if row is None else row.running
    return views.queue(state, about.name).running


def _workers(state: State, about: NamedResource) -> float:
    pools = state.tables.workers.totals
    return (
        pools.serving_count("", about.name)
        if about.kind == "task"
        else pools.serving_count(about.name, "")
    )


def _concurrency(state: State, about: NamedResource) -> float:
    kind: ControlKind = "task" if about.kind == "task" else "queue"
    return state.tables.limits.find(LimitSubject(kind, about.name)).concurrency or UNLIMITED


COUNT_READERS: dict[str, Callable[[State, NamedResource], float]] = {
    "waiting": _waiting,
    "running": _running,
    "workers": _workers,
    "concurrency": _concurrency,
}


class OldestJobCondition:
    """The condition that a ready job in a queue has been due for longer than `limit_ms`."""

    def __init__(self, about: NamedResource, limit_ms: int) -> None:
        self.about = about
        self._limit_ms = limit_ms
        self._job_id = 0
        self._not_before_ms = 0  # the condition cannot hold before this time

    def holds(self, state: State) -> bool:
        return self.since_ms(state, state.now_ms) is not None

    def since_ms(self, state: State, now_ms: int) -> int | None:
        """Returns when a job's wait exceeded the limit, or None if no wait exceeds it at `now_ms`.
        Assumes that the state does not change until then."""
        if now_ms < self._not_before_ms or not views.queue(state, self.about.name).ready:
            return None
        if self._job_id:  # usually the same job as last time
            job = state.tables.jobs.get(self._job_id)
            if job is not None and self._is_overdue(job, now_ms):
                return job.run_at_ms + self._limit_ms
        job_id, due_ms = min(_ready_jobs(state, self.about.name), key=lambda each: each[1])
        if now_ms - due_ms > self._limit_ms:
            self._job_id = job_id
            return due_ms + self._limit_ms
        self._job_id, self._not_before_ms = 0, due_ms + self._limit_ms + 1
        return None

    def _is_overdue(self, job: Job, now_ms: int) -> bool:
        return job.state == lifecycle.READY and now_ms - job.run_at_ms > self._limit_ms


def _ready_jobs(state: State, queue: str) -> Iterator[tuple[int, int]]:
    """Yields (job id, due time) for each ready entry in a queue."""
    jobs, row = state.tables.jobs, state.tables.queues.get(queue)
    for each in [*jobs.entries()]:
        if each.state == lifecycle.READY and each.spec_row.queue is row:
            yield next(each.ids()), each.run_at_ms


class DeadLetterCondition:
    """The condition that a task has more than `limit` dead letters."""

    def __init__(self, about: NamedResource, limit: float) -> None:
        self.about = about
        self._limit = limit
        self._mark: tuple[int, ...] = ()
        self._failures_needed = 0.0  # total failures needed before the condition can hold
        self._holds = False

    def holds(self, state: State) -> bool:
        mark = views.dead_cache_key(state)
        if mark == self._mark or (not self._holds and state.totals.failed < self._failures_needed):
            return self._holds
        count = state.tables.dead.count_by_task()[self.about.name]
        self._mark, self._holds = mark, count > self._limit
        self._failures_needed = state.totals.failed + self._limit - count + 1
        return self._holds
