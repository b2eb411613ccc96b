"""The table of workflows, with the definition and the progress of each step.

At the limit for finished workflows, the tenant that keeps the most loses one. Completed and
cancelled workflows go before failed ones, but keep at least a quarter of the room. Half of a
tenant's room is reserved for the runs of schedules, and the schedule that takes the most loses its
oldest run first.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes, ValuePage, WarmRows
from cluster.machine.base.snapshot_record_splitting import (
    RECORD_BYTES_TARGET,
    CompoundRecords,
    RecordsInParts,
    chunks_by_weight,
    encoded_rows,
)
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage, prefix_owner
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.links.notify_dependents_of_job_end import JobWatcher, WatcherIndex
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.dag_index import Graph, graph_of
from cluster.machine.workflows.item_results import ItemResults
from cluster.machine.workflows.wait_index import WaitIndex
from quorate.wire.schedule_logical_time import LogicalTime

if TYPE_CHECKING:
    from cluster.machine.jobs.ending.stopping_jobs_table import StoppingJobs
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

WORKFLOWS = "workflows"
WORKFLOWS_MAX, WORKFLOWS_SHARE = 100_000, 1_000  # running workflows
KEPT_MAX = 10_000  # finished workflows; see `_next_to_evict`
RETAINED_BYTES_MAX = 64 << 20
# Workflows that did not fail are evicted first, down to this part, so that their results are read.
UNFAILED_DIVISOR = 4
EVICTED_AT_ONCE = 100  # A purge of dead letters can release many workflows.

WAIT_TIMER_PREFIX = "w:"  # marks waiting steps among the expiry timer keys
PAUSE_INDEX = -1  # the step index in the timer key of a pause

WAITING, RUNNING = lifecycle.SCHEDULED, lifecycle.RUNNING  # Steps use the states of jobs.


_count_of: Callable[[ValuePage], int] = attrgetter("count")


class Step(Struct, array_like=True, gc=False):
    """The progress of one step. `outcome` is stored if a later step or an undo reads it.

    A map step also uses these fields:

    * `items`: the payloads of the next items that have no job yet; see also `bare_items`.
    * `open`: the number of unfinished jobs.
    * `runs`: the id ranges of these jobs, as first id -> (created, still open).
    * `bad`: the jobs that did not complete, with the payload unless a dead letter has it.
    * `errors`: the first errors of these jobs.
    """

    state: int = WAITING
    reason: str = ""
    job_id: int = 0
    started_ms: int = 0
    ended_ms: int = 0
    order: int = 0  # position in the order of completion
    outcome: ColdBytes = b""
    total: int = 0
    completed: int = 0
    open: int = 0
    items: list[ColdBytes] = []
    runs: dict[int, tuple[int, int]] = {}
    bad: dict[int, ColdBytes] = {}
    errors: list[tuple[int, str]] = []
    undo: int = WAITING
    undo_id: int = 0
    due_ms: int = 0  # when a wait ends, or the timer of a step with an undo: see `begun_steps`
    # For a map step with an undo: the outcomes of the completed items, and the undo jobs, tracked
    # like `open`, `runs` and `bad` above.
    done: list[ColdBytes] = []
    done_bytes: int = 0
    undo_open: int = 0
    undo_runs: dict[int, tuple[int, int]] = {}
    undo_bad: dict[int, bytes] = {}
    unmet: list[str] = []  # the conditions of later steps that the output does not meet
    # For a map step (see `advancing.py`): the number of items not yet decoded, the chunk
    # offsets in reverse order, and the constant parts of the payload.
    unread: int = 0
    cuts: list[int] = []
    frame: tuple[ColdBytes, ...] = ()
    marked: bool = False  # A user set the state by hand; from level 12 on.
    # From level 13 on, for a map step that a later step reads, and from level 19 on for every map
    # step: see `item_results`.
    keeps_items: bool = False
    output_bytes: int = 0  # of the items' outputs; 0 if only the ids of their jobs are kept
    next_index: int = 0  # of the first item that has never had a job
    indexes: dict[int, int] = {}  # job id -> item index, for the open jobs and those in `bad`
    retried: list[int] = []  # the indexes of the last entries of `items`, which a retry put back
    torn_down_by: tuple[str, ...] = ()  # for a setup step, its teardowns that have started
    # From level 13 on:
    runs_again: bool = False  # An earlier step was replayed, so this step is reset when it ends.
    has_old_inputs: bool = False  # A step that it read was rerun or marked after it had started.
    owed_payload: ColdBytes | None = None  # for a teardown that is owed; see `teardowns`
    # From level 14 on: the next items of a map step, without the frame.
    bare_items: list[ValuePage] = []
    # From level 14 on: how many jobs a map step has created, and how many before each of `runs`.
    created_jobs: int = 0
    first_items: dict[int, int] = {}
    # From level 14 on, outcomes go here. They are later than those in `done`.
    done_pages: list[ValuePage] = []
    # From level 14 on: the items whose undo has completed, and those whose failed undo was purged.
    completed_undos: int = 0
    purged_undos: int = 0
    writers: tuple[str, ...] = ()  # from level 15 on; see `step_contracts`
    sent_by: str = ""  # from level 16 on: the sender of the event that a wait step has received
    # From level 19 on (see `input_types`): the distinct types of a map step's payloads. If there
    # are several, each item has the position of its own.
    item_types: list[str] = []
    item_type_numbers: list[int] = []
    owed_types: str = ""  # of `owed_payload`
    cancelled_items: int = 0  # from level 19 on: the items whose jobs were cancelled

    @property
    def tracks_items(self) -> bool:
        """Whether `indexes`, `next_index` and `retried` are kept up to date."""
        return self.keeps_items or bool(self.item_type_numbers)

    @property
    def is_over(self) -> bool:
        return self.state >= lifecycle.COMPLETED

    @property
    def awaits_item_retry(self) -> bool:
        """Whether this fan-out has run before, and retries only its unfinished items when its
        dependencies have run again. That happens from level 16 on."""
        return self.state == WAITING and self.total > 0

    @property
    def unstarted_items(self) -> int:
        """The number of items that have no job yet."""
        return len(self.items) + sum(map(_count_of, self.bare_items)) + self.unread

    @property
    def has_items_to_undo(self) -> bool:
        """Whether completed items have an undo that has no job yet."""
        return bool(self.done or self.done_pages)


def job_ids_of(step: Step) -> Iterator[int]:
    """Yield the ids of a step's current jobs. Some of the jobs may have ended."""
    ids = [step.job_id, *step.bad]
    for first, (count, _) in step.runs.items():
        ids += range(first, first + count)
    return filter(None, dict.fromkeys(ids))


