"""Checks the invariants that must hold after every batch. The checks scan the whole state, so only
tests and the simulation run them."""

from collections import Counter
from itertools import chain

from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.reducers.imports.receipts import imported_as
from cluster.machine.reducers.jobs.storage.invariants import check_storage, shared_timers
from cluster.machine.reducers.schedules.invariants import check_schedules
from cluster.machine.reducers.side_tables import LIMIT_KEYS, LOCK_REQUESTS, SIDE_TABLES
from cluster.machine.reducers.workflows.unique_keys import stored_key
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import reservations_of
from cluster.machine.stored.jobs.rows import REQUEST, UNIQUE
from cluster.machine.stored.time.replicated_timers import (
    BACKFILL,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    SCHEDULE,
    STOP,
    TimerGroup,
)
from cluster.machine.tables import Job, JobExtra
from cluster.timerwheel import Timer


def check_invariants(state: State) -> None:
    """Raise AssertionError, naming the row, if the state contradicts itself."""
    jobs = state.tables.jobs
    check_storage(state, _check_extra)  # first, because the other checks create rows
    for job in jobs.all_rows():
        assert not lifecycle.is_finished(job.state), f"job {job.id}: finished but live"
        _check_job(state, job)
        if job.extra is not None:
            _check_extra(state, job, job.extra)
    live = [*jobs.values()]
    _check_counts(state, live)
    _check_lock_queues(state)
    _check_worker_jobs(state)
    _check_keys(state)
    _check_side_tables(state)
    _check_timers(state)
    check_schedules(state)
    for table in state.tables.standalone.values():
        table.check()


def _check_job(state: State, job: Job) -> None:
    name = f"job {job.id}"
    if job.state in (lifecycle.SCHEDULED, lifecycle.RETRYING):
        assert job.timer is not None, f"{name}: waits without a timer"
        assert job.timer.due_ms == job.run_at_ms > state.now_ms, f"{name}: due but not fired"
    elif job.state == lifecycle.READY:
        assert job.timer is None, f"{name}: ready with a timer"
        assert job.run_at_ms <= state.now_ms, f"{name}: ready before it is due"
    elif job.state == lifecycle.RUNNING:
        assert job.attempt > 0, f"{name}: running without an attempt"
        worker = state.tables.workers.get(job.worker_id)
        assert worker is not None, f"{name}: runs on a worker that is gone"
        assert worker.running.get(job.id) == job.attempt, f"{name}: missing from its worker's list"
    assert job.failures <= job.attempt, f"{name}: more failures than attempts"


def _check_extra(state: State, job: Job, extra: JobExtra) -> None:
    name = f"job {job.id}"
    if job.state == lifecycle.RUNNING:
        assert extra.expire_timer is None, f"{name}: was started and may still expire"
        if extra.deadline_ms and extra.deadline_timer is None:
            assert job.timer is None, f"{name}: past its deadline but not overdue"
    elif extra.deadline_ms:
        assert extra.deadline_timer is not None, f"{name}: has no deadline timer"
    if extra.expire_timer is not None:
        assert extra.expire_timer.due_ms == extra.expires_at_ms, f"{name}: wrong expiry"
    elif extra.expires_at_ms:
        assert job.attempt > 0, f"{name}: never expires"
    if extra.deadline_timer is not None:
        assert extra.deadline_timer.due_ms == extra.deadline_ms, f"{name}: wrong deadline"
    if extra.stop_by_ms:
        assert job.state == lifecycle.RUNNING, f"{name}: stopping but not running"
        assert extra.stop_timer is not None, f"{name}: has no stop timer"
        assert extra.stop_timer.due_ms == extra.stop_by_ms, f"{name}: wrong stop timer"
    if extra.unique_key:
        unique_record = state.tables.uniques.get(extra.unique_key)
        assert unique_record is not None, f"{name}: lost its unique key"
        holder_id = unique_record.job_id  # An imported job is queued behind newer ones.
        is_in_order = job.id <= holder_id or imported_as(state, holder_id)
        assert is_in_order, f"{name}: an older job has its unique key"


