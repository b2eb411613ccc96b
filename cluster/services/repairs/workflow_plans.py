"""Decides and describes the retry, rerun or backfill of workflows."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster.actors.applications.stuck_steps import retry_warning
from cluster.actors.node_parts import NodeParts
from cluster.actors.schedules.reason_texts import name_of
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.dead_letters.retry_and_purge import can_resume
from cluster.machine.reducers.journals.repair_decisions import workflow_checksum
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import (
    steps_to_retry,
    workflow_retry_refusal,
)
from cluster.machine.reducers.workflows.views import failed_undos
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import (
    ClearedSteps,
    Decision,
    RetriedSteps,
    WorkflowDecision,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import RetryJobs
from cluster.machine.stored.schedules.rows import Interval
from cluster.machine.stored.workflows.commands import RetryWorkflow
from cluster.machine.stored.workflows.rows import RUNNING, Workflow
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.repairs.alternatives import alternatives_of
from cluster.services.repairs.job_plans import JobPlan, Options, plan_job
from cluster.services.repairs.new_jobs import NewJobs, row_of_step, status_of
from cluster.services.repairs.preview import ALTERNATIVES_MAX, EXAMPLES_MAX, UNLESS_MARKED, Preview
from cluster.services.repairs.refusals import explain_refusal
from cluster.services.repairs.step_selection import steps_of_retry
from cluster.services.repairs.workflow_handlers import has_run_handler, maybe_compensated
from quorate.wire.repairs import KEPT, NEW_KEY, YES, RepairAlternative, RepairedWork

TRIES_MAX = 5  # How often the leader decides one repair.
DECISION_BYTES_MAX = 2 << 20  # in one log entry
PLAIN_RETRY = Options(RetryJobs([]))


def keeps_changing() -> ProblemError:
    detail = "The work kept changing while its repair was decided. Nothing was changed. Try again."
    return ProblemError("conflict", detail)


def kept_rows(flow: Workflow, index: int, *, only_items: bool = False) -> list[RepairedWork]:
    step = flow.steps[index]
    row = row_of_step(flow, index, KEPT)
    if flow.plans[index].is_group and step.completed:
        return [replace(row, status="completed", count=step.completed)]
    return [row] if step.job_id and not only_items else []


def _failed_undo_warning(state: State, flow: Workflow) -> str:
    """Returns "" unless an undo has failed or was cancelled."""
    if not (step_ids := failed_undos(flow)):
        return ""
    names = ", ".join(map(repr, step_ids[:EXAMPLES_MAX]))
    if len(step_ids) > EXAMPLES_MAX:
        names += f" and {len(step_ids) - EXAMPLES_MAX:,} more"
    warning = (
        f"The undo of {names} (workflow {flow.id}) has not succeeded, so running that work again "
        "may charge twice."
    )
    undo_ids = (job_id for step in flow.steps for job_id in (step.undo_id, *step.undo_bad))
    if dead_id := next(filter(state.tables.dead.__contains__, undo_ids), 0):
        return f"{warning} First finish each failed undo, as with `quorate jobs retry {dead_id}`."
    return f"{warning} First reverse its effect yourself."


class WorkflowPlan:
    """The decision and the preview for all workflows of one request."""

    def __init__(self, node: NodeParts, confirm: str | None = None) -> None:
        self._node = node
        self._confirm = confirm
        self._slicer = TimeSlicer(node.clock)
        self._read: dict[int, str] = {}
        self._functions: dict[int, Decision] = {}
        self._retry: RetriedSteps | None = None
        self._reruns: dict[int, ClearedSteps] = {}
        self._size = 0
        self._offers_left = ALTERNATIVES_MAX
        self.preview = Preview()
        self._new_jobs = NewJobs(node, self.preview.add, self.preview.warn)

    def decision(self) -> WorkflowDecision:
        return WorkflowDecision(self._read, self._functions, self._retry, self._reruns)

    async def add_retry(self, flow: Workflow, *, failed_only: bool, keeps_items: bool) -> None:
        """Raises ProblemError if a function cannot simply be continued."""
        state = self._node.raft.state
        self._retry = steps_of_retry(state, flow, failed_only=failed_only, keeps_items=keeps_items)
        restarted = {*self._retry.restarted}
        continued = {*self._retry.continued}
        waiting = {*self._retry.waiting}
        checked = set() if flow.undoes or not failed_only else steps_to_retry(state, flow)
        safer = [*self._safer_retry(flow, restarted)] if failed_only else []
        repeated = restarted | continued
        is_handled = has_run_handler(flow, repeated)
        unfinished = repeated.union(self._retry.unskipped)
        fit = self._node.registry.code_fit
        self.preview.warn(_failed_undo_warning(state, flow))
        self.preview.warn(retry_warning(state, fit, flow, unfinished))
        flow = self._copy(flow)
        for index, step in enumerate(flow.steps):
            if index in restarted:
                await self._new_jobs.add_steps(flow, [index])
            else:
                kept = kept_rows(flow, index, only_items=index in continued)
                if index in waiting and flow.plans[index].each in repeated:
                    kept = kept or [replace(row_of_step(flow, index, KEPT), kind="value")]
                    kept = [replace(each, marks=["list_may_change"]) for each in kept]
                self.preview.add(map(maybe_compensated, kept) if is_handled else kept)
            if index in continued or index in checked:
                for job_id in filter(None, (step.job_id, *step.bad)):
                    await self._add_failed_job(flow, index, job_id, is_continued=index in continued)
        await self._offer(flow.id, safer)

    async def _add_failed_job(
        self, flow: Workflow, index: int, job_id: int, *, is_continued: bool
    ) -> None:
        state = self._node.raft.state
        plan = None
        if job_id in state.tables.functions.by_job and job_id in state.tables.dead:
            plan = await self._plan_function(job_id)
            self._accept(plan, "conflict")
        if is_continued and plan is not None and can_resume(state, job_id):
            self._add_function(flow, plan)
        elif is_continued:
            await self._new_jobs.add_job(row_of_step(flow, index, NEW_KEY), job_id)

    async def add_rerun(self, flow: Workflow, selected: ClearedSteps) -> None:
        """Raises ProblemError if a function cannot simply be continued."""
        self.preview.warn(_failed_undo_warning(self._node.raft.state, flow))
        cleared = {*selected.cleared}
        continued = {*selected.continued.values()}
        safer = [*self._safer_retry(flow, cleared - continued)]
        is_handled = has_run_handler(flow, cleared)
        flow = self._copy(flow)
        if flow.id in self._read and self._size < DECISION_BYTES_MAX:
            self._reruns[flow.id] = selected
            self._size += len(encode_with_values(selected))
        for index, step in enumerate(flow.steps):
            if index in continued:
                plan = await self._plan_function(step.job_id)
                self._accept(plan, "not_retryable")
                self._add_function(flow, plan)
            elif index in cleared:
                await self._new_jobs.add_steps(flow, [index])
            else:
                kept = kept_rows(flow, index)
                self.preview.add(map(maybe_compensated, kept) if is_handled else kept)
        await self._offer(flow.id, safer)

    async def add_backfill(self, schedule_id: str, intervals: Sequence[Interval]) -> None:
        """Describes the recorded runs that new runs of these intervals replace."""
        tables = self._node.raft.state.tables
        ledger = tables.ledgers.by_id.get(schedule_id)
        seen: set[int] = set()
        for interval in intervals:
            await self._slicer.step()
            recorded = [interval]
            if ledger is not None and not interval.run_id:
                recorded = ledger.overlapping(interval.begin_ms, interval.nominal_ms)
            for run in recorded:
                if run.run_id and run.run_id not in seen:
                    seen.add(run.run_id)
                    await self._add_run(run)
            is_forgotten = ledger is not None and interval.nominal_ms <= ledger.forgotten_ms
            if is_forgotten and not any(each.run_id for each in recorded):
                self._new_jobs.add_unknown(_row_of_run(interval))

    async def _add_run(self, run: Interval) -> None:
        flow = self._node.raft.state.tables.workflows.by_id.get(run.run_id)
        if not run.is_workflow:
            await self._new_jobs.add_job(_row_of_run(run), run.run_id)
        elif flow is None:
            self._new_jobs.add_unknown(_row_of_run(run))
        else:
            await self.add_rerun(flow, ClearedSteps(tuple(range(len(flow.steps)))))

    def _copy(self, flow: Workflow) -> Workflow:
        """Notes what was read. A running workflow may change all the time, which must not block its
        rerun, unless a user has confirmed one particular preview."""
        if flow.state != RUNNING or self._confirm not in (*UNLESS_MARKED, YES):
            self._read[flow.id] = workflow_checksum(self._node.raft.state, flow)
        return replace(flow, steps=[replace(step) for step in flow.steps])

    async def _plan_function(self, job_id: int) -> JobPlan:
        await self._slicer.step()
        await self._node.raft.between_entries()
        return plan_job(self._node, job_id, PLAIN_RETRY)

    def _accept(self, plan: JobPlan, code: str) -> None:
        problem = None
        if self._node.raft.state.tables.callers.stopping_calls(plan.job_id):
            problem = problem_from_rejection(Rejected.CALLS_STOPPING)
        elif plan.obstacle is not None:
            problem = explain_refusal(self._node, plan.job_id, plan.obstacle, plan.work)
        if problem is not None:
            alternatives = alternatives_of(self._node, plan, PLAIN_RETRY)
            detail = f"A failed job of this workflow cannot simply be retried. {problem.detail}"
            raise ProblemError(code, detail, preview=Preview.of_refusal(plan.work, alternatives))
        if plan.decision is not None and self._size < DECISION_BYTES_MAX:
            self._functions[plan.job_id] = plan.decision  # The reducer decides any others.
            self._size += len(encode_with_values(plan.decision))

    def _add_function(self, flow: Workflow, plan: JobPlan) -> None:
        self.preview.add(replace(each, workflow_id=str(flow.id)) for each in plan.work)

    async def _offer(self, workflow_id: int, retries: Sequence[RepairAlternative]) -> None:
        """Offers each retry with its own warnings, unless the cluster would refuse it."""
        for retry in retries:
            flow = self._node.raft.state.tables.workflows.by_id.get(workflow_id)
            if flow is None or not self._offers_left:
                return
            self._offers_left -= 1
            other = WorkflowPlan(self._node)
            other._offers_left = 0
            keeps_items = "keep_items" in retry.options
            with suppress(ProblemError):
                await other.add_retry(flow, failed_only=True, keeps_items=keeps_items)
                self.preview.offer([replace(retry, warnings=other.preview.answer().warnings)])

    def _safer_retry(
        self, flow: Workflow, repeated: Collection[int]
    ) -> Iterator[RepairAlternative]:
        """Yields the retry of a failed workflow that starts fewest of these steps over."""
        state = self._node.raft.state
        if flow.state != lifecycle.FAILED or workflow_retry_refusal(
            state, flow, RetryWorkflow(flow.id)
        ):
            return
        restarted = {*steps_of_retry(state, flow).restarted}
        command = f"quorate workflows retry {flow.id}"
        repeats_items = any(flow.steps[index].completed for index in restarted)
        if repeats_items and not flow.undoes:
            if any(flow.steps[index].completed for index in repeated):
                effect = "repeats the setup, and then only the items that have not completed"
                yield RepairAlternative(f"{command} --keep-items", effect, {"keep_items": True})
        elif any(flow.steps[index].started_ms for index in {*repeated} - restarted):
            yield RepairAlternative(command, "continues only the failed steps and items")


def _row_of_run(run: Interval) -> RepairedWork:
    return RepairedWork(name_of(run), "run", status_of(run.state), NEW_KEY)
