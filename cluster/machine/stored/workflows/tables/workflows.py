"""The table of workflows, with the definition and the progress of each step.

At the limit for finished workflows, the tenant that keeps the most loses one. Completed and
cancelled workflows go before failed ones, but keep at least a quarter of the room. Half of a
tenant's room is reserved for the runs of schedules, and the schedule that takes the most loses its
oldest run first.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.snapshot_record_splitting import (
    RECORD_BYTES_TARGET,
    CompoundRecords,
    RecordsInParts,
    chunks_by_weight,
    encoded_rows,
)
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.jobs.tables.stopping_jobs import StoppingJobs
from cluster.machine.stored.jobs.tables.watchers import WatcherIndex
from cluster.machine.stored.workflows.dag_index import Graph, graph_of
from cluster.machine.stored.workflows.rows import (
    RUNNING,
    Step,
    StepPlan,
    Workflow,
    owner_of_plans,
    size_of_pages,
)
from cluster.machine.stored.workflows.tables.item_results import ItemResults
from cluster.machine.stored.workflows.tables.wait_index import WaitIndex

WORKFLOWS = "workflows"
WORKFLOWS_MAX, WORKFLOWS_SHARE = 100_000, 1_000  # running workflows
KEPT_MAX = 10_000  # finished workflows; see `_next_to_evict`
RETAINED_BYTES_MAX = 64 << 20
# Workflows that did not fail are evicted first, down to this part, so that their results are read.
UNFAILED_DIVISOR = 4
EVICTED_AT_ONCE = 100  # A purge of dead letters can release many workflows.

WAIT_TIMER_PREFIX = "w:"  # marks waiting steps among the expiry timer keys
PAUSE_INDEX = -1  # the step index in the timer key of a pause


def job_ids_of(step: Step) -> Iterator[int]:
    """Yield the ids of a step's current jobs. Some of the jobs may have ended."""
    ids = [step.job_id, *step.bad]
    for first, (count, _) in step.runs.items():
        ids += range(first, first + count)
    return filter(None, dict.fromkeys(ids))


def _snapshot_rows(flow: Workflow) -> Iterator[Workflow]:
    """Yield the rows for a workflow in a snapshot, which reads and writes each row in memory. A
    large workflow is written without its cold values. They follow in rows with a `continued_step`,
    each of which has some values of that step."""
    if flow.size() <= RECORD_BYTES_TARGET:
        yield flow
        return
    yield replace(flow, steps=[*map(_without_values, flow.steps)])
    for step_index, step in enumerate(flow.steps):
        for part in _values_in_parts(step):
            yield Workflow(
                id=flow.id,
                name="",
                key="",
                plans=(),
                steps=[part],
                created_ms=0,
                continued_step=step_index,
            )


def _without_values(step: Step) -> Step:
    bare = replace(step, outcome=b"", owed_payload=None, frame=(), items=[], bare_items=[], done=[])
    return replace(bare, done_pages=[], bad=dict.fromkeys(step.bad, b""))


def _values_in_parts(step: Step) -> Iterator[Step]:
    def size_of(values: Iterable[ColdBytes]) -> int:
        return sum(map(len, values))

    if step.outcome or step.owed_payload is not None or step.frame:
        yield Step(outcome=step.outcome, owed_payload=step.owed_payload, frame=step.frame)
    yield from (Step(items=part) for part in chunks_by_weight(step.items, size_of))
    yield from (Step(bare_items=part) for part in chunks_by_weight(step.bare_items, size_of_pages))
    yield from (Step(done_pages=part) for part in chunks_by_weight(step.done_pages, size_of_pages))
    yield from (Step(done=part) for part in chunks_by_weight(step.done, size_of))
    for job_ids in chunks_by_weight(step.bad, lambda ids: size_of(step.bad[i] for i in ids)):
        yield Step(bad={job_id: step.bad[job_id] for job_id in job_ids})


def _add_values(step: Step, part: Step) -> None:
    step.outcome, step.frame = part.outcome or step.outcome, part.frame or step.frame
    if part.owed_payload is not None:
        step.owed_payload = part.owed_payload
    step.items += part.items
    step.bare_items += part.bare_items
    step.done += part.done
    step.done_pages += part.done_pages
    step.bad |= part.bad


def wait_timer_key(workflow_id: int, step_index: int) -> str:
    return f"{workflow_id}/{step_index}"


