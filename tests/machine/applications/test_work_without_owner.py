"""Tests the rules that level 18 extends to pipelines and calls without an application.

Each test runs on both sides of the level, and with a raise after the work was stored. The results
at level 17 are those of release 0.7.0, and its logs depend on them.
"""

from typing import NamedTuple

import pytest
from scripted_log import CHARGE, HOUR_MS, WORK, Run, step

from cluster.machine import commands as c
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.stored.applications.commands import StoreVersion, SwitchVersion
from cluster.machine.stored.applications.rows import Outline, Owned, Version
from cluster.machine.stored.durable import rows as journal
from cluster.machine.stored.durable.commands import Call, Save
from cluster.machine.stored.durable.rows import REPEAT
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.hooks.rows import EventOrigin
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import RetryFunctions
from cluster.machine.stored.jobs.rows import LinkedGroup
from cluster.machine.stored.schedules.commands import (
    FireDatedSchedule,
    PutPipelineSchedule,
    StartDatedBackfill,
    TriggerDatedSchedule,
)
from cluster.machine.stored.schedules.rows import ScheduledWorkflow
from cluster.machine.stored.workflows.rows import Wait, Workflow
from tests.machine_driver import tell


class Levels(NamedTuple):
    """The level at which work is stored, and the level at which a rule is applied to it."""

    stored: int
    applied: int


@pytest.fixture(
    params=[Levels(LEVEL_17, LEVEL_17), Levels(LEVEL_17, LEVEL_18), Levels(LEVEL_18, LEVEL_18)],
    ids=["17", "raised", "18"],
)
def levels(request: pytest.FixtureRequest) -> Levels:
    return request.param


# -- pipelines -------------------------------------------------------------------------------------

with_and_without_owner = pytest.mark.parametrize("is_owned", [False, True])


def with_pipelines(level: int, is_owned: bool, overlap: str = "skip") -> Run:
    """Returns a run with the hourly pipelines `load` and `report`, which waits for an event."""
    run = Run(level)
    waits = ScheduledWorkflow((step("loaded", wait=Wait("loaded", 9 * HOUR_MS)),))
    for name, workflow in (("load", None), ("report", waits)):
        run.tell(
            PutPipelineSchedule(
                name, WORK, b"{}", "", HOUR_MS, HOUR_MS, overlap=overlap, workflow=workflow,
                keep_runs=9,
            )
        )  # fmt: skip
    if is_owned:
        run.tell(StoreVersion(Version("shop@1", "r1", b"{}", Outline(("default",)), (), ())))
        revision = run.state.tables.applications.find("shop").version
        owned = (Owned("schedule", "load", "load"),)
        run.tell(SwitchVersion("shop", revision, "shop@1", (), owned))
    return run


def fire(run: Run, name: str) -> int:
    """Fires the next occurrence of a schedule. Returns the id of its run, or 0."""
    due_ms = run.state.tables.schedules[name].next_fire_ms
    run.wait_until(due_ms)
    command = FireDatedSchedule(
        name, due_ms, due_ms + HOUR_MS, launches=[due_ms], starts=[due_ms - HOUR_MS]
    )
    return run.tell(command).job_id


def start_report(run: Run) -> Workflow:
    return run.state.tables.workflows.by_id[fire(run, "report")]


def send_loaded(run: Run, *, is_partial: bool = False) -> None:
    origin = EventOrigin("load", HOUR_MS, is_partial=is_partial)
    run.tell(PublishEvent("loaded", b"1", 9 * HOUR_MS, origin=origin))


def repeat_load(run: Run) -> None:
    run.tell(StartDatedBackfill("load", [HOUR_MS], "buffer_all", starts=[0], max_parallel=1))


@with_and_without_owner
def test_a_date_ignores_the_event_of_a_partial_run(levels: Levels, is_owned: bool) -> None:
    run = with_pipelines(levels.stored, is_owned)
    report = start_report(run)
    run.tell(c.RaiseLevel(levels.applied))
    send_loaded(run, is_partial=True)
    assert (not report.ended_ms) == (is_owned or levels.applied == LEVEL_18)


@with_and_without_owner
def test_a_date_ignores_the_kept_event_of_a_partial_run(levels: Levels, is_owned: bool) -> None:
    run = with_pipelines(levels.stored, is_owned)
    send_loaded(run, is_partial=True)
    run.tell(c.RaiseLevel(levels.applied))
    assert (not start_report(run).ended_ms) == (is_owned or levels.applied == LEVEL_18)


