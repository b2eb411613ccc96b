"""Estimates the jobs that will become due soon: delayed jobs and the next runs of schedules."""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, SubjectCosts, subject_costs
from cluster.machine.stored.time.replicated_timers import SCHEDULE, TimerGroup

TIMERS_PER_YIELD = 500  # timers between yields
SCANNED_MAX = 10  # members of a timer to inspect for one that still waits
SPAN_MS = 5_000  # the width of the time buckets in which jobs are counted


class JobProfile(NamedTuple):
    """The properties of a job that decide which workers may take it and which limits apply."""

    queue: str
    name: str
    asks: SubjectCosts = ()
    wants: Wants | None = None

    @classmethod
    def of(cls, lane: tuple[str, str], row: KeyRow | None) -> JobProfile:
        return cls(*lane) if row is None else cls(*lane, row.asks, row.wants)


DueCounts = Counter[tuple[JobProfile, int]]  # job counts by kind and start of the time bucket


def count_due_until(state: State, until_ms: int) -> Yielding[DueCounts]:
    """Count the jobs that will be due by `until_ms`. The count is approximate: the state may change
    at a yield, and jobs that share a timer are assumed to be like the first of them."""
    counts = DueCounts()
    for timers in state.timers.wheel.candidates_until(until_ms):
        for count, timer in enumerate(timers, 1):
            if not count % TIMERS_PER_YIELD:
                yield
            group = timer.payload
            if timer.due_ms <= until_ms and isinstance(group, TimerGroup):
                due_ms = timer.due_ms - timer.due_ms % SPAN_MS
                for kind, job_count in _due_jobs(state, group, until_ms):
                    counts[kind, due_ms] += job_count
    return counts


def _due_jobs(state: State, group: TimerGroup, until_ms: int) -> Iterator[tuple[JobProfile, int]]:
    tables = state.tables
    if group.kind == SCHEDULE:
        for schedule_id in group.members:
            yield from _estimated_runs(state, str(schedule_id), until_ms)
    else:
        for entry, job_count in tables.jobs.sample_due(group, SCANNED_MAX):
            yield JobProfile.of(entry.spec_row.lane, tables.job_keys.jobs.get(entry.id)), job_count


def _estimated_runs(
    state: State, schedule_id: str, until_ms: int
) -> Iterator[tuple[JobProfile, int]]:
    """Estimate a schedule's runs until `until_ms` from the interval between its last and next
    run. Of a workflow, only the first steps count."""
    row = state.tables.schedules.get(schedule_id)
    if row is None:
        return
    every_ms = row.next_fire_ms - row.last_fire_ms if row.last_fire_ms else 0
    further_runs = (until_ms - row.next_fire_ms) // every_ms if every_ms > 0 else 0
    jobs = [(row.spec, state.tables.schedule_links.find(schedule_id).needs)]
    if (workflow := state.tables.schedule_workflows.find(schedule_id)) is not None:
        jobs = [
            (each.spec, each.needs) for each in workflow.steps if each.has_job and not each.after
        ]
    for spec, needs in jobs:
        keys = needs.keys if needs is not None else None
        asks, wants = (subject_costs(keys.keys), keys.wants) if keys is not None else ((), None)
        yield JobProfile(spec.queue, spec.name, asks, wants), 1 + max(further_runs, 0)
