"""The container of all replicated tables, with the counters of jobs.

Reducers and views reach rows through `Tables`. No row is tracked by the cyclic garbage collector:
see `stored.jobs.storage.rows`.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator, Sized
from itertools import chain
from operator import call
from typing import Any

from msgspec import Struct
from sortedcontainers import SortedDict

from cluster.machine.base.dict_with_sorted_index import PaginatedDict
from cluster.machine.base.table_protocols import AnyTable, sized_view
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.stored.access.tables import Keys, Openings, Secrets, SignOns
from cluster.machine.stored.alerts.tables import Alerts, Channels, Incidents
from cluster.machine.stored.applications.tables import Applications, OwnCalls, Versions
from cluster.machine.stored.audit.tables import Audit, AuditDefinitions, AuditShares
from cluster.machine.stored.broker.tables import BrokerRecords
from cluster.machine.stored.declared_limits.index import DeclaredLimits
from cluster.machine.stored.durable.tables.child_calls import Callers
from cluster.machine.stored.durable.tables.declarations import Declarations
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.durable.tables.failed_steps import FailedSteps
from cluster.machine.stored.durable.tables.functions import Functions, PastEvents
from cluster.machine.stored.durable.tables.loose_ends import LooseEnds
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.hooks.tables import Events, HandledEvents
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import REQUEST, UNIQUE, JobSpec
from cluster.machine.stored.jobs.storage.rows import (
    Job,
    JobExtra,
    QueueRow,
    SpecRow,
    TaskRow,
    copy_row,
)
from cluster.machine.stored.jobs.storage.table import JobEntry, JobTable, single_jobs
from cluster.machine.stored.jobs.tables.checkpoints import Checkpoints
from cluster.machine.stored.jobs.tables.cost_totals import Spending
from cluster.machine.stored.jobs.tables.dead_letters import DeadLetters
from cluster.machine.stored.jobs.tables.keys import KeyRecord, KeyTable, UniqueRecord
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys
from cluster.machine.stored.jobs.tables.links import CallbackTable, DependentTable
from cluster.machine.stored.jobs.tables.notes import JobNotes
from cluster.machine.stored.jobs.tables.stopping_jobs import StoppingJobs
from cluster.machine.stored.jobs.tables.watchers import WatcherIndex
from cluster.machine.stored.limits.tables.budgets import BudgetPeriods, BudgetSpending
from cluster.machine.stored.limits.tables.circuit_breakers import Breakers
from cluster.machine.stored.limits.tables.limits import Limits
from cluster.machine.stored.limits.tables.lowered_limits import LoweredLimits
from cluster.machine.stored.limits.tables.rate_limiters import RateLimiters
from cluster.machine.stored.locks.tables.lock_holders import LockHolders
from cluster.machine.stored.locks.tables.lock_queues import LockQueues
from cluster.machine.stored.locks.tables.locks import Locks
from cluster.machine.stored.locks.tables.shared_locks import SharedLocks
from cluster.machine.stored.mailboxes.tables import Mailboxes
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.stored.queues.tables import Controls
from cluster.machine.stored.schedules.tables.calendars import Calendars
from cluster.machine.stored.schedules.tables.ledgers import Ledgers
from cluster.machine.stored.schedules.tables.runs_by_occurrence import RunIndex
from cluster.machine.stored.schedules.tables.side_tables import (
    OutdatedRuns,
    ScheduleLinkTable,
    ScheduleWorkflowTable,
)
from cluster.machine.stored.splits.tables import Splits
from cluster.machine.stored.tasks import tables as tasks_tables
from cluster.machine.stored.tenants.tables import PayloadKeys, TenantRecords, Tenants
from cluster.machine.stored.tenants.task_names import tenant_task_name
from cluster.machine.stored.undo.tables import UndoLog
from cluster.machine.stored.workers.tables.workers import Workers
from cluster.machine.stored.workflows.tables.item_results import ItemResults
from cluster.machine.stored.workflows.tables.workflows import WorkflowTable
from cluster.utils.auto_slots import AutoSlots

__all__ = [  # re-exported, so that other modules need not know the storage package
    "Job",
    "JobEntry",
    "JobExtra",
    "JobTable",
    "QueueRow",
    "SpecRow",
    "copy_row",
    "single_jobs",
]

# This order determines the sections of snapshots and the counts in digests. Other tables follow by
# level and name, so a new table needs no entry here. Renaming its class must not change the order.
FIRST_TABLE_CLASSES: tuple[type[AnyTable], ...] = (
    DeadLetters, Workers, Calendars, Controls, Openings, Keys, DependentTable, CallbackTable,
    Limits, RateLimiters, Audit, WorkflowTable, Locks, JobKeys, LockQueues, Tenants, Checkpoints,
    Secrets, Events, SignOns, Breakers, Alerts, Channels, Incidents, PayloadKeys, ScheduleLinkTable,
    AuditShares, AuditDefinitions, StoppingJobs,
)  # fmt: skip
SEPARATELY_COUNTED = 3  # the first three tables are not part of `digest_row_counts`
_LEVELS = {
    kind: resource_type.level_of(kind)
    for resource_type in RESOURCE_TYPES
    for kind in resource_type.tables
}
_LATER_TABLE_CLASSES = sorted(
    _LEVELS.keys() - {*FIRST_TABLE_CLASSES}, key=lambda kind: (_LEVELS[kind], kind.__name__)
)
TABLE_CLASSES = (*FIRST_TABLE_CLASSES, *_LATER_TABLE_CLASSES)
INDEPENDENT_TABLE_CLASSES = [
    kind
    for kind in TABLE_CLASSES
    if kind not in (StoppingJobs, DependentTable, CallbackTable, WorkflowTable, Callers, Mailboxes)
    and kind is not ItemResults
]
_FIRST_LEVELS = [_LEVELS[kind] for kind in TABLE_CLASSES]

QUEUES_IDLE_MAX = 1_000  # idle queues stay listed, but one-off names must not accumulate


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
    uncancelled: int = 0  # cancelled jobs that an undo restored
    unskipped: int = 0


class Tables(metaclass=AutoSlots):
    """All tables of the replicated state, with the indexes and counters derived from them."""

    def __init__(self) -> None:
        self.jobs = JobTable()
        self.specs: dict[JobSpec, SpecRow] = {}
        self.queues = PaginatedDict[str, QueueRow]()
        self.task_names: dict[str, TaskRow] = {}
        # The queues without jobs, longest idle first. None below level 5.
        self.idle_queues: OrderedDict[str, None] | None = None
        self.schedules: SortedDict = SortedDict()  # schedule id -> ScheduleRow
        self.requests = KeyTable(KeyRecord)
        self.uniques = KeyTable(UniqueRecord)
        self.key_tables: dict[str, KeyTable[Any]] = {REQUEST: self.requests, UNIQUE: self.uniques}
        # The active runs of each schedule, kept after its deletion because it may be recreated.
        # Readers must sort the ids, because a replayed dead letter is added out of order.
        self.runs: dict[str, dict[int, None]] = {}
        self.tenants_running: dict[str, int] = {}  # running jobs per limited tenant or tenant task
        # The lanes in which attempts have ended, tracked if the leader sets this. Not replicated.
        self.freed_lanes: dict[tuple[str, str], None] | None = None
        # Likewise the job id and run time of each attempt that has ended without success.
        self.run_times_ms: list[tuple[int, int]] | None = None
        # Tables that save, load and check themselves. Some depend on other tables.
        self.watched = WatcherIndex()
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
            ItemResults: self.workflows.results,
            Callers: self.callers,
            Mailboxes: self.mailboxes,
        }
        self._by_class.update(
            zip(INDEPENDENT_TABLE_CLASSES, map(call, INDEPENDENT_TABLE_CLASSES), strict=True)
        )
        tables: list[AnyTable] = [*map(self._by_class.__getitem__, TABLE_CLASSES)]
        self.standalone = {table.section: table for table in tables}
        # Shortcuts to the most used tables.
        self.dead, self.workers, self.calendars = self[DeadLetters], self[Workers], self[Calendars]
        self.controls, self.limits, self.starts = self[Controls], self[Limits], self[RateLimiters]
        self.access, self.keys, self.tenants = self[Openings], self[Keys], self[Tenants]
        self.job_keys, self.lock_queues, self.locks = self[JobKeys], self[LockQueues], self[Locks]
        self.job_notes, self.spending = self[JobNotes], self[Spending]
        self.events, self.checkpoints = self[Events], self[Checkpoints]
        self.functions = self[Functions]
        self.breakers, self.payload_keys = self[Breakers], self[PayloadKeys]
        self.alerts, self.channels, self.incidents = self[Alerts], self[Channels], self[Incidents]
        self.tenant_records = self[TenantRecords]
        self.lowered_limits = self[LoweredLimits]
        self._link_tables()
        self.undo_log = self[UndoLog]
        self.warm = self.dead.warm = self.job_notes.warm = self.functions.warm = self.jobs.warm
        self[BrokerRecords].warm = self.callers.warm = self.checkpoints.warm = self.warm
        self.events.warm = self[Backlogs].warm = self.undo_log.warm = self.warm
        self.workflows.warm = self.workflows.results.warm = self.mailboxes.warm = self.warm
        self.audit, self.schedule_links = self[Audit], self[ScheduleLinkTable]
        self.schedule_workflows, self.run_index = self[ScheduleWorkflowTable], self[RunIndex]
        self.ledgers, self.outdated_runs = self[Ledgers], self[OutdatedRuns]
        self.applications, self.versions = self[Applications], self[Versions]
        self.own_calls = self[OwnCalls]
        self.loose_ends = self[LooseEnds]
        # A table enters the digest only from its own level on, so that a release with more tables
        # computes the same digests as older ones until the level is raised.
        # Splits are left out, because the digest has their results and the placements.
        self.by_level = [
            (level, table)
            for level, table in [*zip(_FIRST_LEVELS, tables, strict=True)][SEPARATELY_COUNTED:]
            if not isinstance(table, Splits)
        ]
        self._digest_tables: list[Sized] = []
        self._digest_tables_level = 0

    def _link_tables(self) -> None:
        self.events.handled = self[HandledEvents]
        self.functions.questions = self[Questions]
        self.functions.declarations = self[Declarations]
        self.functions.failed_steps = self[FailedSteps]
        self.lock_holders = self.functions.lock_holders = self[LockHolders]
        self.lock_holders.tables = self
        self.shared_locks = self[SharedLocks]
        self.lowered_limits.limits = self.limits
        self.budget_periods = self[BudgetPeriods]
        self.budget_spending = self[BudgetSpending]
        self.task_declarations = self[tasks_tables.Declarations]
        self.declared_limits = DeclaredLimits(self)
        for source in (self.task_declarations, self[Applications], self[Versions], self.workers):
            source.changed = self.declared_limits.changed
        self.counts_lanes = False  # whether `count_lane` has anything to count

    def __getitem__[T: AnyTable](self, table_class: type[T]) -> T:
        """Return the table of this class."""
        table: T = self._by_class[table_class]
        return table

    def digest_row_counts(self, level: int) -> list[int]:
        """Return the row count of each table that is part of the digest at this level."""
        if level != self._digest_tables_level:  # cached, because this is called often
            self._digest_tables = [
                sized_view(table) for first_level, table in self.by_level if first_level <= level
            ]
            self._digest_tables_level = level
        return [*map(len, self._digest_tables)]

    def expiries(self) -> Iterator[tuple[str, int]]:
        """Yield the prefixed key and expiry time of every expiring row, except check-ins,
        idempotency keys and unique keys."""
        tables = (
            *(self.locks, self.events, self.workflows, self[BrokerRecords]),
            *(self[PastEvents], self[Backlogs], self.undo_log, self.mailboxes),
            self.lowered_limits,
            self.budget_periods,
            self.loose_ends,
            self.shared_locks,
        )
        return chain.from_iterable(table.expiries() for table in tables)

    def is_live_or_dead(self, job_id: int) -> bool:
        return job_id in self.jobs or job_id in self.dead

    def add_run(self, schedule_id: str, job_id: int) -> None:
        self.runs.setdefault(schedule_id, {})[job_id] = None

    def drop_run(self, schedule_id: str, job_id: int) -> None:
        runs = self.runs.get(schedule_id)
        if runs is not None:
            runs.pop(job_id, None)
            self.outdated_runs.by_id.pop(job_id, None)
            if not runs:
                del self.runs[schedule_id]

    def intern_spec(self, spec: JobSpec) -> SpecRow:
        """Return the shared row of this spec, creating it on first use."""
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
            if row.lane == NOTIFICATION_LANE:
                queue.notification_specs |= {spec}
        return row

    def replace_spec(self, job: Job, spec: JobSpec) -> None:
        """Give a job options that differ in nothing on which a lane, a count or a lock depends."""
        old = job.spec_row
        job.spec_row = self.intern_spec(spec)
        job.spec_row.jobs += 1
        self.release_spec(old)

    def release_spec(self, row: SpecRow) -> None:
        """Drop one job's reference to a spec, and forget the spec if that was the last one."""
        row.jobs -= 1
        if not row.jobs:
            self.forget_spec(row)

    def forget_spec(self, row: SpecRow) -> None:
        """Remove a spec that no live job uses, and update its queue and task."""
        del self.specs[row.spec]
        if row.lane == NOTIFICATION_LANE:
            row.queue.notification_specs -= {row.spec}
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
        self._mark_idle(queue)
        if len(self.idle_queues) > QUEUES_IDLE_MAX:
            oldest, _ = self.idle_queues.popitem(last=False)
            del self.queues[oldest]

    def _mark_idle(self, queue: QueueRow) -> None:
        """Mark a queue as the most recently idle one. `queues` keeps this order too, so that a
        snapshot preserves it."""
        assert self.idle_queues is not None
        self.idle_queues[queue.name] = None
        # The set of names does not change, so the sorted index needs no update.
        dict.__setitem__(self.queues, queue.name, dict.pop(self.queues, queue.name))

    def order_idle_queues(self) -> None:
        """Start evicting idle queues oldest first. Members may disagree on the earlier order, so
        the initial order is by name."""
        self.idle_queues = OrderedDict()
        for queue in [self.queues[name] for name in sorted(self.queues)]:
            if not queue.specs:
                self._mark_idle(queue)

    def load_idle_queues(self) -> None:
        """Rebuild `idle_queues` after all jobs of a snapshot have been loaded."""
        idle = (name for name, queue in self.queues.items() if not queue.specs)
        self.idle_queues = OrderedDict.fromkeys(idle)

    def count_tenants(self, *, with_stopping: bool = True) -> None:
        """Recount the running jobs of each tenant and tenant task that has a limit."""
        counted = self.tenants_running = dict.fromkeys(self.limits.tenants, 0)
        for queue in self.queues.values() if counted else ():
            tenant, dot, _ = queue.name.partition(".")
            if dot and tenant in counted:
                counted[tenant] += queue.running
        if self.limits.tenant_tasks:
            jobs = self.running_jobs(with_stopping=with_stopping)
            running = Counter(tenant_task_name(job.spec_row.lane) for job in jobs)
            counted.update({name: running[name] for name in self.limits.tenant_tasks})
        self.choose_counters()

    def running_jobs(self, *, with_stopping: bool = True) -> Iterator[Job]:
        """Yield the jobs that count against limits, including those that are being stopped."""
        for worker in self.workers.values():
            yield from self.jobs.rows_of(worker.running)
        if with_stopping:
            yield from (row.letter.job for row in self.stopping.by_job.values())

    def choose_counters(self) -> None:
        self.counts_lanes = bool(self.tenants_running) or self.limits.has_tasks_in_code

    def count_lane(self, spec_row: SpecRow, delta: int) -> None:
        """Add `delta` to the running counts of this spec's tenant and task, if they have limits."""
        if self.limits.has_tasks_in_code:
            self.declared_limits.count_task(spec_row.lane, delta)
        tenant, dot, _ = spec_row.lane[0].partition(".")
        counted = self.tenants_running
        if dot and tenant in counted:
            counted[tenant] += delta
        if self.limits.tenant_tasks and (name := tenant_task_name(spec_row.lane)) in counted:
            counted[name] += delta

    def count(self, row: Job, state: int, delta: int) -> None:
        """Update the queue's counts for a job that enters (+1) or leaves (-1) `state`."""
        self.count_by_spec(row.spec_row, state, delta)
        if state != lifecycle.RETRYING:
            return
        suspended = row.spec_row.queue.suspended
        if delta < 0:
            if suspended:
                suspended.discard(row.id)
        elif self.functions.by_job and self.functions.is_suspended(row.id, row.attempt):
            suspended.add(row.id)

    def index_suspended(self) -> None:
        """Rebuild `QueueRow.suspended` after a snapshot was loaded or the time was set back."""
        for function in self.functions.by_job.values():
            job = self.jobs.get(function.job_id) if function.away else None
            if job is not None and job.state == lifecycle.RETRYING and job.attempt == function.away:
                job.spec_row.queue.suspended.add(job.id)

    def count_by_spec(self, spec_row: SpecRow, state: int, delta: int) -> None:
        """Add `delta` to the number of jobs of this spec in `state`."""
        queue = spec_row.queue
        if state == lifecycle.READY:
            queue.ready += delta
            spec_row.task.ready += delta
        elif state == lifecycle.RUNNING:
            queue.running += delta
            spec_row.task.running += delta
            if self.freed_lanes is not None and delta < 0:
                self.freed_lanes[spec_row.lane] = None
            if self.counts_lanes:
                self.count_lane(spec_row, delta)
        elif state == lifecycle.SCHEDULED:
            queue.scheduled += delta
        elif state == lifecycle.RETRYING:
            queue.retrying += delta