class Workflow(Struct, array_like=True, gc=False):
    """One run of a workflow. `state` uses the states of jobs, and stays RUNNING while steps are
    being undone. Jobs that start before `deadline_ms` must end by then, unless their step has an
    undo."""

    id: int
    name: str
    key: str
    plans: tuple[StepPlan, ...]
    steps: list[Step]
    created_ms: int
    state: int = RUNNING
    ended_ms: int = 0
    cancelled: str | None = None  # the reason, if it was cancelled
    undoes: bool = False
    completions: int = 0
    paused_ms: int = 0  # when it was paused; 0: not paused
    timeout_ms: int = 0
    deadline_ms: int = 0  # 0: no deadline
    unjudged: bool = False  # Steps were reset, and have not been evaluated since.
    key_ttl_ms: int = 0  # how long it keeps its key after its end
    # From level 12 on: how often each step was reset after it had started, by step index.
    reruns: dict[int, int] = {}
    logical: LogicalTime | None = None  # All of its jobs get this logical time.
    schedule_id: str = ""  # set if the workflow is a run of that schedule
    # Set for a run of a schedule that is rerun. It may start when fewer than this many such runs
    # are active.
    rerun_limit: int = 0
    is_queued: bool = False  # Its pause ends when `rerun_limit` allows it.
    # Set for a finished run of a schedule that a rerun or a mark has reopened. It is then outside
    # the overlap policy.
    was_reopened: bool = False
    is_superseded: bool = False  # A later run of its schedule has replaced it; from level 13 on.
    # From level 13 on: earlier runs of its date whose attempts were stopping when it was created.
    # From level 18 on, for a submitted run: the cancelled runs of its key that had not ended.
    awaited_runs: tuple[int, ...] = ()
    replaced_graphs: int = 0  # how many reruns have changed its graph; from level 14 on
    continued_step: int | None = None  # only in snapshots, from level 14 on; see `_snapshot_rows`

    @property
    def owner(self) -> str:
        return _owner_of(self.plans)

    def is_late(self, now_ms: int) -> bool:
        return 0 < self.deadline_ms <= now_ms

    @property
    def pause_ends_ms(self) -> int:
        """When the pause ends by itself, or 0 for never. A pause ends at the workflow's deadline. A
        pause that begins after the deadline, during clean-up, has no end."""
        return self.deadline_ms if 0 < self.paused_ms < self.deadline_ms else 0

    def size(self) -> int:
        """Estimate the bytes that the workflow holds."""
        plans = sum(sum(map(len, plan.texts)) + len(plan.items) + 500 for plan in self.plans)
        return plans + sum(
            len(step.outcome)
            + len(step.owed_payload or b"")
            + sum(map(len, step.items))
            + _size_of_pages(step.bare_items + step.done_pages)
            + sum(map(len, step.frame))
            + sum(map(len, step.done))
            + sum(map(len, step.bad.values()))
            + 50 * (len(step.bad) + len(step.items) + len(step.indexes))
            + 4 * step.next_index
            + sum(map(len, step.item_types))
            + 8 * len(step.item_type_numbers)
            for step in self.steps
        )


def _size_of_pages(pages: list[ValuePage]) -> int:
    return sum([len(page.data) for page in pages])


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
            yield Workflow(flow.id, "", "", (), [part], 0, continued_step=step_index)


def _without_values(step: Step) -> Step:
    bare = replace(step, outcome=b"", owed_payload=None, frame=(), items=[], bare_items=[], done=[])
    return replace(bare, done_pages=[], bad=dict.fromkeys(step.bad, b""))


def _values_in_parts(step: Step) -> Iterator[Step]:
    def size_of(values: Iterable[ColdBytes]) -> int:
        return sum(map(len, values))

    if step.outcome or step.owed_payload is not None or step.frame:
        yield Step(outcome=step.outcome, owed_payload=step.owed_payload, frame=step.frame)
    yield from (Step(items=part) for part in chunks_by_weight(step.items, size_of))
    yield from (Step(bare_items=part) for part in chunks_by_weight(step.bare_items, _size_of_pages))
    yield from (Step(done_pages=part) for part in chunks_by_weight(step.done_pages, _size_of_pages))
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


def _owner_of(plans: Sequence[StepPlan]) -> str:
    """Return the tenant whose share a workflow counts against. All steps of a tenant's workflow are
    in that tenant's queues."""
    return prefix_owner(plans[0].spec.queue) if plans else ""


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
        return self.usage.has_room(tenancy, _owner_of(plans), 1, limit=limit, share=share)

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
