"""Random workflow graphs, and random moves on them."""

import random

from machine_workflows import random_plans, tell
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.state import State
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    MarkStep,
    PauseWorkflow,
    RerunSteps,
    RetryWorkflow,
)
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Wait


def plans_of(rng: random.Random) -> tuple[StepPlan, ...]:
    """Returns random steps, some of which wait for a number of items or for an event."""
    plans = list(random_plans(rng))
    for place, plan in enumerate(plans):
        edges = tuple(
            replace(edge, at_least=rng.randint(0, 2)) if plans[edge.step].is_group else edge
            for edge in plan.after
        )
        wait = None if plan.is_group or rng.random() < 0.8 else Wait("paid", rng.choice((0, 20)))
        plans[place] = replace(plan, after=edges, awaited_counts=(1, 2), wait=wait)
    return tuple(plans)


def move(state: State, rng: random.Random) -> list[c.Command]:
    """Returns random commands, which usually end a job."""
    chance, dead = rng.random(), list(state.tables.dead)
    if chance < 0.12 and dead:
        return [c.RetryJobs([rng.choice(dead)])]
    if chance < 0.2:
        return [PauseWorkflow(1, rng.random() < 0.4)]
    if chance < 0.24:
        return [RetryWorkflow(1, rng.random() < 0.7)]
    if chance < 0.25:
        return [CancelWorkflow(1)]
    if chance < 0.3:
        return [SendEvent("paid", b"7", 0)]
    live = list(state.tables.jobs)
    if not live:
        return [RetryWorkflow(1)]
    job_id = rng.choice(live)
    attempt = state.tables.jobs[job_id].attempt + 1
    failure = c.JobFailure(job_id, attempt, "E", "broken", 0)
    fails = rng.random() < 0.35
    end = c.FailJobs(1, [failure]) if fails else c.CompleteJobs(1, [job_id], [attempt], [b"[1]"])
    return [c.AssignJobs(1, [job_id]), end]


def finish_jobs(state: State, output: bytes = b"[1]") -> None:
    """Lets every stopping attempt report, and completes every job once."""
    for job_id, row in [*state.tables.stopping.by_job.items()]:
        tell(state, c.CompleteJobs(1, [job_id], [row.letter.job.attempt]))
    for job_id in [*state.tables.jobs]:
        tell(state, c.AssignJobs(1, [job_id]))
        tell(state, c.CompleteJobs(1, [job_id], [state.tables.jobs[job_id].attempt], [output]))


def by_hand(state: State, rng: random.Random) -> list[c.Command]:
    flow = state.tables.workflows.by_id[1]
    step, chance = rng.choice(flow.plans).id, rng.random()
    if chance < 0.3:
        return [RerunSteps((1,), (step,), rng.random() < 0.6, rng.random() < 0.2)]
    if chance < 0.6:
        return [MarkStep(1, step, rng.random() < 0.4, rng.choice((b"", b"[1,2]")))]
    if chance < 0.8:
        return [c.AssignJobs(1, [*state.tables.jobs][:2])]
    finish_jobs(state)
    return []


def with_teardowns(plans: tuple[StepPlan, ...], rng: random.Random) -> tuple[StepPlan, ...]:
    for name in ("inner", "outer"):
        after = tuple(Edge(step, "ended") for step in range(len(plans)))
        setups = tuple({rng.randrange(len(plans)) for _ in range(2)})
        plans += (StepPlan(name, JobSpec(name), (b"1",), (), after, teardown_of=setups),)
    return plans
