"""Describes recorded work that new jobs repeat, as after a clone, a rerun or a backfill."""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from cluster.actors.history.cluster_reads import jobs_without_steps
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.history import HistoryError
from cluster.history.step_journals import RETENTION_MS
from cluster.machine.reducers.workflows.unique_keys import holder
from cluster.machine.stored.durable.rows import Function, Record
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.rows import Step, Workflow
from cluster.machine.views import JobFilter, JobView
from cluster.machine.views import job as job_view
from cluster.services.access.key_namespaces import namespace
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.lookup_and_listing import find_job, list_jobs_page
from cluster.services.jobs.step_journal_queries import find_step_journal
from cluster.services.repairs.attempt_facts import last_error, public_id_marks
from cluster.services.repairs.journal_preview import describe_copy
from cluster.services.repairs.recorded_work import key_round_of
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR
from quorate.wire.repairs import NEW_KEY, RepairedWork

JOBS_READ_MAX = 10_000  # The history is read for so many jobs per request.
PAGE_JOBS = 200
READ_TIMEOUT_S = 2.0
PAYLOAD_BYTES = 1  # that a listed job is cut to


def status_of(state: int) -> str:
    return {lifecycle.COMPLETED: "completed", lifecycle.FAILED: "failed"}.get(state, "unfinished")


def row_of_step(flow: Workflow, index: int, action: str) -> RepairedWork:
    step = flow.steps[index]
    return RepairedWork(
        name=flow.plans[index].id,
        kind="item" if flow.plans[index].is_group else "job",
        status="undone" if step.undo == lifecycle.COMPLETED else status_of(step.state),
        action=action,
        job_id=str(step.job_id) if step.job_id else None,
        workflow_id=str(flow.id),
    )


def _has_begun_again(function: Function) -> bool:
    """`BeginAgain` discards the journal, and with it the record of the first round of keys."""
    if function.repair is not None and function.repair.earlier_rounds:
        return function.repair.earlier_rounds[0][1] > 0
    return key_round_of(function.repair, function.restarts) > 0


def _with_public_id(
    steps: list[RepairedWork], job: RepairedWork, marks: list[str]
) -> list[RepairedWork]:
    """Adds the marks of a function's attempts, which may have had effects outside the steps."""
    repeated = [each for each in steps if each.action == NEW_KEY and each.job_id == job.job_id]
    is_covered = any(each.marks for each in repeated)
    if steps and (not marks or is_covered):
        return steps
    return [*steps, replace(job, marks=marks)]


