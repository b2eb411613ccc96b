"""Plans, confirms and carries out the repair of the jobs that one request has selected.

The log entry of a repair carries the leader's decision. If the job, its calls or its undos change
before the entry is applied, the leader decides again, and checks `confirm` again. A clone or
backfill checks `confirm` only before it starts.

A retried job that submits its failed workflow again retries that workflow only if no confirmation
is needed. Otherwise it logs the warnings, and gets the failed run. The Django admin cannot confirm.
"""

from collections import deque
from collections.abc import Callable, Sequence

from msgspec.structs import asdict, replace

from cluster.actors.applications.stopped_functions import resuming
from cluster.actors.applications.stuck_steps import retry_warning
from cluster.actors.errors import NoRoom, NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import single_audit_entry
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.base.command_results import Rejected
from cluster.machine.reducers.journals.repair_decisions import related_jobs
from cluster.machine.reducers.limits.argument_keys import changed_keys
from cluster.machine.stored.jobs.commands import RetryFunctions, RetryJobs
from cluster.machine.stored.jobs.requirements import with_release
from cluster.machine.stored.jobs.rows import KeySet
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.base.errors import ProblemError, problem_from_rejection
from cluster.services.jobs.replay_payload_patch import (
    changes_of,
    check_and_group,
    differs_by_job,
    replay_merged,
)
from cluster.services.jobs.shard_placement import Shards
from cluster.services.jobs.shards_of_stored_jobs import require_same_shard
from cluster.services.jobs.submission import for_jobs, partly_refused, propose_in_parts
from cluster.services.repairs.alternatives import alternatives_of
from cluster.services.repairs.job_plans import JobPlan, Options, command_of, plan_job
from cluster.services.repairs.new_jobs import NewJobs
from cluster.services.repairs.preview import UNLESS_MARKED, Preview
from cluster.services.repairs.unserved_jobs import UnservedJobs
from cluster.services.repairs.workflow_handlers import (
    has_run_handler,
    maybe_compensated,
    steps_of_job,
    steps_reset_by_replay,
)
from cluster.services.repairs.workflow_plans import (
    DECISION_BYTES_MAX,
    TRIES_MAX,
    keeps_changing,
    kept_rows,
)
from quorate.wire.repairs import UNCONFIRMED, YES, RepairAlternative, RepairedWork

ADVISED_JOBS_MAX = 10
OUTDATED = (Rejected.STALE_VERSION, Rejected.STEPS_FOLLOWED)


