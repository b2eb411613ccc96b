"""Decides the repair of one dead letter or stopped function. Nothing here changes the state."""

from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import asdict, replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.dead_letters.retry_and_purge import (
    obstacle_of,
    own_replay_refusal,
    plan_retry,
)
from cluster.machine.reducers.durable.retry_obstacles import RetryObstacle
from cluster.machine.reducers.journals.repair_decisions import function_checksum
from cluster.machine.stored.durable.rows import KEEP, REPEAT, Decision, Function, Trim
from cluster.machine.stored.jobs.commands import RetryFunctions, RetryJobs
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.base.name_validation import validation_error
from cluster.services.durable.steps import last_interruption
from cluster.services.jobs.step_journal_queries import records_before_step
from cluster.services.repairs.attempt_facts import last_error
from cluster.services.repairs.failed_handlers import is_only_obstacle, with_marked_failures
from cluster.services.repairs.journal_preview import describe_trim
from cluster.services.repairs.keys_after_retry import records_with_new_keys
from cluster.services.repairs.recorded_work import has_saved_result
from cluster.services.repairs.refusals import explain_refusal
from cluster.services.repairs.workflow_handlers import has_handled_job, maybe_compensated
from quorate.wire.durable import ONLY_DEAD_FROM_STEP
from quorate.wire.repairs import NEW_KEY, OLD_KEY, RepairedWork


@dataclass(frozen=True)
class Options:
    """What a user has asked for. `command` has all selected jobs, and their common changes."""

    command: RetryJobs
    merge: Any = None  # a JSON merge patch or a JSON Patch for each payload
    from_step: Any = None
    failed_steps: str = "refuse"
    keep_steps: bool = False

    @property
    def has_new_payload(self) -> bool:
        return bool(self.merge) or self.command.changes.payload is not None

    @property
    def rewinds(self) -> bool:
        """Whether the repair does more than to continue the job."""
        return self.has_new_payload or self.from_step is not None


@dataclass(slots=True)
class JobPlan:
    """`command` has the options from which `decision` was derived. If there is a `problem`, `work`
    says what the refused repair would have done."""

    job_id: int
    command: RetryJobs
    work: list[RepairedWork] = field(default_factory=list)
    decision: Decision | None = None
    problem: ProblemError | None = None
    obstacle: RetryObstacle | None = None
    is_stopped: bool = False


def command_of(options: Options) -> RetryJobs:
    """Applies the options that are the same for all jobs. Raises ProblemError."""
    if options.keep_steps and options.from_step is not None:
        raise validation_error(
            "/keep_steps", "from_step says which steps are kept: omit keep_steps"
        )
    command = with_failed_steps(options.command, options.failed_steps)
    command = with_kept_steps(command, keeps_steps=options.keep_steps)
    if options.merge:  # A merge has the refusals and the keys of any new payload.
        return replace(command, changes=replace(command.changes, payload=b"{}"))
    return command


def with_failed_steps(command: RetryJobs, choice: str) -> RetryJobs:
    """Applies the `failed_steps` option to a retry command."""
    if choice == "force":
        return RetryFunctions(**asdict(command), failed_steps=REPEAT, is_forced=True)
    if choice == "refuse":
        return command
    return RetryFunctions(**asdict(command), failed_steps=KEEP if choice == "keep" else REPEAT)


def with_kept_steps(command: RetryJobs, *, keeps_steps: bool) -> RetryJobs:
    """Applies the `keep_steps` option to a retry command."""
    if not keeps_steps:
        return command
    return RetryFunctions(**{**asdict(command), "keeps_steps": True})


def plan_job(node: NodeParts, job_id: int, options: Options) -> JobPlan:
    plan = JobPlan(job_id, command_of(options))
    try:
        _decide(node, plan, options)
    except ProblemError as problem:
        plan.problem = problem.detached()
    return plan