class NewJobs:
    """Passes rows to `add`. Work beyond JOBS_READ_MAX jobs is marked without being read, and `warn`
    gets the reason."""

    def __init__(
        self,
        node: NodeParts,
        add: Callable[[Iterable[RepairedWork]], None],
        warn: Callable[[str], None],
    ) -> None:
        self._node = node
        self._add = add
        self._warn = warn
        self._reads_left = JOBS_READ_MAX
        self._stop_reason = f"at its limit of {JOBS_READ_MAX:,} jobs"
        self._slicer = TimeSlicer(node.clock)

    def add_unknown(self, row: RepairedWork) -> None:
        self._add([replace(row, marks=["key_unknown"])])

    def _add_unread(self, row: RepairedWork) -> None:
        self.add_unknown(row)
        self._warn(
            f"The preview has stopped reading {self._stop_reason}. It marks the remaining jobs "
            "because it has not checked them."
        )

    def _give_up_reading(self) -> None:
        """A member that does not answer must not hold up the repair."""
        self._reads_left = 0
        self._stop_reason = "after a failed read of the history"

    async def add_clone(self, view: JobView, copied: Sequence[Record] = ()) -> None:
        row = RepairedWork(view.spec.name, "job", status_of(view.state), NEW_KEY)
        await self._add_view(row, view, copied, is_clone=True)

    async def add_job(self, row: RepairedWork, job_id: int) -> None:
        await self._slicer.step()
        row = replace(row, job_id=str(job_id))
        if self._is_plain_dead_letter(job_id):
            letter = job_view(self._node.raft.state, job_id)
            assert letter is not None
            self._add_plain(row, letter)
            return
        if not self._reads_left:
            self._add_unread(row)
            return
        try:
            view = await find_job(self._node, job_id)
        except ProblemError, HistoryError:
            self._reads_left -= 1
            self.add_unknown(row)
        else:
            await self._add_view(row, view)

    async def add_steps(self, flow: Workflow, indexes: Iterable[int]) -> None:
        for index in sorted(indexes):
            step = flow.steps[index]
            row = row_of_step(flow, index, NEW_KEY)
            count = step.total - step.unstarted_items if flow.plans[index].is_group else 1
            if not (step.job_id or step.total) or not count:
                continue
            if not PRINCIPAL.get().sees(flow.plans[index].spec.queue):
                continue
            if row.status == "undone" and flow.plans[index].is_group:
                await self._add_undone_items(row, step)
            elif row.status == "undone":
                self._add([row])
            elif step.job_id:
                await self.add_job(row, step.job_id)
            else:
                dead = {*filter(self._node.raft.state.tables.dead.__contains__, step.bad)}
                count -= len(dead)
                status = "completed" if count == step.completed else ""
                wanted = JobFilter(status, tag=results_tag(flow, flow.plans[index]))
                await self._add_items(row, wanted, count, dead)
                for job_id in sorted(dead):
                    await self.add_job(replace(row, status="failed"), job_id)

    async def _add_undone_items(self, row: RepairedWork, step: Step) -> None:
        """A fan-out undoes only its completed items."""
        if (undone := step.completed - step.purged_undos) > 0:
            self._add([replace(row, count=undone)])
        if step.purged_undos:
            self.add_unknown(replace(row, status="completed", count=step.purged_undos))
        for job_id in sorted(step.bad):
            await self.add_job(replace(row, status="failed"), job_id)

    async def _add_items(
        self, row: RepairedWork, wanted: JobFilter, count: int, left_out: set[int]
    ) -> None:
        if not count:
            return
        try:
            views, is_cut = await self._list_items(wanted, count, left_out)
            stepless = await jobs_without_steps(self._node, [view.id for view in views])
        except HistoryError:
            self._give_up_reading()
            self._add_unread(replace(row, count=count))
            return
        for view in views:
            is_stepless = view.id in stepless and view.state == lifecycle.COMPLETED
            is_stepless &= view.id not in self._node.raft.state.tables.functions.by_job
            item = replace(row, status=status_of(view.state))
            await self._add_view(item, view, is_stepless=is_stepless)
        if count > len(views):
            add_rest = self._add_unread if is_cut else self.add_unknown
            add_rest(replace(row, count=count - len(views)))

    async def _list_items(
        self, wanted: JobFilter, count: int, left_out: set[int]
    ) -> tuple[list[JobView], bool]:
        """Returns up to `count` items, and whether the limit has ended the search. Items that a
        retry has replaced have the tag too, so completed items are preferred."""
        completed, others = list[JobView](), list[JobView]()
        before_id = 0
        room = self._reads_left
        while room and len(completed) < count:
            await self._slicer.pause()
            page, before_id = await list_jobs_page(
                self._node, wanted, before_id, min(room, PAGE_JOBS), PAYLOAD_BYTES
            )
            for view in page:
                if view.id not in left_out:
                    (completed if view.state == lifecycle.COMPLETED else others).append(view)
                    room -= 1
            if not before_id:
                break
        return sorted([*completed, *others][:count], key=lambda view: view.id), not room

    async def _add_view(
        self,
        row: RepairedWork,
        view: JobView,
        copied: Sequence[Record] = (),
        *,
        is_clone: bool = False,
        is_stepless: bool = False,
    ) -> None:
        """`is_stepless` means that the history is known to have no journal of this job."""
        await self._slicer.step()
        row = replace(row, job_id=str(view.id))
        if (not view.attempt and not copied) or self._is_plain_dead_letter(view.id):
            self._add_plain(row, view)
            return
        if not self._reads_left:
            self._add_unread(row)
            return
        self._reads_left -= 1
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                function = None if is_stepless else await find_step_journal(self._node, view)
        except ProblemError, HistoryError, TimeoutError:
            self._give_up_reading()
            self._add_unread(row)
            return
        if function is not None:
            if _has_begun_again(function) and not is_clone:  # A clone has the latest payload.
                name = f"{row.name} (earlier rounds)"
                self.add_unknown(replace(row, name=name, status="completed"))
            work = describe_copy(self._node, function, copied, locks=view.locks)
            work = _with_public_id(work, row, public_id_marks(self._node.raft.state, view))
            self._add(replace(each, workflow_id=row.workflow_id) for each in work)
        elif self._has_lost_journal(view):
            self.add_unknown(row)
        else:
            self._add_plain(row, view)

    def _add_plain(self, row: RepairedWork, view: JobView) -> None:
        """Marks a job that may have used its public id, or whose id is the key of a later
        workflow, which a new job submits again."""
        job_id = view.id
        marks = public_id_marks(self._node.raft.state, view)
        principal = PRINCIPAL.get()
        scope = namespace(principal.tenant, principal.queues) or SCOPE_SEPARATOR
        forms = (with_tenant(str(job_id)), f"{scope}{job_id}")
        if any(holder(self._node.raft.state, key) > job_id for key in forms):
            marks = marks or ["key_unknown"]
        error = last_error(self._node, view) if view.state == lifecycle.FAILED else None
        self._add([replace(row, marks=marks, attempt=view.attempt, error=error)])

    def _is_plain_dead_letter(self, job_id: int) -> bool:
        tables = self._node.raft.state.tables
        return job_id in tables.dead and job_id not in tables.functions.by_job

    def _has_lost_journal(self, view: JobView) -> bool:
        if view.id in self._node.raft.state.tables.dead:
            return False
        is_purged = view.state == lifecycle.FAILED
        return is_purged or 0 < view.finished_ms < self._node.raft.now_ms - RETENTION_MS
