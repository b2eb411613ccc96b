"""Random commands about schedules, backfills and calendars; see `machine_moves`."""

from collections.abc import Callable

from machine_values import NUMBER_MAX, QUEUES, Move, later, pick, spec_of
from msgspec.structs import astuple

from cluster.machine import commands as c
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_15
from cluster.machine.base.schedule_timing_types import Gap, MissedRange, TimingPlan, Trigger
from cluster.machine.feature_level_support import LEVEL_13
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import DatedGroup, SubmitDated
from cluster.machine.stored.jobs.rows import OVERLAPS, Callback, JobKey, KeySet, Needs
from cluster.machine.stored.schedules.commands import (
    CancelBackfill,
    FireDatedSchedule,
    NoteInput,
    NoteOmissions,
    PutOpenSchedule,
    PutPipelineSchedule,
    SkipIntervals,
    StartDatedBackfill,
    TriggerDatedSchedule,
)
from cluster.machine.stored.schedules.rows import Omissions, ScheduledWorkflow, ScheduleRow
from cluster.machine.stored.workflows.commands import SubmitDatedWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from quorate.wire.schedule_logical_time import LogicalTime

CALENDARS = ("de", "us")
PLAIN = TimingPlan((Trigger("* * * * *"),))
HOLIDAYS = TimingPlan((Trigger("* * * * *"),), calendars=("de",), on_holiday="skip")


def _schedule_id(state: State, choice: int) -> str:
    known = list(state.tables.schedules)
    return known[choice % len(known)] if known and choice < NUMBER_MAX else "nobody"


def _put(state: State, m: Move) -> c.Command:
    """Generates the command in the form that the first release wrote."""
    name = ("", "", "nightly", "s1")[m.a % 4]
    bounds = (0, 300)[m.b % 2], (0, 900)[m.c % 2]
    return c.PutSchedule(
        name, spec_of(m.b), b"{}", "* * * * *", 0, later(state, m.d), m.c % 2 == 0, *bounds
    )


def _put_plan(state: State, m: Move) -> c.Command:
    name = ("", "nightly", "s1", "s2")[m.a % 4]
    old = state.tables.schedules.get(name)
    version = old.version if old is not None else 1
    fire_ms = later(state, m.d)
    made, links = c.PutSchedule, ()
    if m.a % 3 == 0:
        keys = KeySet((JobKey("customer", f"c{m.d % 3}"),)) if m.d % 2 else None
        needs = Needs(("db",) if m.b % 2 else (), keys, b'{"description":"a"}')
        made, links = (
            c.PutLinkedSchedule,
            (Callback(spec_of(m.a)), Callback(spec_of(m.c)), needs),
        )
    if state.level >= LEVEL_12 and m.b % 4 == 1:
        omissions = Omissions(("queue",) * (m.c % 2))
        if m.d % 3 == 0:
            return NoteOmissions(name, version, omissions)
        made = PutOpenSchedule
        links = (*(links or (None,) * 3), omissions, Omissions() if m.c > 6 else None)
    if state.level >= LEVEL_12 and m.b % 4 > 1:
        made, workflow = PutPipelineSchedule, _workflow(m) if m.d % 4 else None
        links = (*(links or (None,) * 3), Omissions(), None, workflow, 1 + m.c)
        links = (*links, state.level >= LEVEL_13 and (m.a + m.d) % 3 == 0)
    return made(
        name, spec_of(m.b), b"{}", "", 0, fire_ms, m.c != 1, 0, (0, 0, 900)[m.d % 3],
        HOLIDAYS if m.b > 8 else PLAIN, OVERLAPS[m.c % 6], (0, 0, 0, 1, 3)[m.b % 5],
        max(fire_ms - m.a % 3, 0), m.c == 7, "note", (0, 0, version, 9)[m.d % 4], "because", *links,
    )  # fmt: skip


def _workflow(m: Move) -> ScheduledWorkflow:
    """Two steps. The first may have an undo, or no items, so that the workflow ends at once."""
    first = StepPlan("a", spec_of(m.b), (b"1",), undo=Callback(spec_of(m.c)) if m.a % 2 else None)
    if m.c % 5 == 0:
        return ScheduledWorkflow((StepPlan("a", spec_of(m.b), (b"1",), items=b"[]"),))
    return ScheduledWorkflow((first, StepPlan("b", spec_of(m.b), (b"2",), after=(Edge(0),))))