def _check_lock_queues(state: State) -> None:
    """Check that running jobs and holders have their locks, and that other ready jobs could take
    theirs."""
    tables = state.tables
    rows = {row.name: row for row in tables.locks.rows()}
    held = {(row.name, each.owner) for row in rows.values() for each in row.holders}
    owners = {owner for _, owner in held}
    unclaimed_holds = {
        (row.name, h.owner) for row in rows.values() for h in row.holders if not h.ttl_ms
    }
    stopping = tables.stopping.by_job
    for row in tables.lock_queues.rows():
        job_exists = any(row.job_id in jobs for jobs in (tables.jobs, tables.dead, stopping))
        assert job_exists, f"job {row.job_id} is gone, but its lock wait entry remains"
        job, owner = tables.jobs.get(row.job_id), f"job {row.job_id}"
        is_running = row.job_id in stopping or (job is not None and job.state == lifecycle.RUNNING)
        holders = tables.lock_holders
        needs_no_lock = holders.retains_all(row.job_id)
        assert not (needs_no_lock and row.place), f"{owner}: waits for the locks that it retains"
        job_holds = {
            (name, owner) for name in row.locks if is_running or holders.retains(row.job_id, name)
        }
        assert job_holds or owner not in owners, f"{owner}: does not run and has a lock"
        assert job_holds <= held, f"{owner}: lacks a lock"
        unclaimed_holds -= job_holds
        if job is not None and job.state == lifecycle.READY:
            assert not holders.missing_locks(job.id), f"{owner}: is ready and cannot start"
    for shared in tables.shared_locks.rows():
        assert (shared.name, shared.owner) in held, f"lock {shared.name}: is shared and not held"
        if shared.ended_ms:
            unclaimed_holds.remove((shared.name, shared.owner))
    assert not unclaimed_holds, f"locks {unclaimed_holds} belong to nobody"


def _check_counts(state: State, live: list[Job]) -> None:
    tables = state.tables
    stopping = [row.letter.job for row in tables.stopping.by_job.values()]
    specs = Counter(id(job.spec_row) for job in chain(live, stopping))
    counts = Counter((job.spec_row.spec.queue, job.state) for job in live)
    counts += Counter((job.spec_row.spec.queue, lifecycle.RUNNING) for job in stopping)
    for spec, row in tables.specs.items():
        assert row.jobs == specs[id(row)] > 0, f"spec {spec.name}: counts {row.jobs}"
        assert row.queue is tables.queues[spec.queue], f"spec {spec.name}: wrong queue row"
    assert len(specs) == len(tables.specs), "a live job points at a forgotten spec"
    per_queue = Counter(spec.queue for spec in tables.specs)
    if tables.idle_queues is not None:
        idle = {name for name, queue in tables.queues.items() if not queue.specs}
        assert tables.idle_queues.keys() == idle, "the index of idle queues is wrong"
    for queue in tables.queues.values():
        name = queue.name
        assert queue.specs == per_queue[name], f"queue {name}: specs"
        assert queue.scheduled == counts[name, lifecycle.SCHEDULED], f"queue {name}: scheduled"
        assert queue.ready == counts[name, lifecycle.READY], f"queue {name}: ready"
        assert queue.retrying == counts[name, lifecycle.RETRYING], f"queue {name}: retrying"
        assert queue.running == counts[name, lifecycle.RUNNING], f"queue {name}: running"
    _check_suspended(state, live)
    _check_running_counts(state, live)
    _check_totals(state)


def _check_suspended(state: State, live: list[Job]) -> None:
    tables = state.tables
    suspended = {
        (job.spec_row.spec.queue, job.id)
        for job in live
        if job.state == lifecycle.RETRYING and tables.functions.is_suspended(job.id, job.attempt)
    }
    indexed = {(queue.name, each) for queue in tables.queues.values() for each in queue.suspended}
    assert indexed == suspended, "the index of suspended functions is wrong"


def _check_running_counts(state: State, live: list[Job]) -> None:
    tables = state.tables
    counted = tables.tenants_running
    tables.count_tenants()
    assert counted == tables.tenants_running, "the running counts of tenants are wrong"
    tables.declared_limits.check()
    stopping = [row.letter.job for row in tables.stopping.by_job.values()]
    running = [job for job in live if job.state == lifecycle.RUNNING] + stopping
    running_by_key = Counter(
        subject for job in running for subject, _ in tables.job_keys.asks(job.id)
    )
    assert running_by_key == tables.job_keys.running, "the running counts of keys are wrong"
    reservations = reservations_of(
        (job.worker_id, tables.job_keys.wants(job.id)) for job in running
    )
    assert reservations == tables.job_keys.reservations, "the reserved worker resources are wrong"
    specs = Counter(spec.name for spec in tables.specs)
    by_name = Counter(job.spec_row.spec.name for job in running)
    ready = Counter(job.spec_row.spec.name for job in live if job.state == lifecycle.READY)
    assert specs == {name: row.specs for name, row in tables.task_names.items()}, "task names"
    for name, row in tables.task_names.items():
        assert row.running == by_name[name], f"task name {name}: running"
        assert row.ready == ready[name], f"task name {name}: ready"