class _RetainedRuns:
    """The finished workflows of one tenant, grouped by schedule. Workflows without a schedule are
    the group "". The grouping keeps a nightly run available for reruns on a busy cluster."""

    def __init__(self) -> None:
        self.ids: dict[str, dict[int, None]] = {}  # in order of their end
        self.counts, self.sizes = TenantUsage(), TenantUsage()
        self._unfailed: dict[str, dict[int, None]] = {}
        self._unfailed_sizes = TenantUsage()

    def add(self, row: Workflow, size: int) -> None:
        self.ids.setdefault(row.schedule_id, {})[row.id] = None
        self.counts.add(row.schedule_id)
        if row.state != lifecycle.FAILED:
            self._unfailed.setdefault(row.schedule_id, {})[row.id] = None
        self.grow(row, size)

    def grow(self, row: Workflow, size: int) -> None:
        self.sizes.add(row.schedule_id, size)
        if row.id in self._unfailed.get(row.schedule_id, ()):
            self._unfailed_sizes.add(row.schedule_id, size)

    def drop(self, row: Workflow, size: int) -> None:
        self.grow(row, -size)
        self.counts.add(row.schedule_id, -1)
        for groups in (self.ids, self._unfailed):
            groups.get(row.schedule_id, {}).pop(row.id, None)
            if not groups.get(row.schedule_id):
                groups.pop(row.schedule_id, None)

    def next_to_evict(self, *, by_count: bool, spares_failed: bool) -> int:
        """Return the id of the finished workflow to evict next. It is the oldest one without a
        schedule if those use more than half of the space, and otherwise the oldest run of the
        schedule that uses the most."""
        usage, group = self.counts if by_count else self.sizes, ""
        if 2 * usage.by_owner.get("", 0) <= usage.total:
            _, group = max((used, name) for name, used in usage.by_owner.items() if name)
        if spares_failed and (unfailed := self._unfailed.get(group)):
            used = len(unfailed) if by_count else self._unfailed_sizes.by_owner.get(group, 0)
            if UNFAILED_DIVISOR * used > usage.by_owner.get(group, 0):
                return next(iter(unfailed))
        return next(iter(self.ids[group]))


