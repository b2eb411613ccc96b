"""How rows are stored. Only this module knows, and what it is made of: `rows`, `blocks` and
`jobtable` for jobs. Reducers and views go through it.

No row is tracked by the cyclic collector, see `rows`.
"""

from __future__ import annotations

from array import array
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sized
from itertools import chain
from operator import call
from typing import Any, TypeVar

from msgspec import Struct
from sortedcontainers import SortedDict

from cluster.machine.access.keys import Keys, Openings
from cluster.machine.access.own_tasks import own_task
from cluster.machine.access.payload_keys import PayloadKeys
from cluster.machine.access.secrets import Secrets
from cluster.machine.access.sign_ons import SignOns
from cluster.machine.access.tenants import Tenants
from cluster.machine.alerts.channels import Channels
from cluster.machine.alerts.table import Alerts, Incidents
from cluster.machine.audit.definitions import AuditDefinitions
from cluster.machine.audit.shares import AuditShares
from cluster.machine.audit.trail import Audit
from cluster.machine.base.ordered import Ordered
from cluster.machine.base.registry import AnyTable, counted
from cluster.machine.calendars import Calendars
from cluster.machine.checkins import Checkins
from cluster.machine.durable.backlogs import Backlogs
from cluster.machine.durable.callers import Callers
from cluster.machine.durable.questions import Questions
from cluster.machine.durable.table import Functions, PastEvents
from cluster.machine.events import Events
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.checkpoints import Checkpoints
from cluster.machine.jobs.dead_letters.table import DeadLetters
from cluster.machine.jobs.ending.stopping import StoppingJobs
from cluster.machine.jobs.keys.table import JobKeys
from cluster.machine.jobs.keys.unique import KeyRecord, UniqueRecord
from cluster.machine.jobs.links.tables import CallbackTable, DependentTable
from cluster.machine.jobs.links.watchers import Watched
from cluster.machine.jobs.notes import JobNotes
from cluster.machine.jobs.spending import Spending
from cluster.machine.jobs.storage.blocks import Block
from cluster.machine.jobs.storage.rows import Job, JobExtra, QueueRow, SpecRow, TaskRow, new_row
from cluster.machine.jobs.storage.slices import Slice
from cluster.machine.jobs.storage.table import JobTable
from cluster.machine.jobs.turns import Turns
from cluster.machine.limits.breakers import Breakers
from cluster.machine.limits.starts import Starts
from cluster.machine.limits.table import Limits
from cluster.machine.locks import Locks
from cluster.machine.mailboxes.table import Mailboxes
from cluster.machine.model import JobChanges, JobSpec, ScheduleEvent
from cluster.machine.nouns import NOUNS
from cluster.machine.queues import Controls
from cluster.machine.schedules.links import ScheduleLinkTable
from cluster.machine.undo.log import UndoLog
from cluster.machine.workers.table import Workers
from cluster.machine.workflows.table import WorkflowTable
from cluster.plan import Plan
from cluster.timerwheel import Timer

__all__ = [  # what is passed on: nobody else needs to know where a job's row is made
    "Block",
    "Job",
    "JobExtra",
    "JobTable",
    "QueueRow",
    "Slice",
    "SpecRow",
    "new_row",
]

T = TypeVar("T", bound=AnyTable)

# In the order of their sections in snapshots, and of their counts in digests. Those of later levels
# follow by level and name, so a new table needs no line here.
FIRST_KINDS: tuple[type[AnyTable], ...] = (
    DeadLetters, Workers, Calendars, Controls, Openings, Keys, DependentTable, CallbackTable,
    Limits, Starts, Audit, WorkflowTable, Locks, JobKeys, Turns, Tenants, Checkpoints, Secrets,
    Events, SignOns, Breakers, Alerts, Channels, Incidents, PayloadKeys, ScheduleLinkTable,
    AuditShares, AuditDefinitions, StoppingJobs,
)  # fmt: skip
COUNTED_APART = 3  # so many of the first ones are not among `rare_counts`
_LEVELS = {kind: noun.level_of(kind) for noun in NOUNS for kind in noun.tables}
_LATER = sorted(_LEVELS.keys() - {*FIRST_KINDS}, key=lambda kind: (_LEVELS[kind], kind.__name__))
KINDS = (*FIRST_KINDS, *_LATER)
MADE_ALONE = [
    kind
    for kind in KINDS
    if kind not in (StoppingJobs, DependentTable, CallbackTable, WorkflowTable, Callers, Mailboxes)
]
_SINCE = [_LEVELS[kind] for kind in KINDS]

