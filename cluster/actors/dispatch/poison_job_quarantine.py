"""Isolates jobs that may be crashing workers (poison pills).

A job that lost two workers in a row is a *suspect*. It waits until a worker runs nothing else that
could crash it. That worker gets no other job until the suspect ends or outlasts its earlier
attempts, so another crash identifies the culprit. At most half of the workers are reserved, but
always at least one.

If all jobs of a lost worker prove harmless, the crashes have another cause, and all waiting
suspects are released.
"""

import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from cluster.actors.dispatch.available_worker_index import WorkerShare
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.worker_resources import WorkerResources
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.reducers.attempts.worker_gone import (
    could_have_crashed_worker,
    is_crash_suspect,
    longest_lost_attempt_ms,
    lost_workers,
    was_lost_before,
)
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import jobs_with_extra
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import meets_requirements
from cluster.machine.tables import Job, JobEntry, single_jobs
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.dispatcher")

DRAIN_TIMEOUT_MS = (
    60_000  # How long to wait for a worker to empty. Then suspects run with other jobs.
)
TRIAL_MS_MAX = 60_000  # Limits a trial, because with a single worker all other jobs wait.
HEARTBEAT_CHECK_MS = 500  # The interval between checks for a worker's heartbeat.
SCANNED_AT_ONCE = 5_000  # More jobs than one pass assigns.


@dataclass
class SuspectReservation:
    """The reservation of a worker for one suspect."""

    job: Job
    since_ms: int
    has_begun: bool = False
    is_decided: bool = False  # Whether the state shows the outcome of the assignment.