def _pause(state: State, m: Move) -> c.Command:
    schedule_id = _schedule_id(state, m.a)
    return c.PauseSchedule(schedule_id, "note", _expected(state, schedule_id, m.d))


def _expected(state: State, schedule_id: str, choice: int) -> int:
    """Picks an expected version: 0 (any), the current one or a wrong one."""
    row = state.tables.schedules.get(schedule_id)
    return (0, 0, row.version if row is not None else 1, 9)[choice % 4]


def _missed(state: State, m: Move) -> list[MissedRange]:
    first_ms = max(state.now_ms - 50 * m.c, 0)
    return [MissedRange(("paused", "merged", "bound")[m.b % 3], first_ms, first_ms + m.d, 1 + m.d)]


def _resume(state: State, m: Move) -> c.Command:
    fire_ms, schedule_id = later(state, m.d), _schedule_id(state, m.a)
    return c.ResumeSchedule(
        schedule_id, fire_ms, fire_ms * (m.b % 2), _missed(state, m)[: m.c % 2],
        _expected(state, schedule_id, m.b),
    )  # fmt: skip


def _fire(state: State, m: Move) -> c.Command:
    """Generates the command in the form that the first release wrote."""
    schedule_id = _schedule_id(state, m.a)
    row = state.tables.schedules.get(schedule_id)
    expected = row.next_fire_ms if row is not None and m.b < 9 else m.b
    return c.FireSchedule(schedule_id, expected, later(state, m.d), m.c % 3)


def _due(state: State, choice: int) -> ScheduleRow | None:
    due = list(state.due_schedules) or list(state.tables.schedules)
    return state.tables.schedules[due[choice % len(due)]] if due else None


def _fire_plan(state: State, m: Move) -> c.Command:
    """Fires a schedule with some late and some punctual occurrences, and plans the next one."""
    row = _due(state, m.a)
    if row is None:
        return c.FireSchedule("nobody", 1, 2)
    first_ms = row.next_nominal_ms
    late = [first_ms + n for n in range(m.b % 5)] if m.b < 10 else []
    launches = [first_ms + 5 + n for n in range((1, 1, 0, 2)[m.c % 4])]
    next_ms = max(first_ms + 10, state.now_ms + m.d - 2) if m.d else 0
    version = (0, row.version, row.version, 7)[m.d % 4]
    command = c.FireSchedule(
        row.id, row.next_fire_ms, next_ms, 0, next_ms and next_ms - m.a % 2, launches, late,
        _missed(state, m)[: m.a % 2], version, "" if next_ms else "end_at",
    )  # fmt: skip
    if state.level < LEVEL_12 or m.b == 3:
        return command
    bounds = [max(state.now_ms - back, 0) for back in (m.c + 5, 4, m.d)]
    gaps = (Gap("changed", bounds, m.c == 2),) if state.level >= LEVEL_13 and m.a % 2 else ()
    starts = [max(each - 1 - m.d, 0) for each in (*late, *launches)]
    return FireDatedSchedule(*astuple(command), starts, gaps)


def _trigger(state: State, m: Move) -> c.Command:
    changes = c.JobChanges(b"new", QUEUES[m.c % 2]) if m.d % 3 == 0 else c.JobChanges()
    if state.level >= LEVEL_12 and m.c % 2:
        return TriggerDatedSchedule(_schedule_id(state, m.a), changes, OVERLAPS[m.b % 6], 0, m.d)
    return c.TriggerSchedule(_schedule_id(state, m.a), changes, OVERLAPS[m.b % 6])


def _backfill(state: State, m: Move) -> c.Command:
    last_ms = state.now_ms + (1 if m.d == 5 else 0)
    nominals = sorted({max(last_ms - n, 0) for n in range(m.c + 1)})
    command = c.StartBackfill(
        _schedule_id(state, m.a), nominals, OVERLAPS[m.b % 6], (0, 0, 60, 6_000)[m.d % 4]
    )
    if state.level < LEVEL_12 or m.a % 4 == 0:
        return command
    starts = [max(each - 1 - m.b % 3, 0) for each in nominals]
    return StartDatedBackfill(*astuple(command), starts, m.b % 4, m.c % 2 == 0, m.d % 3 == 0)