QUEUES_IDLE_MAX = 1_000  # idle queues are shown, but names made up per job must not pile up


class ManualRun(Struct, array_like=True, frozen=True, gc=False):
    """Triggered by hand and not started yet."""

    nominal_ms: int
    changes: JobChanges


class Backfill(Struct, gc=False):
    """Occurrences of the past that shall run. `waiting` were not offered yet; `buffer` were, at
    ticks, and wait for a run to end. `finished_ms` 0: it goes on."""

    id: int
    overlap: str
    per_minute: int
    note: str
    created_ms: int
    total: int
    waiting: array[int]
    buffer: array[int]
    launched: int = 0
    skipped: int = 0
    finished_ms: int = 0
    next_ms: int = 0  # the next tick
    timer: Timer | None = None


class Waiting(Struct, gc=False):
    """Runs that a schedule may not start yet: nominal times, and runs asked for by hand."""

    late: array[int]
    buffer: array[int]
    manual: list[ManualRun]
    backfills: dict[int, Backfill]


def nominals(values: Iterable[int] = ()) -> array[int]:
    """Eight bytes each, as thousands of schedules may have many."""
    return array("q", values)


def new_waiting() -> Waiting:
    return Waiting(nominals(), nominals(), [], {})


class ScheduleRow(Struct, gc=False):
    """A recurring job. `next_fire_ms` is when the next occurrence is due, 0 when there is none or
    it is paused; `next_nominal_ms` the time by which that occurrence is known.

    Every occurrence up to `accounted_ms` was launched or written down. `version` grows with each
    definition. Without a timer a planned one is due: see `State.due_schedules`."""

    id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: int
    next_fire_ms: int
    created_ms: int
    queue_timeout_ms: int = 0
    total_timeout_ms: int = 0
    paused: bool = False
    note: str = ""
    last_fire_ms: int = 0
    last_job_id: int = 0
    run_count: int = 0
    skipped_count: int = 0
    timer: Timer | None = None
    plan: Plan = Plan(())
    overlap: str = "allow_all"
    max_executions: int = 0
    executions: int = 0  # launched by plan, on time or late
    version: int = 1
    changed_ms: int = 0
    ended: str = ""  # why nothing is planned any more
    next_nominal_ms: int = 0
    last_nominal_ms: int = 0
    accounted_ms: int = 0
    next_backfill_id: int = 1
    waiting: Waiting | None = None
    recent: array[int] | None = None  # see `strip`
    events: list[ScheduleEvent] | None = None
    # Pairs, first and last: nominal times to come that ran already, while time was wrong.
    ran_ahead: array[int] | None = None


class Totals(Struct, gc=False):
    """Replicated counters since the cluster began, so that they survive failover and restart."""

    submitted: int = 0
    completed: int = 0
    failed: int = 0
    cancelled: int = 0
    skipped: int = 0
    retries: int = 0
    lost_workers: int = 0
    fired: int = 0
    rejected_internal: int = 0
    revived: int = 0
    uncancelled: int = 0  # lived again, as somebody took back what had ended them
    unskipped: int = 0