class JobRepairs:
    """Call `decide`, and then `apply`. A plan without a problem is, or would be, carried out."""

    def __init__(
        self, node: NodeParts, options: Options, confirm: str | None, *, hidden: int = 0
    ) -> None:
        command_of(options)  # Invalid options refuse the whole request.
        self._node = node
        self._options = options
        self._confirm = confirm
        self._hidden = hidden  # further jobs that count as refused
        self._slicer = TimeSlicer(node.clock)
        self._later: set[int] = set()  # The repair of an earlier job changes what these have read.
        self._alternatives: dict[int, list[RepairAlternative]] = {}
        self._workflow_steps: list[RepairedWork] = []
        self._warnings: list[str] = []
        self._unserved_jobs = UnservedJobs(node.raft.state)
        self.plans: dict[int, JobPlan] = {}

    async def decide(self) -> None:
        """Raises ProblemError if a payload is invalid, or if the preview is not confirmed."""
        options = self._options
        job_ids = options.command.job_ids
        if options.merge:
            changes = options.command.changes
            await check_and_group(self._node, job_ids, changes, options.merge, self._slicer)
        await self._require_same_shards()
        for job_id in dict.fromkeys(job_ids):
            plan = await self._plan(job_id)
            if plan.decision is not None:
                self._wait_for_related_jobs(plan)
            self.plans[job_id] = plan
        await self._describe_workflow_steps()
        if self._confirm != YES and self.accepted():
            (await self.preview()).confirmed(self._confirm)

    async def _require_same_shards(self) -> None:
        node, options = self._node, self._options
        asked = options.command.changes
        if not (options.has_new_payload or asked.queue) or Shards.of(node) is None:
            return
        for job_id in options.command.job_ids:
            await self._slicer.step()
            if (view := views.job(node.raft.state, job_id)) is not None:
                changes, _ = changes_of(node, job_id, asked, options.merge or {})
                keys = changed_keys(view.keys, changes.keys)
                require_same_shard(node, view, asked.queue, keys)

    def accepted(self) -> list[JobPlan]:
        return [each for each in self.plans.values() if each.problem is None]

    async def preview(self) -> Preview:
        preview = Preview()
        preview.refused = self._hidden
        for plan in self.plans.values():
            await self._slicer.step()
            if plan.problem is None:
                preview.add(plan.work)
                preview.offer(self._alternatives.get(plan.job_id, ()))
            else:
                preview.refused += 1
        preview.add(self._workflow_steps)
        preview.warn(*self._warnings)
        return preview

    async def _plan(self, job_id: int) -> JobPlan:
        await self._slicer.step()
        await self._node.raft.between_entries()
        plan = plan_job(self._node, job_id, self._options)
        if plan.problem is None:
            try:
                self._require_served(job_id)
            except ProblemError as problem:
                plan.problem = problem.detached()
                return plan
        is_advised = job_id in self._alternatives or len(self._alternatives) < ADVISED_JOBS_MAX
        if plan.decision is None or not is_advised:
            return plan
        alternatives = alternatives_of(self._node, plan, self._options)
        if alternatives or plan.problem is not None:
            self._alternatives[job_id] = alternatives
        if plan.problem is not None:
            plan.problem.preview = Preview.of_refusal(plan.work, alternatives)
        return plan

    def _require_served(self, job_id: int) -> None:
        """A workflow's job may follow a new graph, so the preview says whether its run waits."""
        state = self._node.raft.state
        letter = state.tables.dead.get(job_id)
        spec = (state.tables.jobs[job_id] if letter is None else letter.job).spec_row.spec
        new_queue = self._options.command.changes.queue
        if new_queue or not any(steps_of_job(state, job_id)):
            self._unserved_jobs.require_served(spec, new_queue)

    def _wait_for_related_jobs(self, plan: JobPlan) -> None:
        """The request may first retry a failed call or undo, which then is no obstacle."""
        related = map(self.plans.get, related_jobs(self._node.raft.state, plan.job_id))
        earlier = {each.job_id for each in related if each and each.problem is None}
        if not earlier:
            return
        self._later.add(plan.job_id)
        plan.work = [each for each in plan.work if int(each.job_id or 0) not in earlier]
        if plan.obstacle and not earlier.isdisjoint(
            (plan.obstacle.job_id, plan.obstacle.other_job)
        ):
            plan.problem = None

    async def _describe_workflow_steps(self) -> None:
        """The steps that followed the failure of a workflow's job may run again, as new jobs."""
        tables = self._node.raft.state.tables
        if not tables.watched:
            return
        places: dict[int, set[int]] = {}
        for plan in self.accepted():
            for workflow, index in steps_of_job(self._node.raft.state, plan.job_id):
                places.setdefault(workflow.id, set()).add(index)
        new_jobs = NewJobs(self._node, self._workflow_steps.extend, self._warnings.append)
        for workflow_id, indexes in places.items():
            if (flow := tables.workflows.by_id.get(workflow_id)) is None:
                continue
            reset = steps_reset_by_replay(flow, indexes)
            state, fit = self._node.raft.state, self._node.registry.code_fit
            self._warnings.append(retry_warning(state, fit, flow, reset | indexes))
            if has_run_handler(flow, reset | indexes):
                for index, step in enumerate(flow.plans):
                    if index not in reset and PRINCIPAL.get().sees(step.spec.queue):
                        kept = kept_rows(flow, index, only_items=index in indexes)
                        self._workflow_steps.extend(map(maybe_compensated, kept))
            await new_jobs.add_steps(flow, reset)

    async def apply(self, undo_id: int) -> None:
        """Gives a problem to each plan that the state machine refuses."""
        plans = [each for each in self.accepted() if each.job_id not in self._later]
        asked = len(self._options.command.job_ids)
        is_one_part = len(self._next_part(deque(plans))) == asked
        with single_audit_entry(0 if is_one_part else asked) as record_audit:
            await self._apply(plans, undo_id, record_audit)

    async def _apply(
        self, plans: list[JobPlan], undo_id: int, record_audit: Callable[[Sequence[int]], None]
    ) -> None:
        waiting = {*self._later}
        tries = dict.fromkeys(self.plans, 0)
        handled = 0
        while plans or waiting:
            remaining = deque(plans)
            while part := self._next_part(remaining):
                codes = await self._propose_part(part, undo_id, handled)
                record_audit(codes)
                handled += codes.count(0)
                for plan, code in zip(part, codes, strict=True):
                    tries[plan.job_id] += 1
                    if code in OUTDATED and tries[plan.job_id] < TRIES_MAX:
                        waiting.add(plan.job_id)
                    elif code in OUTDATED:
                        plan.problem = keeps_changing()
                    elif code:
                        plan.problem = problem_from_rejection(
                            Rejected(code), about=RetryJobs([plan.job_id], 0)
                        )
            plans = await self._decide_again(waiting)

    async def _decide_again(self, waiting: set[int]) -> list[JobPlan]:
        """Takes the next jobs out of `waiting`, and returns their new plans."""
        plans = []
        earlier: set[int] = set()
        for job_id in [each for each in self.plans if each in waiting]:
            must_wait = not earlier.isdisjoint(related_jobs(self._node.raft.state, job_id))
            earlier.add(job_id)
            if must_wait:
                continue
            waiting.remove(job_id)
            plan = await self._plan(job_id)
            if plan.problem is None and not self._is_confirmed(self.plans[job_id], plan):
                detail = f"Job {job_id} has changed since its preview, and was not repaired."
                preview = Preview(plan.work).answer()
                plan.problem = ProblemError(UNCONFIRMED, detail, preview=preview)
            self.plans[job_id] = plan
            if plan.problem is None:
                plans.append(plan)
        return plans

    def _is_confirmed(self, old: JobPlan, new: JobPlan) -> bool:
        if self._confirm == YES:
            return True
        seen = old.work if old.problem is None else []
        if self._confirm not in UNLESS_MARKED and new.job_id not in self._later:
            return new.work == seen
        known = {*map(encode_with_values, seen)}
        added = (each for each in new.work if encode_with_values(each) not in known)
        return not Preview(added).answer().needs_confirmation

    def _next_part(self, plans: deque[JobPlan]) -> list[JobPlan]:
        """Takes the next plans that can share their commands."""
        if plans and plans[0].is_stopped:
            return [plans.popleft()]
        part = []
        size = 0
        while plans and not plans[0].is_stopped and size < DECISION_BYTES_MAX:
            part.append(plans.popleft())
            size += len(encode_with_values(part[-1].decision))
        return part

    async def _propose_part(self, part: list[JobPlan], undo_id: int, handled: int) -> list[int]:
        try:
            if part[0].is_stopped:
                return [await self._repair_stopped(part[0])]
            return await self._replay(part, undo_id)
        except (NotLeader, Overloaded, ProblemError) as error:
            if not handled:
                raise
            if isinstance(error, NoRoom):
                raise partly_refused(error, handled) from None
            raise OutcomeUnknown from None

    async def _replay(self, part: list[JobPlan], undo_id: int) -> list[int]:
        node = self._node
        job_ids = [each.job_id for each in part]
        changes = self._options.command.changes
        command = replace(part[0].command, job_ids=job_ids, changes=changes, undo_id=undo_id)
        decisions = {each.job_id: each.decision for each in part if each.decision is not None}
        if decisions:
            command = RetryFunctions(**{**asdict(command), "decisions": decisions})
        if self._options.merge or await differs_by_job(node, command):
            return await replay_merged(node, command, job_ids, self._options.merge or {})
        return await propose_in_parts(node, lambda ids: for_jobs(command, ids), job_ids)

    async def _repair_stopped(self, plan: JobPlan) -> int:
        node = self._node
        asked = self._options.command
        require_follow_ups(node.raft.state, for_jobs(asked, [plan.job_id]))
        changes, _ = changes_of(node, plan.job_id, asked.changes, self._options.merge or {})
        if self._options.has_new_payload and changes.payload is None:
            return Rejected.STALE_VERSION  # It is running again.
        command = resuming(node.raft.state, plan.job_id)
        keys = command.keys or KeySet(())
        keys = replace(keys, wants=with_release(keys.wants, asked.release or ""))
        has_keys = bool(keys.keys) or keys.wants is not None
        command = replace(
            command,
            changes=changes,
            run_at_ms=asked.run_at_ms,
            keys=keys if has_keys else None,
            drops_keys=not has_keys,
            decision=plan.decision,
        )
        result = await node.proposer.propose(command)
        return result if isinstance(result, Rejected) else 0
