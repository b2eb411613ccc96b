"""The root object of the replicated state."""

from collections.abc import Callable, Collection, Iterable, Sequence

from cluster.machine.base.command_results import Result, Submitted
from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_18, LEVEL_19
from cluster.machine.base.forward_jumps import ForwardJump
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    LEVEL_5,
    LEVEL_7,
    LEVEL_9,
    LEVEL_11,
    LEVEL_12,
    LEVEL_13,
)
from cluster.machine.stored.jobs.tables.stopping_jobs import Stopping
from cluster.machine.stored.time.replicated_timers import Timers
from cluster.machine.stored.workflows.rows import ItemAllowance
from cluster.machine.tables import Job, Tables, Totals, copy_row
from cluster.utils.auto_slots import AutoSlots

FIRST_ID = 1
NO_JOBS = range(0)


def _no_folder() -> None:
    """Do nothing, because a replay outside a node has no data folder."""


def _keep_in_memory(state: State, added_bytes: int) -> None:
    state.tables.warm.size += added_bytes


class State(metaclass=AutoSlots):
    """The replicated state: tables, timers, replicated time and id counters.

    `now_ms` is the latest leader clock seen, and only `SetTimeBack` moves it back. `epoch` is the
    newest leader's term. `digest` is a rolling checksum over every batch and its results, so equal
    digests at the same log index mean equal histories.
    """

    def __init__(self) -> None:
        self.tables = Tables()
        self.timers = Timers()
        self.totals = Totals()
        self.now_ms = 0
        self.epoch = 0
        self.digest = 0
        self._wants_fast_paths = True  # a setting of this node, so it is not replicated
        self.data_folder: Callable[[], str | None] = _no_folder  # this node's: see `SplitOff`
        self.spill: Callable[[State, int], None] = _keep_in_memory  # this node's: see `note_built`
        self.is_splitting = False  # tenants are leaving, and the node has not reacted yet
        self.is_split_off = False  # this replica is to found a new cell, and applies nothing more
        # Only in the replay of `cluster.recovery`: the outcome that each new follow-up job got.
        self.follow_up_causes: dict[int, bytes] | None = None
        self.level = BASE_LEVEL
        self.next_job_id = FIRST_ID
        self.next_worker_id = FIRST_ID
        self.next_schedule_id = FIRST_ID
        self.due_schedules: dict[str, None] = {}  # their timer fired, they are not launched yet
        self.awaits_incarnation = False  # restored, and waiting for its first leader
        self.versions_from = 0  # versions continue after this number
        self.attempts_from = (
            0  # attempts of jobs with ids below `first_id_after_restore` continue after it
        )
        self.tokens_from = 0  # lower lock tokens were issued before the last restore
        self.next_token = 0  # of locks; 0 until a restore: tokens come from `next_job_id`
        self.first_id_after_restore = 0
        self.first_id_of_level_13 = 0  # 0 if no job or workflow is older than that level
        self.stopped_at_level_13 = False  # set when the cluster leaves that level
        self.public_id_secret = ""  # see `quorate.wire.public_ids`; empty below level 14
        self.item_allowance: ItemAllowance | None = None  # from level 14 on
        self.max_deleted_version = 0  # the highest version of any deleted resource
        self.library_releases = (
            ""  # the library releases with which schedules' next runs were computed
        )
        self.missed_occurrences: dict[str, int] = {}  # occurrences that did not run, by reason
        self.setbacks = 0  # corrections of time, and splits; older batches are refused
        self.forward_jumps: tuple[ForwardJump, ...] = ()
        self.needs_replan: dict[
            str, None
        ] = {}  # schedules whose next occurrence must be recomputed
        self.submitted: Submitted | None = None  # within a batch: its last submission
        # For each job of that submission, the id of the job that has got its options, or 0.
        self.option_takers: Sequence[int] = ()
        self.outdated_limit_keys: set[int] = set()  # within a batch: see `debounced_options`
        self.results: list[Result] = []  # within a batch: the results so far
        self.new_jobs = NO_JOBS  # within a batch: unassigned jobs of its last submission
        # Valid within one command, until `overlap.settle_ended_runs`:
        self.runs_ended: list[Job] = []  # runs of schedules
        self.schedules_freed: dict[str, None] = {}  # schedules that may start a waiting run
        # Within a batch: the cached result of `estimate_slotless_ms` for each worker.
        self.slotless_ms: dict[int, dict[int, int]] = {}
        self.unblocked_jobs: list[int] = []  # within a batch: jobs made ready by the end of others
        self.ready_in_bulk: set[int] = set()  # within a batch: see `ready_individually`
        self.attempts_stopped: list[Stopping] = []  # of cancelled jobs, until `_notify_stopped`
        self.jobs_waiting: list[int] = []  # within a command: see `_end_waiting_jobs`
        # Valid within one command, until `locks.handover.hand_over_locks`, and only while jobs need
        # locks:
        self.attempts_ended: list[int] = []
        self.locks_changed: dict[str, None] = {}  # locks that were taken or released
        self.locks_refused: dict[str, None] = {}  # locks that a client has asked for in vain
        self.lanes_changed: Iterable[int] = ()  # jobs that may belong in another lock wait queue

    @property
    def level(self) -> int:
        """The feature level, which all members understand: see `feature_level_support`."""
        return self._level

    @level.setter
    def level(self, level: int) -> None:
        self._level = level
        self.tables.limits.inherits_options = level >= LEVEL_7
        self.tables.controls.knows_tenants = self.tables.limits.knows_tenants = level >= LEVEL_9
        self.tables.controls.spares_notifications = level >= LEVEL_19
        self.tables.starts.catches_up = level >= LEVEL_11
        self.tables.workflows.has_shares = level >= LEVEL_12
        self.tables.declared_limits.let_all_releases_bind(level >= LEVEL_18)
        if level >= LEVEL_13:
            self.tables.workflows.keep_failures(self.tables.dead)
        if level >= LEVEL_19:
            self.tables.starts.save_order()
        # Below LEVEL_12, a few results depend on how a job is stored, so all replicas must store
        # jobs in the same way.
        self.uses_fast_paths = self._wants_fast_paths or level < LEVEL_12

    @property
    def has_strict_defaults(self) -> bool:
        """Whether stored data that does not state its meaning has that of release 0.3.0, instead of
        that of 0.2.0. Both releases stored the same bytes, so the data keeps the meaning that this
        cluster gave it before its upgrade."""
        return self._level == LEVEL_13 or self.stopped_at_level_13

    def switch_off_fast_paths(self) -> None:
        """Store and handle every job on its own from now on. Results and digests do not change.
        Call this before any projection is built from the state."""
        self._wants_fast_paths, self.level = False, self._level
        if not self.uses_fast_paths:
            self.mutable_jobs(sorted(self.tables.jobs))

    @property
    def has_holds(self) -> bool:
        """Whether the feature level is at least LEVEL_9. For modules that cannot import
        `feature_level_support`."""
        return self._level >= LEVEL_9

    @property
    def first_version(self) -> int:
        """The version for a newly created resource. It is higher than that of any deleted one."""
        return max(self.versions_from, self.max_deleted_version) + 1

    def tenant_names(self) -> Collection[str]:
        """Return the tenants of all cells. Below level 14, these are the tenants with API keys.

        An API key also counts without a record, because `home` may be at a lower level than this
        cell, or may have got the key of a deleted tenant back from a backup.
        """
        tables = self.tables
        keys = tables.keys
        if self.level < LEVEL_14:
            return keys.tenants
        if keys.all_tenants is None:
            keys.all_tenants = tables.tenant_records.names_with(keys.tenants)
        return keys.all_tenants

    def first_attempt(self, job_id: int) -> int:
        """Return the number of a job's first attempt, which is above 1 for jobs from a backup."""
        return self.attempts_from + 1 if job_id < self.first_id_after_restore else 1

    def forget_version(self, version: int) -> None:
        """Record the version of a deleted resource, so that a stale version cannot match its
        successor."""
        if self.level >= LEVEL_5:
            self.max_deleted_version = max(self.max_deleted_version, version)

    def note_built(self, size: int) -> None:
        """Count the bytes of cold values that a reducer has built and stored, such as copies of a
        result. One entry may build more than the memory holds, so the node may spill right now."""
        self.spill(self, size)

    def make_ready(self, job: Job, state_after: int, effects: Effects) -> None:
        """Move a job to a ready state and announce that it may be assigned."""
        self.tables.count(job, job.state, -1)
        job.state = state_after
        self.tables.count(job, state_after, +1)
        effects.jobs_ready.append(job)

    def mutable_job(self, job_id: int) -> Job | None:
        """Return a live job's row for modification, or None if the job is not live."""
        return self.tables.jobs.mutable_jobs((job_id,), self.timers)[0]

    def mutable_jobs(self, job_ids: Sequence[int]) -> list[Job | None]:
        """Return `mutable_job` for each of these jobs."""
        return self.tables.jobs.mutable_jobs(job_ids, self.timers)

    def replace_with_copy(self, job: Job) -> Job:
        """Replace a job's row with a copy and return it. Holders of the old row see no more
        changes."""
        row = copy_row(job)
        self.tables.jobs.replace(row)
        return row

    def lock_changed(self, name: str) -> None:
        if self.tables.lock_queues.by_job:
            self.locks_changed[name] = None