class Tables:
    """All rows of the cluster."""

    def __init__(self) -> None:
        self.jobs = JobTable()
        self.specs: dict[JobSpec, SpecRow] = {}
        self.queues = Ordered[str, QueueRow]()
        self.task_names: dict[str, TaskRow] = {}
        # Those without a job, the one that has been so for longest first; None below REPAIRS.
        self.idle_queues: OrderedDict[str, None] | None = None
        self.schedules: SortedDict = SortedDict()  # schedule id -> ScheduleRow
        self.requests: dict[str, KeyRecord] = {}
        self.uniques: dict[str, UniqueRecord] = {}
        # Live jobs by the schedule that launched them, also when that is gone: it may come back
        # under the same name. Whoever goes through them sorts them: one may have been dead.
        self.runs: dict[str, dict[int, None]] = {}
        self.tenants_running: dict[str, int] = {}  # tasks of tenants as well
        # Tables that see to themselves. Some are made of others.
        self.watched = Watched()
        self.stopping = StoppingJobs()
        self.dependents = DependentTable(self.watched)
        self.callbacks = CallbackTable(self.watched)
        self.workflows = WorkflowTable(self.watched, self.stopping)
        self.callers = Callers(self.watched)
        self.mailboxes = Mailboxes(self.watched)
        self._by_class: dict[type, Any] = {
            StoppingJobs: self.stopping,
            DependentTable: self.dependents,
            CallbackTable: self.callbacks,
            WorkflowTable: self.workflows,
            Callers: self.callers,
            Mailboxes: self.mailboxes,
        }
        self._by_class.update(zip(MADE_ALONE, map(call, MADE_ALONE), strict=True))
        tables: list[AnyTable] = [*map(self._by_class.__getitem__, KINDS)]
        self.standalone = {table.section: table for table in tables}
        # Those that are asked often, or from many places.
        self.dead, self.workers, self.calendars = self[DeadLetters], self[Workers], self[Calendars]
        self.controls, self.limits, self.starts = self[Controls], self[Limits], self[Starts]
        self.access, self.keys, self.tenants = self[Openings], self[Keys], self[Tenants]
        self.job_keys, self.turns, self.locks = self[JobKeys], self[Turns], self[Locks]
        self.job_notes, self.spending = self[JobNotes], self[Spending]
        self.events, self.checkpoints = self[Events], self[Checkpoints]
        self.functions = self[Functions]
        self.functions.questions = self[Questions]
        self.breakers, self.payload_keys = self[Breakers], self[PayloadKeys]
        self.alerts, self.channels, self.incidents = self[Alerts], self[Channels], self[Incidents]
        self.undo_log = self[UndoLog]
        self.audit, self.schedule_links = self[Audit], self[ScheduleLinkTable]
        # Each counts in the digest from its own level on: releases that know more tables must come
        # to the same digests as others until the cluster is raised.
        self.by_level = [*zip(_SINCE, tables, strict=True)][COUNTED_APART:]
        self._counted: list[Sized] = []
        self._counted_level = 0

    def __getitem__(self, kind: type[T]) -> T:
        """The table of this class."""
        table: T = self._by_class[kind]
        return table

    def rare_counts(self, level: int) -> list[int]:
        """How many rows each table has that counts in the digest at this level."""
        if level != self._counted_level:  # asked with every entry of the log
            self._counted = [counted(table) for since, table in self.by_level if since <= level]
            self._counted_level = level
        return [*map(len, self._counted)]

    def expiries(self) -> Iterator[tuple[str, int]]:
        """What expires by the second, prefixed by its table; but for keys of requests and jobs."""
        tables = (
            *(self.locks, self.events, self.workflows),
            *(self[Checkins], self[PastEvents], self[Backlogs], self.undo_log, self.mailboxes),
        )
        return chain.from_iterable(table.expiries() for table in tables)

    def add_run(self, schedule_id: str, job_id: int) -> None:
        self.runs.setdefault(schedule_id, {})[job_id] = None

    def drop_run(self, schedule_id: str, job_id: int) -> None:
        runs = self.runs.get(schedule_id)
        if runs is not None:
            runs.pop(job_id, None)
            if not runs:
                del self.runs[schedule_id]

    def intern(self, spec: JobSpec) -> SpecRow:
        """The shared row of this spec, created on first sight."""
        row = self.specs.get(spec)
        if row is None:
            queue = self.queues.get(spec.queue)
            if queue is None:
                queue = self.queues[spec.queue] = QueueRow(spec.queue)
            elif not queue.specs and self.idle_queues is not None:
                del self.idle_queues[queue.name]
            queue.specs += 1
            task = self.task_names.get(spec.name)
            if task is None:
                task = self.task_names[spec.name] = TaskRow(spec.name)
            task.specs += 1
            row = self.specs[spec] = SpecRow(spec, queue, (spec.queue, spec.name), 0, task)
        return row

    def release_spec(self, row: SpecRow) -> None:
        """One live job fewer has this spec."""
        row.jobs -= 1
        if not row.jobs:
            self.forget_spec(row)

    def forget_spec(self, row: SpecRow) -> None:
        """No live job points at this spec any more."""
        del self.specs[row.spec]
        queue, task = row.queue, row.task
        task.specs -= 1
        if not task.specs:
            del self.task_names[task.name]
        queue.specs -= 1
        if queue.specs:
            return
        if self.idle_queues is None:
            if len(self.queues) > QUEUES_IDLE_MAX:
                del self.queues[queue.name]
            return
        self._rest(queue)
        if len(self.idle_queues) > QUEUES_IDLE_MAX:
            oldest, _ = self.idle_queues.popitem(last=False)
            del self.queues[oldest]

    def _rest(self, queue: QueueRow) -> None:
        """It is the newest of those without a job; `queues` has them in this order, too, so that a
        snapshot tells it."""
        assert self.idle_queues is not None
        self.idle_queues[queue.name] = None
        # Its name is there before and after: pages need not hear of it.
        dict.__setitem__(self.queues, queue.name, dict.pop(self.queues, queue.name))

    def order_idle_queues(self) -> None:
        """From now on the one that is idle for longest is forgotten first. Members may differ in
        what they know of the time before: the order of names is the same everywhere."""
        self.idle_queues = OrderedDict()
        for queue in [self.queues[name] for name in sorted(self.queues)]:
            if not queue.specs:
                self._rest(queue)

    def load_idle_queues(self) -> None:
        """From a snapshot, once all jobs are there."""
        idle = (name for name, queue in self.queues.items() if not queue.specs)
        self.idle_queues = OrderedDict.fromkeys(idle)

    def count_tenants(self) -> None:
        """How many jobs run of each tenant, and of each task of one, that is limited; nobody else
        is counted."""
        counted = self.tenants_running = dict.fromkeys(self.limits.tenants, 0)
        for queue in self.queues.values() if counted else ():
            tenant, dot, _ = queue.name.partition(".")
            if dot and tenant in counted:
                counted[tenant] += queue.running
        if self.limits.own_tasks:
            rows = [self.jobs.rows_of(worker.running) for worker in self.workers.values()]
            running = Counter(own_task(job.kind.lane) for job in chain.from_iterable(rows))
            counted.update({name: running[name] for name in self.limits.own_tasks})

    def count_tenant(self, kind: SpecRow, step: int) -> None:
        """Books `step` running jobs more of this kind, if its tenant or its task is limited."""
        tenant, dot, _ = kind.lane[0].partition(".")
        counted = self.tenants_running
        if not dot:
            return
        if is_limited := tenant in counted:
            counted[tenant] += step
        if len(counted) > is_limited and (name := own_task(kind.lane)) in counted:
            counted[name] += step

    def count(self, row: Job, state: int, step: int) -> None:
        """Book that `row` enters (+1) or leaves (-1) `state` in its queue's counts."""
        self.count_kind(row.kind, state, step)

    def count_kind(self, kind: SpecRow, state: int, step: int) -> None:
        """Book `step` rows of this kind more (or fewer) in `state`."""
        queue = kind.queue
        if state == lifecycle.READY:
            queue.ready += step
        elif state == lifecycle.RUNNING:
            queue.running += step
            kind.task.running += step
            if self.tenants_running:
                self.count_tenant(kind, step)
        elif state == lifecycle.SCHEDULED:
            queue.scheduled += step
        elif state == lifecycle.RETRYING:
            queue.retrying += step