@with_and_without_owner
def test_a_repeated_date_withdraws_its_events(levels: Levels, is_owned: bool) -> None:
    run = with_pipelines(levels.stored, is_owned)
    job_id = run.start(fire(run, "load"))
    send_loaded(run)
    run.complete(job_id)
    run.tell(c.RaiseLevel(levels.applied))
    repeat_load(run)
    is_withdrawn = not [*run.state.tables.events.sent_by("load", HOUR_MS)]
    assert is_withdrawn == (is_owned or levels.applied == LEVEL_18)
    assert (not start_report(run).ended_ms) == is_withdrawn


@with_and_without_owner
def test_a_date_ignores_the_event_of_a_run_that_will_be_repeated(
    levels: Levels, is_owned: bool
) -> None:
    run = with_pipelines(levels.stored, is_owned)
    job_id, report = run.start(fire(run, "load")), start_report(run)
    repeat_load(run)
    run.tell(c.RaiseLevel(levels.applied))
    send_loaded(run)
    assert (not report.ended_ms) == (is_owned or levels.applied == LEVEL_18)
    run.complete(job_id)
    send_loaded(run)  # The repetition sends it.
    assert report.ended_ms


@with_and_without_owner
def test_a_planned_run_waits_for_a_triggered_run(levels: Levels, is_owned: bool) -> None:
    run = with_pipelines(levels.stored, is_owned)
    triggered_id = run.start(run.tell(TriggerDatedSchedule("load")).job_id)
    run.tell(c.RaiseLevel(levels.applied))
    assert fire(run, "load") == 0
    run.complete(triggered_id)
    planned = [job.extra.nominal_ms for job in run.state.tables.jobs.values()]
    assert planned == ([HOUR_MS] if is_owned or levels.applied == LEVEL_18 else [])


# -- calls -----------------------------------------------------------------------------------------


def call(run: Run, caller_id: int) -> int:
    """Lets a function make its only call. Returns the id of the job that it then waits for."""
    wait = journal.Wait(run.state.tables.jobs[caller_id].attempt, b'"book"')
    run.advance(caller_id, Call, wait, [LinkedGroup(WORK, [b"1"])])
    return run.state.tables.functions.by_job[caller_id].waits[-1].awaited_job


def start_call_with_step(run: Run) -> tuple[int, int]:
    """Returns the ids of a caller and of its running child, which has completed a step."""
    caller_id = run.start_new()
    child_id = run.start(call(run, caller_id))
    run.advance(child_id, Save, CHARGE)
    return caller_id, child_id


@pytest.mark.parametrize("is_raised_after_retry", [False, True])
def test_a_retry_continues_the_job_of_a_failed_call(
    levels: Levels, is_raised_after_retry: bool
) -> None:
    run = Run(levels.stored)
    caller_id, child_id = start_call_with_step(run)
    run.fail(child_id)
    run.fail(caller_id)
    commands = c.RaiseLevel(levels.applied), RetryFunctions([caller_id])
    run.tell(*(reversed(commands) if is_raised_after_retry else commands))
    called_id = call(run, run.start(caller_id))
    if levels.applied == LEVEL_18:
        (record,) = run.state.tables.functions.by_job[called_id].records
        assert (called_id, record.name) == (child_id, CHARGE.name)
        assert run.state.tables.jobs[child_id].state == lifecycle.READY
    else:
        assert called_id > child_id and child_id in run.state.tables.dead


def test_a_new_job_gets_the_keys_of_a_failed_call(levels: Levels) -> None:
    run = Run(levels.stored)
    caller_id, child_id = start_call_with_step(run)
    run.tell(c.RaiseLevel(levels.applied))
    run.fail(child_id)
    run.fail(caller_id)
    run.tell(c.PurgeDead([child_id]), RetryFunctions([caller_id]))
    called_id = call(run, run.start(caller_id))
    public_job = run.state.tables.callers.get(caller_id).calls[called_id].public_job
    assert public_job == (child_id if levels.applied == LEVEL_18 else 0)


def test_a_retry_needs_a_choice_after_a_cancelled_call(levels: Levels) -> None:
    run = Run(levels.stored)
    caller_id, child_id = start_call_with_step(run)
    run.fail(caller_id)
    assert child_id not in run.state.tables.jobs
    run.tell(c.RaiseLevel(levels.applied))
    (result,) = tell(run.state, RetryFunctions([caller_id]))
    if levels.applied == LEVEL_18:
        assert result == PerJobCodes([Rejected.STEPS_FOLLOWED])
        run.tell(RetryFunctions([caller_id], failed_steps=REPEAT))
    assert caller_id in run.state.tables.jobs
