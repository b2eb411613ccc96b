"""The whole replicated state and the few moves that every reducer shares."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from cluster.machine.effects import Effects, Finished
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.dead_letters.table import DeadJob
from cluster.machine.jobs.ending.needs import with_needs
from cluster.machine.jobs.ending.stopping import Stopping
from cluster.machine.jobs.keys.unique import release_unique
from cluster.machine.jobs.spending import with_spent
from cluster.machine.levels import BASE_LEVEL, BILLS, CORRECTIONS, HOLDS, ISOLATION, REPAIRS
from cluster.machine.limits.breakers import stop_trying
from cluster.machine.results import Result, Submitted
from cluster.machine.tables import Block, Job, Slice, Tables, Totals, new_row
from cluster.machine.time.leaps import Leap
from cluster.machine.time.wheel import DUE, Timers

Rows = TypeVar("Rows", list[Job], Slice, None)

FIRST_ID = 1
NO_JOBS = range(0)


class State:
    """Tables, timers, replicated time and the ids given so far.

    `now_ms` is the largest leader clock seen; `epoch` the newest leader's term; `digest` rolls over
    every batch and its results, so equal digests at equal log positions mean equal histories.
    Time goes back by `SetTimeBack` alone, see `setback`.
    """

    def __init__(self) -> None:
        self.tables = Tables()
        self.timers = Timers()
        self.totals = Totals()
        self.now_ms = 0
        self.epoch = 0
        self.digest = 0
        self.level = BASE_LEVEL
        self.next_job_id = FIRST_ID
        self.next_worker_id = FIRST_ID
        self.next_schedule_id = FIRST_ID
        self.due_schedules: dict[str, None] = {}  # their timer fired, they are not launched yet
        self.awaits_life = False  # restored, and no leader has begun yet: see `incarnation`
        self.counts_from = 0  # versions continue after this number
        self.attempts_from = 0  # so do the attempts of jobs with ids before `first_own_id`
        self.tokens_from = 0  # lower lock tokens were issued before the last restore
        self.next_token = 0  # of locks; 0 until a restore: tokens come from `next_job_id`
        self.first_own_id = 0
        self.version_gone = 0  # the highest of a schedule or calendar that was deleted
        self.releases = ""  # what all plans were computed with
        self.missed: dict[str, int] = {}  # occurrences that did not run, by reason
        self.setbacks = 0  # how often time was set back; what was stamped before changes nothing
        self.leaps: tuple[Leap, ...] = ()
        self.astray: dict[str, None] = {}  # schedules whose next occurrence is to be found anew
        self.submitted: Submitted | None = None  # only inside a batch: its last submission
        self.results: list[Result] = []  # only inside a batch: of the commands applied so far
        self.new_jobs = NO_JOBS  # only inside a batch: of its last submission, not assigned so far
        # Only inside a command, until `overlap.settle`:
        self.runs_ended: list[Job] = []  # of schedules
        self.schedules_freed: dict[str, None] = {}  # there may be room for what waits
        # Only inside a batch: by worker, see `slots_shared`.
        self.slotless_ms: dict[int, dict[int, int]] = {}
        self.next_jobs: list[int] = []  # only inside a batch: ready by what followed from ends
        self.attempts_stopped: list[Stopping] = []  # of cancelled jobs, until `_tell_stopped`
        # Only inside a command, until `turn_taking.arrange`; while jobs need locks:
        self.attempts_ended: list[int] = []
        self.locks_changed: dict[str, None] = {}  # taken or given back
        self.lanes_changed: Iterable[int] = ()  # jobs that may wait in other lines now

    @property
    def level(self) -> int:
        """The feature level, which all members understand: see `levels`."""
        return self._level

    @level.setter
    def level(self, level: int) -> None:
        self._level = level
        self.tables.limits.fills_in = level >= CORRECTIONS
        self.tables.controls.knows_tenants = self.tables.limits.knows_tenants = level >= HOLDS
        self.tables.starts.makes_up = level >= BILLS
        self.tables.workflows.has_shares = level >= ISOLATION

    @property
    def has_holds(self) -> bool:
        """Whether the level is HOLDS or higher, for those whom `levels` imports."""
        return self._level >= HOLDS

    @property
    def first_version(self) -> int:
        """The version of a schedule or calendar that is created: one that no deleted one of its
        name had."""
        return max(self.counts_from, self.version_gone) + 1

    def first_attempt(self, job_id: int) -> int:
        """The number of the first attempt of a job that left a block for it."""
        return self.attempts_from + 1 if job_id < self.first_own_id else 1

    def forget_version(self, version: int) -> None:
        """A schedule or calendar is deleted; whoever knows its version must not change the next."""
        if self.level >= REPAIRS:
            self.version_gone = max(self.version_gone, version)

    def make_ready(self, job: Job, state_after: int, effects: Effects) -> None:
        """A pending or handed-back job may be assigned from now on."""
        self.tables.count(job, job.state, -1)
        job.state = state_after
        self.tables.count(job, state_after, +1)
        effects.jobs_ready.append(job)

    def own(self, job_id: int) -> Job | None:
        """The row of a live job, to change it: from now on it has one of its own."""
        return self.own_all((job_id,))[0]

    def own_all(self, job_ids: Sequence[int]) -> list[Job | None]:
        """The rows of these jobs, to change them; None for a job that is not live."""
        if job_ids and job_ids[0] > job_ids[-1]:  # jobs leave a block in runs, whose ids grow
            return self.own_all(job_ids[::-1])[::-1]
        jobs, at = self.tables.jobs, 0
        rows: list[Job | None] = []
        while at < len(job_ids):
            job = jobs.row(job_ids[at])
            block = jobs.block_of(job_ids[at]) if job is None else None
            if block is None:
                rows.append(job)
            else:
                rows += self._own_run(block, block.run(job_ids, at))
            at = len(rows)
        return rows

    def _own_run(self, block: Block, ids: list[int]) -> list[Job]:
        rows = self.take_out(block, ids, block.leave(ids))
        if block.state == lifecycle.SCHEDULED:
            timer = self.timers.add(block.run_at_ms, DUE, ids)
            for row in rows:
                row.timer = timer
        return rows

    def take_out(self, block: Block, ids: Sequence[int], rows: Rows) -> Rows:
        """These jobs just left their block."""
        self.tables.jobs.take_out(block, ids, rows)
        if not block.live and block.timer is not None:
            self.timers.drop(block.timer)
            block.timer = None
        return rows

    def take_back(self, job: Job) -> Job:
        """A job returns from its worker and goes on in a new row."""
        row = new_row(job)
        self.tables.jobs.replace(row)
        return row

    def lock_changed(self, name: str) -> None:
        if self.tables.turns.by_job:
            self.locks_changed[name] = None

    def leave_worker(self, job: Job) -> None:
        """The attempt of a running job is over: free its timer and its places."""
        if self.tables.turns.by_job:
            self.attempts_ended.append(job.id)
        self.timers.release(job)
        if self.tables.job_keys.jobs:
            self.tables.job_keys.end(job.id, job.worker_id)
        if self.tables.breakers.probes:
            stop_trying(self, job.id)
        worker = self.tables.workers.get(job.worker_id)
        if worker is not None:
            worker.running.pop(job.id, None)

    def finish(self, job: Job, state_after: int, finished: Finished, effects: Effects) -> None:
        """The job leaves the live table; nothing below can fail."""
        tables = self.tables
        if tables.job_keys.jobs or tables.turns.by_job or tables.job_notes.by_job:
            finished = with_needs(tables, finished)
        if tables.spending:
            finished = with_spent(tables, finished, is_dead=state_after == lifecycle.FAILED)
        tables.count_kind(job.kind, job.state, -1)
        job.state = state_after
        if job.run_at_ms == lifecycle.FOR_JOBS_MS:
            job.run_at_ms = self.now_ms  # it waited for others, and no longer does
        extra = job.extra
        if extra is not None:
            self.timers.release_extra(extra)
            if extra.unique_key:
                release_unique(self, extra, job.id)
            if extra.schedule_id:
                self.runs_ended.append(job)
        if state_after != lifecycle.FAILED:  # a dead letter keeps them
            if tables.job_keys.jobs:
                tables.job_keys.drop(job.id)
            if finished.notes:
                tables.job_notes.take(job.id)
            if tables.checkpoints.states:
                tables.checkpoints.drop(job.id)
            if tables.functions.by_job:
                self.end_functions([job], effects)
        elif tables.functions.by_job:
            tables.functions.close_all(job.id)
        tables.jobs.remove(job.id)
        tables.release_spec(job.kind)
        effects.jobs_finished.append(finished)

    def end_functions(self, jobs: Sequence[Job], effects: Effects) -> None:
        """What these jobs had saved leaves the state with them."""
        functions = self.tables.functions
        for job in jobs:
            if job.id in functions.by_job and (ended := functions.drop(job.id)) is not None:
                effects.functions_ended.append((job, ended))

    def bury(self, job: Job, finished: Finished, effects: Effects) -> None:
        """Finish as failed and keep a dead letter; the leader's pruner bounds their number."""
        self.finish(job, lifecycle.FAILED, finished, effects)
        self.totals.failed += 1
        letter = DeadJob(
            job, finished.finished_ms, finished.error_type, finished.error_message, finished.log
        )
        self.tables.dead.add(letter)
