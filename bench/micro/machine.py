"""Microbenchmarks of `apply`, which every node runs, for each command in batches of 1,000."""

from collections.abc import Callable, Sequence
from pathlib import Path

from bench.micro import replay
from bench.micro.replay import NOW_MS, SPEC, book, entry, state_after
from bench.micro.timing import Step, Work
from cluster.machine import snapshot
from cluster.machine.commands import Batch, CancelJobs, FireSchedule, PutSchedule, RaiseLevel
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Declare, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record

HOUR_MS = 3_600_000
SCHEDULES = 100


def steps(jobs: int, folder: Path) -> list[Step]:
    submitted, assigned = replay.submissions(jobs), replay.assignments(jobs)
    completed = replay.completions(jobs)
    delayed = replay.submissions(jobs, NOW_MS + HOUR_MS)
    retried = replay.failures(jobs, NOW_MS + HOUR_MS)
    buried = replay.failures(jobs, 0)
    cancelled = [entry(CancelJobs(batch)) for batch in replay.ids(jobs)]
    running = [entry(RaiseLevel(HIGHEST_LEVEL)), *submitted, *assigned]
    declared = [entry(_declarations(batch)) for batch in replay.ids(jobs)]
    saved = [entry(_saves(batch)) for batch in replay.ids(jobs)]
    later = [entry(now_ms=NOW_MS + HOUR_MS)]
    return [
        Step("submit", jobs, _intake([], submitted)),
        Step("submit, delayed", jobs, _intake([], delayed)),
        Step("assign", jobs, _intake(submitted, assigned)),
        Step("complete", jobs, _intake(submitted + assigned, completed)),
        Step("declare a function", jobs, _intake(running, declared)),
        Step("save a step of a function", jobs, _intake(running + declared, saved)),
        Step("fail, retried", jobs, _intake(submitted + assigned, retried)),
        Step("fail, dead", jobs, _intake(submitted + assigned, buried)),
        Step("cancel, pending", jobs, _intake(submitted, cancelled)),
        Step("become due, all in the same millisecond", jobs, _intake(delayed, later)),
        Step("launch by a schedule", jobs // 10, _launching(jobs // 10), per="launch"),
        Step("snapshot, written", jobs, lambda: _dumping(state_after(submitted))),
        Step("snapshot, loaded", jobs, lambda: _loading(state_after(submitted))),
    ]


def _declarations(job_ids: Sequence[int]) -> AdvanceFunctions:
    return AdvanceFunctions(0, [Declare(job_id, 1, 0, True, "4f2c") for job_id in job_ids])


def _saves(job_ids: Sequence[int]) -> AdvanceFunctions:
    record = Record(b'"charge"', COMPLETED, replay.PAYLOAD)
    return AdvanceFunctions(0, [Save(job_id, 1, 1, record) for job_id in job_ids])


def _intake(before: list[Batch], timed: list[Batch]) -> Callable[[], Work]:
    def prepare() -> Work:
        state = state_after(before)
        return lambda: book(state, timed)

    return prepare


def _launching(count: int) -> Callable[[], Work]:
    """Prepare repeated launches of 100 interval schedules, with 100 launches per log entry."""
    every_ms = 1_000
    made = [
        entry(PutSchedule(f"s{n}", SPEC, replay.PAYLOAD, "", every_ms, NOW_MS + every_ms))
        for n in range(SCHEDULES)
    ]
    fired = []
    for turn in range(1, count // SCHEDULES + 1):
        at_ms = NOW_MS + turn * every_ms
        launches = [FireSchedule(f"s{n}", at_ms, at_ms + every_ms) for n in range(SCHEDULES)]
        fired.append(entry(*launches, now_ms=at_ms))
    return _intake(made, fired)


def _dumping(state: State) -> Work:
    return lambda: sum(map(len, snapshot.dump(state)))


def _loading(state: State) -> Work:
    chunks = list(snapshot.dump(state))
    return lambda: snapshot.load(chunks)
