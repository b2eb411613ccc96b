"""Builds and runs workflows on a bare state machine."""

import random
from functools import partial

from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan
from tests.machine_driver import apply_batch

WORKER = WorkerSpec("w", 99, ("*",), ())
ENDS = ("success", "failure", "ended")
tell = partial(apply_batch, check=False)


def raised(level: int = HIGHEST_LEVEL) -> State:
    state = State()
    tell(state, c.RaiseLevel(level), c.RegisterWorker(WORKER))
    return state


def random_plans(rng: random.Random) -> tuple[StepPlan, ...]:
    plans = []
    for place in range(rng.randint(1, 12)):
        earlier = rng.sample(range(place), rng.randint(0, min(place, 3)))
        edges = tuple(Edge(step, rng.choice(ENDS)) for step in earlier)  # type: ignore[arg-type]
        items = b"[%b]" % b",".join(b"%d" % n for n in range(rng.randint(0, 4)))
        is_group = rng.random() < 0.3
        plans.append(
            StepPlan(
                f"s{place}", JobSpec(f"s{place}", max_retries=0),
                (b"", b"") if is_group else (b"1",), (MAP_ITEM_REF,) if is_group else (),
                edges, rng.randint(0, len(edges)), items=items if is_group else b"",
                max_parallel=rng.randint(0, 3),
            )
        )  # fmt: skip
    return tuple(plans)


def run(state: State, fails: set[str], rng: random.Random) -> None:
    """Ends jobs in random order until none is left."""
    while live := list(state.tables.jobs):
        job_id = rng.choice(live)
        tell(state, c.AssignJobs(1, [job_id]))
        job = state.tables.jobs[job_id]
        if job.spec_row.spec.name in fails:
            failure = c.JobFailure(job_id, job.attempt, "E", "broken", 0)
            tell(state, c.FailJobs(1, [failure]))
        else:
            tell(state, c.CompleteJobs(1, [job_id], [job.attempt], [b"1"]))