def _decide(node: NodeParts, plan: JobPlan, options: Options) -> None:
    state = node.raft.state
    letter = state.tables.dead.get(plan.job_id)
    if letter is None:
        _require_stopped(node, plan.job_id, options)
        plan.is_stopped = True
    job = state.tables.jobs[plan.job_id] if letter is None else letter.job
    row = state.tables.functions.find(job.id)
    if options.from_step is not None:
        plan.command = _from_step(node, plan.command, row, options.from_step)
    if row is not None:
        trim = plan_retry(state, job, plan.command)
        plan.decision = Decision(function_checksum(state, job.id), trim)
        plan.obstacle = obstacle_of(state, job.id, plan.command)
        may_change_path = options.has_new_payload and not options.keep_steps
        plan.work = describe_trim(node, row, trim, may_change_path=may_change_path)
        _mark_failed_handler(node, row, plan, options)
        if has_handled_job(state, job.id):
            plan.work = [*map(maybe_compensated, plan.work)]
    if not plan.work:
        view = views.job(state, job.id)
        error = None if view is None else last_error(node, view)
        work = RepairedWork(
            name=job.spec_row.spec.name,
            kind="job",
            status="failed",
            action=OLD_KEY,
            marks=[],
            job_id=str(job.id),
        )
        plan.work = [replace(work, attempt=job.attempt, error=error)]
    if letter is not None and (rejection := own_replay_refusal(state, letter)):
        raise problem_from_rejection(rejection, about=RetryJobs([job.id], 0))
    if plan.obstacle is not None:
        raise explain_refusal(node, job.id, plan.obstacle, plan.work)


def _require_stopped(node: NodeParts, job_id: int, options: Options) -> None:
    """A function whose replay has stopped takes a new payload or a step to start from."""
    state = node.raft.state
    view = views.job(state, job_id)
    if not 0 < job_id < state.next_job_id:
        raise problem_from_rejection(Rejected.UNKNOWN_JOB)
    if view is None or not view.is_stopped or not options.rewinds:
        if options.from_step is not None:
            raise ProblemError("not_retryable", ONLY_DEAD_FROM_STEP)
        raise problem_from_rejection(Rejected.NOT_DEAD)
    callers = state.tables.callers
    if state.tables.functions.by_job[job_id].cancellation() is not None:
        reason = "it has to finish its clean-up"
    elif calls := callers.open_calls(job_id) + callers.stopping_calls(job_id):
        reason = f"its call, job {calls[0]}, has not ended yet"
    else:
        return
    raise ProblemError(
        "not_retryable",
        f"Job {job_id} has stopped, and {reason}. So it can only be retried without options, or "
        "with `--accept-changes`.",
    )


def _from_step(node: NodeParts, command: RetryJobs, row: Function | None, step: Any) -> RetryJobs:
    keep_count = records_before_step(node, row, step)
    command = replace(command, keeps=keep_count)
    if row is None:
        return command
    new_keys = records_with_new_keys(node, row, step, keep_count)
    command = RetryFunctions(**{**asdict(command), "new_keys": new_keys})
    view = views.job(node.raft.state, row.job_id)
    if view and last_interruption(view, row):
        return replace(command, keeps_round=True)  # An unknown step keeps its key.
    return command


def _mark_failed_handler(node: NodeParts, row: Function, plan: JobPlan, options: Options) -> None:
    if plan.obstacle is None or plan.obstacle.cause != "followed" or options.rewinds:
        return
    if is_only_obstacle(node, row):
        plan.work = with_marked_failures(row.job_id, plan.work)


def describe_resumption(
    node: NodeParts, job_id: int, *, accepts_changes: bool
) -> list[RepairedWork]:
    """Describes the next attempt of a stopped function, which keeps its whole journal. Once its
    changes are accepted, the code may repeat any step under a new name."""
    row = replace(node.raft.state.tables.functions.by_job[job_id], waits=())
    if row.repair is None or row.repair.key_round is None:
        row.note_repair(key_round=row.restarts)
    work = describe_trim(node, row, Trim(repair=row.repair, call_seeds=row.call_seeds))
    # The replay stops again unless it passes through the same handlers, or is not needed.
    if not accepts_changes or has_saved_result(node, row):
        return [replace(e, marks=[m for m in e.marks if m != "maybe_compensated"]) for e in work]
    return [*map(_with_other_path, work)]


def _with_other_path(work: RepairedWork) -> RepairedWork:
    if work.action == NEW_KEY or work.kind == "value":
        return work
    return replace(work, marks=[*work.marks, "path_may_change"])
