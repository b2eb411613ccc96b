"""Estimates the bytes of the replicated state by kind, and how much accepted work may add.

A job in a batch takes up to 4 bytes plus a payload under 64 bytes, and a plain dead letter takes 15
bytes. For each unfinished job, the node reserves about:

* the rest of 1 KiB, if the job has limit keys, locks, requirements or metadata, or if other work
  waits for it;
* 1 KiB for a workflow step that has not started or for an undo, and 30 or 20 KiB for a fan-out;
* 80 bytes for another job with a deadline, or 320 bytes if it was submitted alone;
* at most 16 bytes for any other job.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, get_args

from cluster.machine.base.resource_type import StorageKind
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.jobs.storage.memory_per_queue import (
    JOB_BYTES,
    JobCounts,
    possible_growth,
)
from cluster.machine.reducers.workflows.advancing import ERRORS_KEPT
from cluster.machine.reducers.workflows.compensation import is_undo_held
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State
from cluster.machine.stored.workflows.rows import (
    ITEMS_WITHOUT_ALLOWANCE,
    WAITING,
    Step,
    StepPlan,
    Workflow,
)
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS

from .object_sizes import Size, SizeEstimator, sample_of

WORKFLOWS_SAMPLED = 200
ITEM_JOBS = 2 * ITEMS_WITHOUT_ALLOWANCE  # the open and the failed jobs of a step on a full node
FAN_OUT_JOBS = ITEM_JOBS + ERRORS_KEPT  # A kept error counts like a job.

# The attributes of `Tables` that are not tables of a resource type.
CORE_TABLES: dict[StorageKind, tuple[str, ...]] = {
    "jobs": ("jobs", "specs", "queues", "task_names", "idle_queues", "tenants_running", "watched"),
    "keys": ("requests", "uniques"),
    "schedules": ("schedules", "runs"),
}


class StateSizes(NamedTuple):
    by_kind: dict[str, Size]

    def correct_scratch(self, total: int) -> None:
        """Scale the estimates to the known total, because a sample can miss a few large values."""
        estimated = sum(size.scratch for size in self.by_kind.values())
        for kind, size in self.by_kind.items():
            share = size.scratch / estimated if estimated else kind == "jobs"
            size.add(Size(0, 1, 1), share * (total - estimated))


def parts_of(state: State) -> list[tuple[StorageKind, object]]:
    """Return each part of the state with its kind. Raises KeyError for an undeclared table."""
    tables = state.tables
    return [
        *((kind, getattr(tables, name)) for kind, names in CORE_TABLES.items() for name in names),
        *((each.kind_of(table), tables[table]) for each in RESOURCE_TYPES for table in each.tables),
        ("timers", state.timers),
    ]


def measure_state(state: State) -> Yielding[StateSizes]:
    tables, parts = state.tables, parts_of(state)
    estimator = SizeEstimator([state, tables, tables.warm, *(part for _, part in parts)])
    by_kind = {kind: Size() for kind in get_args(StorageKind)}
    for kind, part in parts:
        size = yield from estimator.size_of(part)
        by_kind[kind].add(size)
    return StateSizes(by_kind)


class JobCharges(NamedTuple):
    """The memory that accepted jobs may still need, and which the node therefore keeps free.

    Nothing can refuse a failure or an expiry. A plain job needs almost no charge, because a dead
    letter is as small as a waiting job, and `GrowthThrottle` limits how many wait for a retry.
    Payloads and tracebacks are not part of the charge, because they move to scratch files.
    """

    sampled_bytes: int = 0
    counts: JobCounts = JobCounts()  # at the time of the sample
    future_jobs_per_workflow: float = 0.0

    def total_bytes(self, state: State) -> int:
        then, now = self.counts, JobCounts.of(state.tables)
        left = min((now.in_blocks + now.others) / max(then.in_blocks + then.others, 1), 1)
        future_bytes = self.future_jobs(state) * JOB_BYTES
        return round(left * self.sampled_bytes) + future_bytes + now.growth_since(then)

    def future_jobs(self, state: State) -> int:
        return round(self.future_jobs_per_workflow * len(state.tables.workflows.by_id))


def measure_charges(state: State) -> Yielding[JobCharges]:
    counts = JobCounts.of(state.tables)
    sampled_bytes = yield from possible_growth(state)
    workflows = state.tables.workflows.by_id
    count = min(len(workflows), WORKFLOWS_SAMPLED)
    future_jobs = 0
    for each in sample_of(workflows, count):
        if isinstance(each, Workflow) and not each.ended_ms:  # The sample has the ids too.
            future_jobs += _future_jobs(each, has_allowance=state.item_allowance is not None)
            yield
    return JobCharges(sampled_bytes, counts, future_jobs / max(count, 1))


def resumed_steps(state: State, job_ids: Iterable[int]) -> Iterator[int]:
    """For each of these dead letters, yield how many other steps its replay may start, because it
    resumes a workflow that has ended."""
    tables, seen = state.tables, set[int]()
    for job_id in job_ids:
        count = 0
        for watcher in tables.watched.of(job_id):
            flow = tables.workflows.by_id.get(watcher.id) if watcher.kind == WORKFLOWS else None
            if flow is not None and flow.ended_ms and flow.id not in seen:
                seen.add(flow.id)
                count += len(flow.steps) - 1
        yield count


def _future_jobs(flow: Workflow, *, has_allowance: bool) -> int:
    """Count the jobs that a running workflow may yet create, however full the node is."""
    return sum(
        _future_steps(plan, step, has_allowance=has_allowance) + _future_undos(plan, step)
        for plan, step in zip(flow.plans, flow.steps, strict=True)
    )


def _future_steps(plan: StepPlan, step: Step, *, has_allowance: bool) -> int:
    if step.state == WAITING:
        return FAN_OUT_JOBS if plan.is_group else 1
    if step.is_over:
        return 0
    left = max(FAN_OUT_JOBS - step.open - len(step.bad), 0)
    return min(step.unstarted_items, left) if has_allowance else step.unstarted_items


def _future_undos(plan: StepPlan, step: Step) -> int:
    if plan.undo is None:
        return 0
    if not plan.is_group:
        return int(step.undo == WAITING)
    if is_undo_held(step) or (step.is_over and not step.has_items_to_undo):
        return 0
    return max(ITEM_JOBS - step.undo_open - len(step.undo_bad), 0)
