"""Prevents a queue-scoped key from starting follow-up jobs in other queues.

A schedule, dead letter or workflow in the key's own queues may have follow-up jobs that a key with
more rights put into other queues. Running it again would start those jobs too.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.api.access.principals import WHO
from cluster.api.errors import ProblemError
from cluster.machine.commands import (
    Command,
    ResumeSchedule,
    RetryJobs,
    StartBackfill,
    TriggerSchedule,
)
from cluster.machine.jobs.links.commands import Callback
from cluster.machine.jobs.links.tables import CALLBACKS
from cluster.machine.schedules.commands import CancelBackfill
from cluster.machine.state import State
from cluster.machine.workflows.commands import MarkStep, RerunSteps, RetryWorkflow, StepPlan


def follow_up_queues(work: object) -> Iterator[str]:
    """Yields the queues of all follow-up jobs, at any depth, of a job, a schedule or a workflow
    step."""
    for field in ("on_success", "on_failure", "undo"):
        follow_up: Callback | None = getattr(work, field, None)
        if follow_up is not None:
            yield follow_up.spec.queue
            yield from follow_up_queues(follow_up)


def require_follow_ups(state: State, command: Command) -> None:
    """Raises ProblemError if the command starts work with a follow-up job in a queue that the
    request's key is not for."""
    who = WHO.get()
    for work in _started_by(state, command) if who.queues else ():
        if isinstance(work, StepPlan) and not who.sees(work.spec.queue):
            raise ProblemError(
                "forbidden",
                "The workflow has a step in a queue that this key is not for. Use a key that "
                "includes the queues of all its steps.",
            )
        if not all(map(who.sees, follow_up_queues(work))):
            raise ProblemError(
                "forbidden",
                "This would start a follow-up job in a queue that this key is not for. Use a key "
                "that includes the queues of `on_success`, `on_failure` and `undo`.",
            )


def _started_by(state: State, command: Command) -> Iterator[object]:
    tables = state.tables
    if isinstance(command, TriggerSchedule | StartBackfill | ResumeSchedule | CancelBackfill):
        yield tables.schedule_links.find(command.schedule_id)
        if (workflow := tables.schedule_workflows.find(command.schedule_id)) is not None:
            yield from workflow.steps
    elif isinstance(command, RetryJobs) and len(tables.callbacks):
        for job_id in command.job_ids:
            watchers = tables.watched.of(job_id)
            yield from (tables.callbacks.get(w.id) for w in watchers if w.kind == CALLBACKS)
    elif isinstance(command, RetryWorkflow | MarkStep):
        flow = tables.workflows.by_id.get(command.workflow_id)
        yield from flow.plans if flow is not None else ()
    elif isinstance(command, RerunSteps):
        for flow in map(tables.workflows.by_id.get, command.workflow_ids):
            yield from flow.plans if flow is not None else ()
