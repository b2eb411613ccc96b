"""The rows of workflows: a definition, and what has become of each step."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from cluster.machine.base.shares import Usage, prefix_owner
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.links.watchers import Watched, Watcher
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.graph import Graph, graph_of

if TYPE_CHECKING:
    from cluster.machine.jobs.ending.stopping import StoppingJobs
    from cluster.machine.state import State
    from cluster.machine.time.shift import Shift

WORKFLOWS = "workflows"
WORKFLOWS_MAX, WORKFLOWS_SHARE = 100_000, 1_000  # that go on
KEPT_MAX = 10_000  # that are over; the oldest are forgotten first
KEPT_BYTES_MAX = 64 << 20

AWAITED = "w:"  # among the keys that expire
PAUSE = -1  # in place of a step

WAITING, RUNNING = lifecycle.SCHEDULED, lifecycle.RUNNING  # a step ends as jobs do


class Step(Struct, array_like=True, gc=False):
    """`outcome` is kept for steps that are told of it, and for an undo.

    Of a step for each item: payloads of the next `items` that have no job yet, `open` jobs that are
    not over, in `runs` by the first id with how many there were and are; `bad` jobs that did not
    complete, with the payload where no dead letter has it; `errors` are the first of these."""

    state: int = WAITING
    reason: str = ""
    job_id: int = 0
    started_ms: int = 0
    ended_ms: int = 0
    order: int = 0  # of completion
    outcome: bytes = b""
    total: int = 0
    completed: int = 0
    open: int = 0
    items: list[bytes] = []
    runs: dict[int, tuple[int, int]] = {}
    bad: dict[int, bytes] = {}
    errors: list[tuple[int, str]] = []
    undo: int = WAITING
    undo_id: int = 0
    due_ms: int = 0  # of a step that waits for an event or a time: when it does no longer
    # Of a step for each item that has an undo: how those that completed ended, then the jobs that
    # undo them, as `open`, `runs` and `bad` above.
    done: list[bytes] = []
    done_bytes: int = 0
    undo_open: int = 0
    undo_runs: dict[int, tuple[int, int]] = {}
    undo_bad: dict[int, bytes] = {}
    unmet: list[str] = []  # conditions that others have for its output
    # Of a step for each item, see the module `items`: how many are unread in their list, where
    # it is cut into pieces, the next one last, and what stands around an item in its payload.
    unread: int = 0
    cuts: list[int] = []
    frame: tuple[bytes, ...] = ()

    @property
    def is_over(self) -> bool:
        return self.state >= lifecycle.COMPLETED

    @property
    def unbegun(self) -> int:
        """Items that have no job yet."""
        return len(self.items) + self.unread


class Workflow(Struct, array_like=True, gc=False):
    """`state` as of a job; a workflow that undoes steps is over when that is done. Jobs that begin
    before `deadline_ms` end by then."""

    id: int
    name: str
    key: str
    plans: tuple[StepPlan, ...]
    steps: list[Step]
    created_ms: int
    state: int = RUNNING
    ended_ms: int = 0
    cancelled: str | None = None  # why
    undoes: bool = False
    completions: int = 0
    paused_ms: int = 0  # since when; 0: it goes on
    timeout_ms: int = 0
    deadline_ms: int = 0  # 0: it may take as long as it likes
    unjudged: bool = False  # steps wait once more, and nobody has looked yet whether they may start
    key_ttl_ms: int = 0  # how long it keeps its key after its end

    @property
    def owner(self) -> str:
        return _owner_of(self.plans)

    def is_late(self, now_ms: int) -> bool:
        return 0 < self.deadline_ms <= now_ms

    @property
    def pause_ends_ms(self) -> int:
        """0: it lasts until somebody ends it. After its time a workflow may only clean up, and be
        paused again."""
        return self.deadline_ms if 0 < self.paused_ms < self.deadline_ms else 0

    def size(self) -> int:
        """About how many bytes it holds."""
        plans = sum(sum(map(len, plan.texts)) + len(plan.items) + 500 for plan in self.plans)
        return plans + sum(
            len(step.outcome)
            + sum(map(len, step.items))
            + sum(map(len, step.frame))
            + sum(map(len, step.done))
            + sum(map(len, step.bad.values()))
            + 50 * (len(step.bad) + len(step.items))
            for step in self.steps
        )


def _owner_of(plans: Sequence[StepPlan]) -> str:
    """The tenant in whose share a workflow counts. All steps of a tenant's workflow are in its
    queues."""
    return prefix_owner(plans[0].spec.queue) if plans else ""


def await_key(workflow_id: int, place: int) -> str:
    return f"{workflow_id}/{place}"


class WorkflowTable:
    """All workflows by id, and those that are over in the order in which they ended."""

    section = WORKFLOWS
    row = Workflow

    def __init__(self, watched: Watched, stopping: StoppingJobs) -> None:
        self.by_id: dict[int, Workflow] = {}
        self.by_key: dict[str, int] = {}  # below level HOLDS; see the module `keys`
        self.graphs: dict[int, Graph] = {}  # by id; they follow from the plans
        self._over: dict[int, int] = {}  # id -> size
        self._over_of: dict[str, dict[int, None]] = {}  # by owner, in the order of `_over`
        self._over_bytes = Usage()
        self.usage = Usage()  # of workflows that go on
        self.has_shares = False  # True from level ISOLATION on
        self.half_undone: dict[int, None] = {}  # those that ended with an undo that had failed
        self._watched = watched
        self._stopping = stopping  # jobs of cancelled workflows
        self._awaited: dict[str, dict[tuple[int, int], None]] = {}  # by event: workflow and place

    def __len__(self) -> int:
        return len(self.by_id)

    def has_room(self, state: State, plans: Sequence[StepPlan]) -> bool:
        """Whether a new workflow with these steps may begin."""
        limit, share = WORKFLOWS_MAX, WORKFLOWS_SHARE
        return self.usage.has_room(state, _owner_of(plans), 1, limit=limit, share=share)

    def rows(self) -> Iterator[Workflow]:
        """All workflows, those that are over first, in the order in which they ended."""
        yield from (self.by_id[workflow_id] for workflow_id in self._over)
        yield from (self.by_id[i] for i in sorted(self.by_id) if i not in self._over)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.add(row)
            for place, step in enumerate(row.steps):
                watcher = Watcher(WORKFLOWS, row.id, place)
                for first, (count, _) in step.runs.items():
                    self._watched.add_run(first, count, watcher)
                for job_id in (step.job_id, *step.bad):
                    if job_id:
                        self._watched.add(job_id, watcher)
                undoer = Watcher(WORKFLOWS, row.id, ~place)
                for first, (count, _) in step.undo_runs.items():
                    self._watched.add_run(first, count, undoer)
                for job_id in (step.undo_id, *step.undo_bad):
                    if job_id:
                        self._watched.add(job_id, undoer)
                if step.state == RUNNING:
                    self.await_event(row, place)
            if row.state != RUNNING:
                self.end(row)

    def add(self, row: Workflow) -> None:
        self.by_id[row.id] = row
        self.usage.add(row.owner)
        self.graphs[row.id] = graph_of(row.plans)
        if row.key:
            self.by_key[row.key] = row.id

    def end(self, row: Workflow) -> None:
        """The workflow is over. If too many are kept, older ones are forgotten."""
        size = self._over[row.id] = row.size()
        self._over_of.setdefault(row.owner, {})[row.id] = None
        self._over_bytes.add(row.owner, size)
        self.usage.add(row.owner, -1)
        if any(step.undo == lifecycle.FAILED for step in row.steps):
            self.half_undone[row.id] = None
        while len(self._over) > KEPT_MAX or (
            self._over_bytes.total > KEPT_BYTES_MAX and len(self._over) > 1
        ):
            self.forget(self.by_id[self._first_to_forget(row)])

    def _first_to_forget(self, ended: Workflow) -> int:
        """The oldest finished workflow of the owner that keeps the most, so that a busy tenant
        cannot push out the results of a quiet one. The workflow that has just ended stays."""
        if self.has_shares:
            if len(self._over) > KEPT_MAX:
                _, owner = max(zip(map(len, self._over_of.values()), self._over_of, strict=True))
            else:
                owner = self._over_bytes.largest()
            if (oldest := next(iter(self._over_of[owner]))) != ended.id:
                return oldest
        return next(iter(self._over))

    def weigh(self, row: Workflow) -> None:
        """One that is over holds more than before, or less."""
        if row.id in self._over:
            size = row.size()
            self._over_bytes.add(row.owner, size - self._over[row.id])
            self._over[row.id] = size

    def reopen(self, row: Workflow) -> None:
        if row.id in self._over:
            self._over_bytes.add(row.owner, -self._over.pop(row.id))
            del self._over_of[row.owner][row.id]
            if not self._over_of[row.owner]:
                del self._over_of[row.owner]
            self.usage.add(row.owner)
        self.half_undone.pop(row.id, None)

    def ended_in(self, prefix: str) -> list[Workflow]:
        """Workflows that are over, and whose queues all begin with this prefix."""
        rows = [self.by_id[workflow_id] for workflow_id in self._over]
        return [row for row in rows if all(p.spec.queue.startswith(prefix) for p in row.plans)]

    def forget(self, row: Workflow) -> None:
        """Forget a workflow that is over."""
        self.reopen(row)
        del self.by_id[row.id], self.graphs[row.id]
        self.usage.add(row.owner, -1)
        if self.by_key.get(row.key) == row.id:
            del self.by_key[row.key]
        for place in range(len(row.steps)):
            self.leave_jobs(row, place)

    def leave_jobs(self, row: Workflow, place: int) -> list[int]:
        """The jobs of a step that is over are not followed any more."""
        step = row.steps[place]
        ids = [step.job_id, *step.bad]
        for job_id in ids:
            self._watched.drop(job_id, Watcher(WORKFLOWS, row.id, place))
        undo_ids = [step.undo_id, *step.undo_bad]
        for job_id in undo_ids:
            self._watched.drop(job_id, Watcher(WORKFLOWS, row.id, ~place))
        return [*ids, *undo_ids]

    # -- events ----------------------------------------------------------------------------------

    def await_event(self, row: Workflow, place: int) -> None:
        wait = row.plans[place].wait
        if wait is not None and wait.event:
            self._awaited.setdefault(wait.event, {})[row.id, place] = None

    def waits_no_more(self, row: Workflow, place: int) -> None:
        wait = row.plans[place].wait
        waiting = self._awaited.get(wait.event) if wait is not None else None
        if wait is not None and waiting is not None:
            waiting.pop((row.id, place), None)
            if not waiting:
                del self._awaited[wait.event]

    def waiting_for(self, event: str) -> list[tuple[int, int]]:
        return sorted(self._awaited.get(event, ()))

    def expiries(self) -> Iterator[tuple[str, int]]:
        for row in self.by_id.values():
            if row.pause_ends_ms:
                yield AWAITED + await_key(row.id, PAUSE), row.pause_ends_ms
            for place, step in enumerate(row.steps if row.state == RUNNING else ()):
                if step.due_ms and step.state == RUNNING:
                    yield AWAITED + await_key(row.id, place), step.due_ms

    def set_back(self, shift: Shift) -> None:
        for row in self.by_id.values():
            row.created_ms, row.ended_ms = shift.past(row.created_ms), shift.past(row.ended_ms)
            row.paused_ms = shift.past(row.paused_ms) if row.paused_ms else 0
            if row.deadline_ms:
                row.deadline_ms = shift.due(row.deadline_ms, shift.from_ms)
            for step in row.steps:
                step.started_ms = shift.past(step.started_ms)
                step.ended_ms = shift.past(step.ended_ms)
                step.due_ms = shift.due(step.due_ms, shift.from_ms) if step.due_ms else 0

    def check(self) -> None:
        awaited: dict[str, dict[tuple[int, int], None]] = {}
        for row in self.by_id.values():
            name = f"workflow {row.id}"
            assert (row.state == RUNNING) == (row.id not in self._over), f"{name}: over or not"
            assert (row.state == RUNNING) == (not row.ended_ms), f"{name}: ended at another time"
            running = any(step.state == RUNNING for step in row.steps)
            undoing = any(step.undo == RUNNING for step in row.steps)
            stops = self._stopping.are_of(row.id)
            goes_on = running or undoing or row.paused_ms > 0
            is_awaited = goes_on or (stops and row.state == RUNNING)
            assert (row.state == RUNNING) == is_awaited, f"{name}: waits for nobody"
            for place, step in enumerate(row.steps):
                wait = row.plans[place].wait
                if wait is not None and wait.event and step.state == RUNNING:
                    awaited.setdefault(wait.event, {})[row.id, place] = None
                if not row.plans[place].is_group:
                    continue
                left = sum(left for _, left in step.runs.values())
                assert step.open >= left, f"{name}: step {place} has lost jobs"
                assert bool(step.unread) == (len(step.cuts) > 1), f"{name}: step {place} reads on"
                if step.state == RUNNING:
                    is_awaited = bool(step.open or row.paused_ms or stops)
                    assert is_awaited, f"{name}: step {place} waits for nobody"
        assert awaited == self._awaited, "other events are waited for"
        assert self._over_bytes.total == sum(self._over.values()), "wrong size of kept workflows"
        assert self.usage.total == len(self.by_id) - len(self._over), "wrong count of workflows"