class WorkflowTable:
    """The table of workflows by id. It also keeps the finished ones in order of their end.

    A finished workflow with a dead letter is *held*: it is outside that order and its limits,
    because replaying the dead letter continues the workflow."""

    section = WORKFLOWS
    row = Workflow

    def __init__(self, watched: WatcherIndex, stopping: StoppingJobs) -> None:
        self.by_id: dict[int, Workflow] = {}
        self.by_key: dict[str, int] = {}  # below level 9; see the module `keys`
        self.graphs: dict[int, Graph] = {}  # by id; derived from the plans
        self._finished_sizes: dict[int, int] = {}  # id -> size
        self._finished_by_owner: dict[
            str, dict[int, None]
        ] = {}  # by owner, in the order of `_finished_sizes`
        self._finished_bytes = TenantUsage()
        self._retained_runs: dict[str, _RetainedRuns] = {}  # by owner
        self.usage = TenantUsage()  # counts running workflows
        self.has_shares = False  # True from level 12 on
        self.keeps_failures = False  # True from level 13 on
        self.held: dict[int, None] = {}
        self._dead: Container[int] = ()
        self.with_failed_undo: dict[
            int, None
        ] = {}  # ids of workflows that ended with a failed undo
        self.results = ItemResults()
        self.waits = WaitIndex()
        self.warm = WarmRows()  # shared with `Tables`
        self._watched = watched
        self._stopping = stopping  # jobs of cancelled workflows
        # event -> (workflow id, step index)
        self._awaited: dict[str, dict[tuple[int, int], None]] = {}

    def __len__(self) -> int:
        return len(self.by_id)

    def has_room(self, tenancy: Tenancy, plans: Sequence[StepPlan]) -> bool:
        """Return whether a new workflow with these steps may begin."""
        limit, share = WORKFLOWS_MAX, WORKFLOWS_SHARE
        return self.usage.has_room(tenancy, owner_of_plans(plans), 1, limit=limit, share=share)

    def may_reopen(self, tenancy: Tenancy, owner: str, count: int) -> bool:
        """Return whether this many finished workflows of the owner may run again."""
        return self.usage.has_room(
            tenancy, owner, count, limit=WORKFLOWS_MAX, share=WORKFLOWS_SHARE
        )

    def awaits_old_attempts(self, row: Workflow) -> bool:
        """Return whether cancelled attempts still run that could overwrite a new job's work."""
        is_stopping = self._stopping.has_workflow
        is_awaited = is_stopping if row.schedule_id else self.is_winding_down
        return is_stopping(row.id) or any(map(is_awaited, row.awaited_runs))

    def is_winding_down(self, workflow_id: int) -> bool:
        """Return whether a cancelled workflow still has attempts, teardowns or undos that run."""
        row = self.by_id.get(workflow_id)
        is_cleaning_up = row is not None and row.state == RUNNING and row.cancelled is not None
        return is_cleaning_up or self._stopping.has_workflow(workflow_id)

    def records_in_parts(self) -> RecordsInParts:
        others = dict.fromkeys(sorted(self.by_id.keys() - self._finished_sizes.keys()))
        ids: list[dict[int, Any]] = [self._finished_sizes, others]
        return CompoundRecords(ids, lambda key: len(self.by_id[key].steps), self._records_of)

    def _records_of(self, workflow_ids: Iterable[int]) -> Iterable[object]:
        flows = map(self.by_id.__getitem__, workflow_ids)
        return encoded_rows(chain.from_iterable(map(_snapshot_rows, flows)))

    def rows(self) -> Iterator[Workflow]:
        """Yield all workflows: first the evictable ones in order of their end, then the rest."""
        yield from (self.by_id[workflow_id] for workflow_id in self._finished_sizes)
        yield from (self.by_id[i] for i in sorted(self.by_id) if i not in self._finished_sizes)

    def scheduled(self) -> Iterator[tuple[str, int]]:
        """Yield the schedule id and the workflow id of each running workflow of a schedule."""
        for row in self.by_id.values():
            if row.schedule_id and row.state == RUNNING:
                yield row.schedule_id, row.id

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            if row.continued_step is not None:
                flow = self.by_id[row.id]
                _add_values(flow.steps[row.continued_step], row.steps[0])
                self.update_size(flow)
                self.warm.note_workflow(flow.id)
                continue
            self.add(row)
            for step_index, step in enumerate(row.steps):
                watcher = JobWatcher(WORKFLOWS, row.id, step_index)
                for first, (count, _) in step.runs.items():
                    self._watched.add_run(first, count, watcher)
                for job_id in (step.job_id, *step.bad):
                    if job_id:
                        self._watched.add(job_id, watcher)
                undo_watcher = JobWatcher(WORKFLOWS, row.id, ~step_index)
                for first, (count, _) in step.undo_runs.items():
                    self._watched.add_run(first, count, undo_watcher)
                for job_id in (step.undo_id, *step.undo_bad):
                    if job_id:
                        self._watched.add(job_id, undo_watcher)
                if step.state == RUNNING:
                    self.await_event(row, step_index)
            if row.state != RUNNING:
                self.end(row, evicts=not self.keeps_failures)

    def add(self, row: Workflow) -> None:
        self.by_id[row.id] = row
        self.warm.note_workflow(row.id)
        self.usage.add(row.owner)
        self.graphs[row.id] = graph_of(row.plans)
        self.waits.add(row.id, row.plans)
        if row.key:
            self.by_key[row.key] = row.id

    def set_plans(self, row: Workflow, plans: tuple[StepPlan, ...]) -> None:
        self.waits.drop(row.id, row.plans)
        row.plans = plans
        self.waits.add(row.id, plans)

    def end(self, row: Workflow, *, evicts: bool = True) -> None:
        """Register a workflow as finished, and evict older ones if too many are kept."""
        self._retain(row)
        self.usage.add(row.owner, -1)
        if any(step.undo == lifecycle.FAILED for step in row.steps):
            self.with_failed_undo[row.id] = None
        # Make room for at least this workflow, but leave a large surplus to later ends.
        count_goal = len(self._finished_sizes) - EVICTED_AT_ONCE
        bytes_goal = self._finished_bytes.total - self._finished_sizes.get(row.id, 0)
        while evicts and (
            len(self._finished_sizes) > KEPT_MAX
            or (self._finished_bytes.total > RETAINED_BYTES_MAX and len(self._finished_sizes) > 1)
        ):
            self.forget(self.by_id[self._next_to_evict(row)])
            if self.keeps_failures and len(self._finished_sizes) <= count_goal:
                evicts = self._finished_bytes.total > bytes_goal

    def keep_failures(self, dead: Container[int]) -> None:
        """Switch to the rules of level 13. `dead` is the table of dead letters."""
        self.keeps_failures, self._dead = True, dead
        for row in self.by_id.values():
            self.update_hold(row)

    def _must_hold(self, row: Workflow) -> bool:
        return bool(self._dead) and any(
            job_id in self._dead
            for step in row.steps
            for job_id in chain((step.job_id, step.undo_id), step.bad, step.undo_bad)
        )

    def update_hold(self, row: Workflow) -> None:
        """Hold or release a workflow whose dead letters have changed. A released workflow counts as
        the newest, so that the purge can still be undone."""
        if row.state != RUNNING and self._must_hold(row) != (row.id in self.held):
            self._unretain(row)
            self._retain(row)

    def _retain(self, row: Workflow) -> None:
        if self._must_hold(row):
            self.held[row.id] = None
            return
        size = self._finished_sizes[row.id] = row.size()
        self._finished_by_owner.setdefault(row.owner, {})[row.id] = None
        self._finished_bytes.add(row.owner, size)
        self._retained_runs.setdefault(row.owner, _RetainedRuns()).add(row, size)

    def _unretain(self, row: Workflow) -> None:
        if row.id in self.held:
            del self.held[row.id]
            return
        self._retained_runs[row.owner].drop(row, self._finished_sizes[row.id])
        self._finished_bytes.add(row.owner, -self._finished_sizes.pop(row.id))
        del self._finished_by_owner[row.owner][row.id]
        if not self._finished_by_owner[row.owner]:
            del self._finished_by_owner[row.owner], self._retained_runs[row.owner]

    def _next_to_evict(self, ended: Workflow) -> int:
        """Return the id of the workflow to evict: one of the tenant that keeps the most, so that a
        busy tenant cannot displace a quiet one's results. `ended` stays."""
        if self.has_shares:
            if by_count := len(self._finished_sizes) > KEPT_MAX:
                _, owner = max(
                    zip(
                        map(len, self._finished_by_owner.values()),
                        self._finished_by_owner,
                        strict=True,
                    )
                )
            else:
                owner = self._finished_bytes.largest()
            for oldest in (
                self._retained_runs[owner].next_to_evict(
                    by_count=by_count, spares_failed=self.keeps_failures
                ),
                next(iter(self._finished_by_owner[owner])),
            ):
                if oldest != ended.id:
                    return oldest
        return next(iter(self._finished_sizes))

    def update_size(self, row: Workflow) -> None:
        """Update the recorded size of a finished workflow."""
        if row.id in self._finished_sizes:
            size = row.size()
            self._finished_bytes.add(row.owner, size - self._finished_sizes[row.id])
            self._retained_runs[row.owner].grow(row, size - self._finished_sizes[row.id])
            self._finished_sizes[row.id] = size

    def reopen(self, row: Workflow) -> None:
        if row.id in self._finished_sizes or row.id in self.held:
            self._unretain(row)
            self.usage.add(row.owner)
        self.with_failed_undo.pop(row.id, None)

    def ended_in(self, prefix: str) -> list[Workflow]:
        """Return the finished workflows whose queues all begin with this prefix."""
        rows = [
            self.by_id[workflow_id] for workflow_id in (*self._finished_sizes, *sorted(self.held))
        ]
        return [row for row in rows if all(p.spec.queue.startswith(prefix) for p in row.plans)]

    def forget(self, row: Workflow) -> None:
        """Delete a finished workflow."""
        self.reopen(row)
        del self.by_id[row.id], self.graphs[row.id]
        self.results.drop(row.id)
        self.waits.drop(row.id, row.plans)
        self.usage.add(row.owner, -1)
        if self.by_key.get(row.key) == row.id:
            del self.by_key[row.key]
        for step_index in range(len(row.steps)):
            self.unwatch_jobs(row, step_index)

    def unwatch_jobs(self, row: Workflow, step_index: int) -> list[int]:
        """Stop watching the jobs of a finished step, and return their ids."""
        step = row.steps[step_index]
        ids = [step.job_id, *step.bad]
        for job_id in ids:
            self._watched.drop(job_id, JobWatcher(WORKFLOWS, row.id, step_index))
        undo_ids = [step.undo_id, *step.undo_bad]
        for job_id in undo_ids:
            self._watched.drop(job_id, JobWatcher(WORKFLOWS, row.id, ~step_index))
        return [*ids, *undo_ids]

    # -- events ----------------------------------------------------------------------------------

    def await_event(self, row: Workflow, step_index: int) -> None:
        wait = row.plans[step_index].wait
        if wait is not None and wait.event:
            self._awaited.setdefault(wait.event, {})[row.id, step_index] = None

    def stop_awaiting(self, row: Workflow, step_index: int) -> None:
        wait = row.plans[step_index].wait
        waiting = self._awaited.get(wait.event) if wait is not None else None
        if wait is not None and waiting is not None:
            waiting.pop((row.id, step_index), None)
            if not waiting:
                del self._awaited[wait.event]

    def awaited_events(self) -> Iterable[str]:
        return self._awaited.keys()

    def waiting_for(self, event: str) -> list[tuple[int, int]]:
        return sorted(self._awaited.get(event, ()))

    def expiries(self) -> Iterator[tuple[str, int]]:
        for row in self.by_id.values():
            if row.pause_ends_ms:
                yield WAIT_TIMER_PREFIX + wait_timer_key(row.id, PAUSE_INDEX), row.pause_ends_ms
            for step_index, step in enumerate(row.steps if row.state == RUNNING else ()):
                if step.due_ms and step.state == RUNNING:
                    yield WAIT_TIMER_PREFIX + wait_timer_key(row.id, step_index), step.due_ms

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.by_id.values():
            row.created_ms, row.ended_ms = (
                shift.correct_past(row.created_ms),
                shift.correct_past(row.ended_ms),
            )
            row.paused_ms = shift.correct_past(row.paused_ms) if row.paused_ms else 0
            if row.deadline_ms:
                row.deadline_ms = shift.correct_due(row.deadline_ms, shift.from_ms)
            for step in row.steps:
                step.started_ms = shift.correct_past(step.started_ms)
                step.ended_ms = shift.correct_past(step.ended_ms)
                step.due_ms = shift.correct_due(step.due_ms, shift.from_ms) if step.due_ms else 0

    def check(self) -> None:
        awaited: dict[str, dict[tuple[int, int], None]] = {}
        waits = WaitIndex()
        for row in self.by_id.values():
            waits.add(row.id, row.plans)
            name = f"workflow {row.id}"
            is_held = row.state != RUNNING and self._must_hold(row)
            assert is_held == (row.id in self.held), f"{name}: wrong hold"
            assert (row.state == RUNNING or is_held) == (row.id not in self._finished_sizes), (
                f"{name}: wrong finished index"
            )
            assert (row.state == RUNNING) == (not row.ended_ms), f"{name}: wrong end time"
            assert row.paused_ms or not row.is_queued, f"{name}: queued, but not paused"
            running = any(step.state == RUNNING for step in row.steps)
            undoing = any(step.undo == RUNNING for step in row.steps)
            has_stopping_jobs = self.awaits_old_attempts(row)
            is_active = running or undoing or row.paused_ms > 0
            may_be_running = is_active or (has_stopping_jobs and row.state == RUNNING)
            assert (row.state == RUNNING) == may_be_running, (
                f"{name}: its state does not match its steps"
            )
            for step_index, step in enumerate(row.steps):
                wait = row.plans[step_index].wait
                if wait is not None and wait.event and step.state == RUNNING:
                    awaited.setdefault(wait.event, {})[row.id, step_index] = None
                if not row.plans[step_index].is_group:
                    continue
                kept = self.results.count(row.id, row.plans[step_index].id)
                assert kept == step.completed * step.keeps_items, f"{name}: lost item results"
                unfinished = sum(unfinished for _, unfinished in step.runs.values())
                assert step.open >= unfinished, f"{name}: step {step_index} has lost jobs"
                assert bool(step.unread) == (len(step.cuts) > 1), (
                    f"{name}: step {step_index} has wrong chunk offsets"
                )
                if step.state == RUNNING:
                    may_be_running = bool(step.open or row.paused_ms or has_stopping_jobs)
                    assert may_be_running, f"{name}: step {step_index} is running without open jobs"
        assert self.results.bytes_by_workflow.keys() <= self.by_id.keys(), "orphaned item results"
        assert awaited == self._awaited, "the index of awaited events is wrong"
        assert waits.by_key == self.waits.by_key, "the index of wait steps is wrong"
        assert self._finished_bytes.total == sum(self._finished_sizes.values()), (
            "wrong size of kept workflows"
        )
        retained_bytes = sum(each.sizes.total for each in self._retained_runs.values())
        assert retained_bytes == self._finished_bytes.total, "wrong size of kept runs"
        assert self.usage.total == len(self.by_id) - len(self._finished_sizes) - len(self.held), (
            "wrong count of workflows"
        )