def _stop_backfill(state: State, m: Move) -> c.Command:
    kind = CancelBackfill if state.level >= LEVEL_12 and m.c % 2 else c.StopBackfill
    return kind(_schedule_id(state, m.a), 1 + m.b % 3)


def _dates(state: State, m: Move) -> c.Command:
    """Records that one date has used another, or skips dates."""
    ledgers = state.tables.ledgers.by_id.values()
    dates = [(ledger.schedule_id, each) for ledger in ledgers for each in ledger.intervals]
    if state.level < LEVEL_14 or not dates:
        return _stop_backfill(state, m)
    (user_id, user), (used_id, used) = (dates[-1 - at % len(dates)] for at in (m.a, m.b))
    if m.c % 2:
        bounds = Gap("", [0, user.nominal_ms])
        return SkipIntervals(user_id, [user.nominal_ms], bounds=(bounds,) * (m.d % 2))
    waiting_job_id = user.run_id if m.d % 2 and state.level >= LEVEL_15 else 0
    return NoteInput(
        user_id,
        user.nominal_ms,
        used_id,
        max(used.begin_ms, 0),
        used.nominal_ms,
        "",
        waiting_job_id,
    )


def _replan(state: State, m: Move) -> c.Command:
    schedule_id = _schedule_id(state, m.a)
    row = state.tables.schedules.get(schedule_id)
    expected_ms, version = (row.next_fire_ms, row.version) if row is not None else (0, 0)
    fire_ms = later(state, m.d)
    return c.ReplanSchedule(
        schedule_id, version + (m.b == 7), expected_ms + (m.c == 7), fire_ms, fire_ms, "tzdata",
        _missed(state, m)[: m.b % 2],
    )  # fmt: skip


def _put_calendar(state: State, m: Move) -> c.Command:
    days = list(range(m.b, m.b + m.c))
    return c.PutCalendar(
        CALENDARS[m.a % 3 // 2], days, [str(day) for day in days], "text", "{}", (0, 0, 1)[m.d % 3]
    )


def _delete_calendar(state: State, m: Move) -> c.Command:
    return c.DeleteCalendar(CALENDARS[m.a % 2])


def _delete(state: State, m: Move) -> c.Command:
    schedule_id = _schedule_id(state, m.a)
    return c.DeleteSchedule(schedule_id, _expected(state, schedule_id, m.b))


def _complete_run(state: State, m: Move) -> c.Command:
    """Ends a run of a schedule. Otherwise buffered runs would never start."""
    runs = [i for ids in state.tables.runs.values() for i in ids]
    job = state.tables.jobs.get(pick(runs, m.a))
    if job is None or job.state != 10:
        return c.CancelJobs([pick(runs, m.a)])
    if m.b % 3 == 0:
        failure = c.JobFailure(job.id, job.attempt, "E", "m", later(state, m.d))
        return c.FailJobs(0, [failure])
    return c.CompleteJobs(0, [job.id], [job.attempt])


def _releases(state: State, m: Move) -> c.Command:
    """Submits work with a logical time, as a scheduled run does, or sets the tzdata release."""
    if state.level >= LEVEL_12 and m.b % 3:
        logical = LogicalTime(2 + m.c, 1, "UTC", "nightly")
        if m.b % 3 == 1:
            return SubmitDatedWorkflow("flow", _workflow(m).steps, logical=logical)
        return SubmitDated([DatedGroup(spec_of(m.c), [b"1"] * (1 + m.d), logical=logical)])
    return c.SetReleases(f"tzdata {m.a}")


SCHEDULE_KINDS: tuple[Callable[[State, Move], c.Command], ...] = (
    _put, _put_plan, _put_plan, _pause, _resume, _fire, _fire_plan, _fire_plan, _trigger,
    _backfill, _backfill, _stop_backfill, _replan, _put_calendar, _delete_calendar, _delete,
    _complete_run, _complete_run, _complete_run, _releases, _dates,
)  # fmt: skip