class Quarantine:
    """Runs each job that may be crashing workers (a suspect) in a trial: alone on a reserved
    worker. `opens_ms` is when a trial needs its next check, or 0.
    """

    def __init__(
        self,
        raft: RaftState,
        registry: WorkerRegistry,
        ready: ReadyQueues,
        resources: WorkerResources,
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._ready = ready
        self._resources = resources
        self._lost_jobs: deque[Job] = deque()  # Jobs of lost workers, not yet examined.
        self._waiting: dict[int, Job] = {}
        self._taken: set[int] = set()  # The waiting suspects that were removed from their queues.
        self._trials: dict[Session, SuspectReservation] = {}
        self._exempt: set[int] = set()  # Suspects that may start like other jobs.
        self._harmless: dict[int, set[int]] = {}  # By lost worker, its jobs that proved harmless.
        self.opens_ms = 0

    @property
    def has_more_work(self) -> bool:
        """Whether some jobs of lost workers have not been examined yet."""
        return bool(self._lost_jobs)

    @property
    def has_trials(self) -> bool:
        """Whether a worker is reserved for a suspect, so that the dispatcher must wake when a job
        ends.
        """
        return bool(self._trials)

    @property
    def quarantined_ids(self) -> frozenset[int]:
        """The ids of ready jobs that wait here instead of in a queue."""
        return frozenset(self._taken)

    def forget(self) -> None:
        """End all reservations, and return waiting suspects to their queues."""
        self._lost_jobs.clear()
        for session in list(self._trials):
            self._release(session)
        self._requeue_all()
        self._exempt.clear()
        self._harmless.clear()

    def _requeue_all(self) -> None:
        waiting, self._waiting = self._waiting, {}
        taken, self._taken = self._taken, set()
        to_requeue = [job for job in waiting.values() if job.id in taken]
        self._ready.clear_in_flight([job.id for job in to_requeue])
        self._ready.requeue([job for job in to_requeue if self._is_ready(job)])

    def note_lost_jobs(self, entries: Iterable[JobEntry]) -> None:
        """Note the jobs of a lost worker, so that suspects are found before they are dispatched. A
        suspect that started late on the next worker could be blamed for another job's crash."""
        self._lost_jobs.extend(single_jobs(entries))

    def _find_suspects(self) -> None:
        """Check the next batch of lost workers' jobs for those that may have caused the crash. One
        worker may leave 100,000 jobs.
        """
        for _ in range(min(len(self._lost_jobs), SCANNED_AT_ONCE)):
            job = self._lost_jobs.popleft()
            if job.extra is not None and is_crash_suspect(job):
                self._waiting[job.id] = job

    def separate_suspects(self, shares: list[WorkerShare]) -> list[WorkerShare]:
        """Return the planned assignments (shares) that contain no job suspected of crashing
        workers. Hold the suspects back, and requeue the other jobs of their shares. If such a
        share's worker is idle, reserve it for the suspect.
        """
        if not self._raft.state.totals.lost_workers:
            return shares
        safe_shares = []
        for session, jobs in shares:
            held_back = {job.id: job for job in jobs_with_extra(jobs) if self._should_hold(job)}
            if not held_back:
                safe_shares.append(WorkerShare(session, jobs))
                continue
            rest = [job for job in jobs if job.id not in held_back]
            self._resources.clear_in_flight([job.id for job in jobs])
            session.credit += len(jobs)
            begun_trials = [trial for trial in self._trials.values() if trial.has_begun]
            in_flight_ids = {trial.job.id for trial in begun_trials if not trial.is_decided}
            suspects = [job for job in held_back.values() if job.id not in in_flight_ids]
            self._waiting.update((job.id, job) for job in suspects)
            self._taken.update(job.id for job in suspects)
            if suspects and self._may_start_trial() and not self._running_ids(session):
                self._reserve(session, suspects[0])
            self._ready.clear_in_flight([job.id for job in rest])
            self._ready.requeue(rest)
        return safe_shares

    def clear_in_flight(self, job_ids: Sequence[int]) -> None:
        """Record that the state now shows whether the suspects among these jobs were assigned."""
        if self._trials:
            ids = {*job_ids}
            for trial in self._trials.values():
                trial.is_decided = trial.is_decided or (trial.has_begun and trial.job.id in ids)

    def _should_hold(self, job: Job) -> bool:
        if job.id in self._exempt:
            self._exempt.discard(job.id)
            return False
        return is_crash_suspect(job)

    def start_trials(self) -> list[WorkerShare]:
        """Release the workers whose trial of a suspected poison job is over, reserve workers for
        waiting suspects, and return the assignments of the suspects that start now.
        """
        self.opens_ms = 0
        if self._lost_jobs:
            self._find_suspects()
        if not self._waiting and not self._trials:
            self._harmless.clear()
            return []
        for job in [job for job in self._waiting.values() if not self._is_ready(job)]:
            self._drop(job)
        for session, trial in list(self._trials.items()):
            if self._is_over(session, trial):
                self._release(session)
                if trial.has_begun and self._is_harmless(session, trial.job):
                    self._mark_harmless(trial.job)
        self._reserve_workers()
        return [
            WorkerShare(session, [trial.job])
            for session, trial in list(self._trials.items())
            if not trial.has_begun and self._try_start_trial(session, trial)
        ]

    def _drop(self, job: Job) -> None:
        del self._waiting[job.id]
        if job.id in self._taken:
            self._taken.discard(job.id)
            self._ready.clear_in_flight([job.id])

    # -- who waits -------------------------------------------------------------------------------

    def _is_ready(self, job: Job) -> bool:
        """Return whether the job is ready and its row is current. Each attempt has its own row
        object."""
        return job.state == lifecycle.READY and self._raft.state.tables.jobs.row(job.id) is job

    def _may_start_trial(self) -> bool:
        return len(self._trials) < max(len(self._registry.sessions) // 2, 1)

    def _reserve_workers(self) -> None:
        """Reserve the least busy suitable workers for waiting suspects."""
        reserved_by_job = {trial.job.id: session for session, trial in self._trials.items()}
        for job in sorted(self._waiting.values(), key=lambda job: not was_lost_before(job)):
            reserved = reserved_by_job.get(job.id)
            if not self._may_start(job) or (reserved is None and not self._may_start_trial()):
                continue
            wants = self._raft.state.tables.job_keys.wants(job.id)
            free = self._registry.capacity.free_for(*job.spec_row.lane, wants)
            suitable = [session for session in free if self._suits(session, job)]
            best = min(suitable, key=lambda session: len(self._running_ids(session)), default=None)
            if best is None or (reserved is not None and self._running_ids(best)):
                continue
            if reserved is not None and self._running_ids(reserved):
                self._release(reserved)  # An empty worker has become available.
                self._reserve(best, job)
            elif reserved is None:
                self._reserve(best, job)

    def _may_start(self, job: Job) -> bool:
        """Return whether the suspect may start. A job under a limit must first have been taken from
        its queue, which checks the limit."""
        lane, headroom = job.spec_row.lane, self._ready.headroom
        is_limited = headroom is not None and bool(headroom.has_limit(lane))
        has_keys = job.id in self._raft.state.tables.job_keys.jobs
        is_within_limits = job.id in self._taken or not (is_limited or has_keys)
        held_from = self._ready.held_from_priority
        if held_from is not None and job.spec_row.spec.priority >= held_from:
            return False
        return (
            is_within_limits
            and self._ready.may_start(*lane)
            and not self._ready.is_outside_window(job)
        )

    def _suits(self, session: Session, job: Job) -> bool:
        tables = self._raft.state.tables
        wants, row = tables.job_keys.wants(job.id), tables.workers.get(session.worker_id)
        if wants is None or row is None:
            return row is not None
        labels = row.spec.labels
        has_room = tables.job_keys.reservations.jobs_that_fit(session.worker_id, labels, wants) > 0
        return has_room and meets_requirements(labels, wants)

    def _running_ids(self, session: Session) -> Sequence[int]:
        row = self._raft.state.tables.workers.get(session.worker_id)
        return list(row.running) if row is not None else []

    # -- workers ---------------------------------------------------------------------------------

    def _reserve(self, session: Session, job: Job) -> None:
        self._trials[session] = SuspectReservation(job, self._raft.now_ms)
        session.is_reserved = True
        self._registry.update_eligibility(session)

    def _release(self, session: Session) -> None:
        del self._trials[session]
        session.is_reserved = False
        self._registry.update_eligibility(session)

    def _try_start_trial(self, session: Session, trial: SuspectReservation) -> bool:
        """Start a suspect on its reserved worker if no other job there could crash the worker.
        Return whether it started.
        """
        state, job, now_ms = self._raft.state, trial.job, self._raft.now_ms
        seen_ms = self._seen_ms(session)
        running = self._running_ids(session)
        row = state.tables.workers.get(session.worker_id)
        if row is None or session.credit <= 0:
            return False
        is_settled = session.polls or session.credit + len(running) >= row.spec.slots
        others = (other for i in running if (other := state.tables.jobs.row(i)) is not None)
        if not is_settled or any(could_have_crashed_worker(other, seen_ms) for other in others):
            if now_ms < trial.since_ms + DRAIN_TIMEOUT_MS:
                self._check_at(trial.since_ms + DRAIN_TIMEOUT_MS)
            else:  # The worker's other jobs take too long.
                self._exempt_all()
            return False
        log.info(
            "job %d may crash workers, because two workers were lost while running it: it now "
            "runs alone on w%d",
            job.id,
            session.worker_id,
        )
        trial.has_begun = True
        del self._waiting[job.id]
        self._taken.discard(job.id)
        session.credit -= 1
        return True

    def _seen_ms(self, session: Session) -> int:
        """Return the last time at which the worker was known to be alive."""
        return self._registry.last_seen_ms(session.worker_id) or 0

    def _is_harmless(self, session: Session, job: Job) -> bool:
        """Return whether a suspect has proved that it does not crash workers: its attempt ended
        without losing the worker, or has run longer than its lost attempts.
        """
        if self._raft.state.tables.jobs.row(job.id) is job:
            seen_ms = self._seen_ms(session)
            return job.state == lifecycle.RUNNING and not could_have_crashed_worker(job, seen_ms)
        attempts = job.extra.attempts if job.extra is not None else None
        outcomes = [each.outcome for each in attempts or () if each.number == job.attempt]
        return "lost" not in outcomes and "released" not in outcomes

    def _mark_harmless(self, job: Job) -> None:
        job_counts = self._registry.outages.jobs
        if len(self._harmless) > len(job_counts):  # Some of these workers were lost long ago.
            self._harmless.clear()
        for worker_id in lost_workers(job) & job_counts.keys():
            harmless = self._harmless.setdefault(worker_id, set())
            harmless.add(job.id)
            if self._waiting and len(harmless) == job_counts[worker_id]:
                log.info(
                    "no job of the lost worker w%d has crashed a worker again, so the jobs "
                    "that were held back as suspects now run normally",
                    worker_id,
                )
                self._exempt_all()

    def _exempt_all(self) -> None:
        """Let all waiting suspects start together with other jobs."""
        self._exempt = set(self._waiting)
        self._requeue_all()

    def _is_over(self, session: Session, trial: SuspectReservation) -> bool:
        if self._registry.sessions.get(session.worker_id) is not session:
            return True
        job = trial.job
        if not trial.has_begun:
            return job.id not in self._waiting
        if self._raft.state.tables.jobs.row(job.id) is not job or job.id in self._waiting:
            return True
        now_ms = self._raft.now_ms
        if job.state == lifecycle.READY and not trial.is_decided:  # The assignment is in flight.
            self._check_at(now_ms + HEARTBEAT_CHECK_MS)
            return False
        if job.state != lifecycle.RUNNING or not could_have_crashed_worker(
            job, self._seen_ms(session)
        ):
            return True
        if now_ms >= job.started_ms + TRIAL_MS_MAX:
            return True
        self._check_at(
            max(
                job.started_ms + min(longest_lost_attempt_ms(job), TRIAL_MS_MAX),
                now_ms + HEARTBEAT_CHECK_MS,
            )
        )
        return False

    def _check_at(self, at_ms: int) -> None:
        self.opens_ms = min(self.opens_ms or at_ms, at_ms)