def _check_totals(state: State) -> None:
    """Check the totals against the tables. `quorate drill` relies on them to verify a restore."""
    totals = state.totals
    ended = totals.completed + totals.failed + totals.cancelled + totals.skipped
    assert len(state.tables.jobs) == totals.submitted + totals.revived - ended, "wrong job totals"
    assert len(state.tables.dead) <= totals.failed - totals.revived, "too many dead letters"


def _check_worker_jobs(state: State) -> None:
    """Check that every job that a worker lists is running on that worker."""
    jobs = state.tables.jobs
    for worker in state.tables.workers.values():
        for job_id in worker.running:
            job = jobs.get(job_id)
            assert job is not None, f"worker {worker.id}: holds a job that is gone"
            assert job.worker_id == worker.id, f"worker {worker.id}: holds another's job"
            assert job.state == lifecycle.RUNNING, f"worker {worker.id}: holds a waiting job"
    for job_id in chain(state.tables.dead, state.tables.stopping.by_job):
        assert job_id not in jobs, f"job {job_id}: dead and live"
    for row in state.tables.stopping.by_job.values():
        worker_id = row.letter.job.worker_id
        assert worker_id in state.tables.workers, (
            f"job {row.letter.job.id}: stopping on an unknown worker"
        )


def _check_side_tables(state: State) -> None:
    tables = state.tables
    for table in SIDE_TABLES:
        gone = {job_id for job_id in table.rows(tables) if not tables.is_live_or_dead(job_id)}
        if table in (LIMIT_KEYS, LOCK_REQUESTS):
            gone -= tables.stopping.by_job.keys()
        assert not gone, f"jobs {sorted(gone)} are gone, but remain in {table.rows}"
    for rows in (tables.lock_holders.by_job, tables.functions.failed_steps.by_job):
        assert not rows or tables.functions.by_job, "rows remain of functions that are gone"


def _check_keys(state: State) -> None:
    tables = state.tables
    waiting = state.timers.keys_waiting()
    for key, unique in tables.uniques.plain.items():
        job = tables.jobs.get(unique.job_id)
        workflow = tables.workflows.by_id.get(unique.job_id)
        is_live = job is not None or (workflow is not None and workflow.state == lifecycle.RUNNING)
        assert not (is_live and unique.end), f"unique key {key}: a live holder may lose it"
        if unique.expires_ms == 0 and workflow is not None:
            assert stored_key(workflow.key) == key, f"unique key {key}: its workflow has another"
        elif unique.expires_ms == 0:
            assert job is not None, f"unique key {key}: its job is gone"
            assert job.extra is not None, f"unique key {key}: its job does not know it"
            assert job.extra.unique_key == key, f"unique key {key}: its job has another"
        else:
            assert UNIQUE + key in waiting, f"unique key {key}: never expires"
    for table in tables.key_tables.values():
        table.check()
        if due_ms := key_bucket(table.next_expiry_ms()):
            assert 0 < state.timers.packed_keys_due_ms <= due_ms, "packed keys expire late"
    for key in tables.requests.plain:
        assert REQUEST + key in waiting, f"request key {key}: never expires"


def _check_timers(state: State) -> None:
    """Check that every timer has an owner and that each timer group counts its live members."""
    expected_members: Counter[Timer] = Counter()
    kinds: dict[Timer, int] = {}

    def expect_timer(timer: Timer | None, kind: int, jobs: int = 1) -> None:
        if timer is not None:
            expected_members[timer] += jobs
            assert kinds.setdefault(timer, kind) == kind, "one timer for two purposes"

    for shared in shared_timers(state.tables.jobs):
        expect_timer(*shared)
    for job in state.tables.jobs.all_rows():
        expect_timer(job.timer, OVERDUE if job.state == lifecycle.RUNNING else DUE)
        if job.extra is not None:
            expect_timer(job.extra.expire_timer, EXPIRE)
            expect_timer(job.extra.deadline_timer, DEADLINE)
            expect_timer(job.extra.stop_timer, STOP)
    for row in state.tables.schedules.values():
        expect_timer(row.timer, SCHEDULE)
        assert row.timer is None or row.timer.due_ms == row.next_fire_ms, f"schedule {row.id}"
        for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
            expect_timer(backfill.timer, BACKFILL)
    for timer, count in expected_members.items():
        group = timer.payload
        assert isinstance(group, TimerGroup)
        assert group.live == count, f"a timer of kind {group.kind}: {group.live} of {count} live"
        assert group.kind == kinds[timer], f"a timer of kind {group.kind} is used as another"
    buckets = state.timers.key_buckets
    assert len(state.timers.wheel) == len(expected_members) + buckets, (
        "the wheel holds forgotten timers"
    )
