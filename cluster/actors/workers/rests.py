"""Lets a worker rest from a task that it keeps failing (outlier detection).

A worker with a full disk fails its jobs at once, so it would take the whole backlog. But a healthy
worker fails in the same way on bad inputs or in an outage. Only its *peers*, the workers that serve
the same queue and task without such a streak, can tell the two apart:

* A *witness* has completed the task since the streak began. The pauses then grow to a minute.
* Until there is a witness, a peer that is running the task justifies short pauses, for a while.
* Without either, the worker gets jobs as usual.

The tries of a durable function's steps count like attempts of its task.

After each pause the worker gets one job, the *probe*. A *review* applies these rules to one task,
and writes the result to the dispatcher's `RestGates`. For its other tasks, a resting worker is on
`Probation`. All of this is in the leader's memory, so a new leader learns it again.

A witness's evidence expires after twice the run time of its last job, limited to between 20 seconds
and ten minutes. A job that started before the first failure does not end a rest, because a worker
that has just broken still completes such jobs. After a worker has recovered from a streak, the task
counts as flaky: a rest then needs a longer streak, and has short pauses.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from cluster.actors.dispatch.available_worker_index import DispatchPool, DispatchPools, LaneKey
from cluster.actors.dispatch.rest_gates import Hold, RestGate
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.failure_streaks import (
    PAUSE_MAX_MS,
    REST_AFTER_FAILURES,
    SHORT_PAUSE_MAX_MS,
    SLOWED_MAX_MS,
    Run,
    Streak,
    TaskHealth,
)
from cluster.actors.workers.probation import Probation
from cluster.actors.workers.session import Session
from cluster.clock import Clock
from cluster.machine.effects import Effects, EndedRun
from cluster.machine.reducers.limits.circuit_breakers import has_open_breaker
from cluster.machine.stored.durable.commands import Save
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

TICK_S = 0.25
REVIEWS_PER_TICK = 32  # Further events wait for the tick, so that an outage costs little.
LOOKUPS_PER_TICK = 10_000  # Of running jobs, in the search for peers that run a task.
LOOKUPS_PER_WORKER = 64
PEERS_SEARCHED_MAX = 64
ASSIGNMENT_MS = 1_000  # The time that a probe's assignment has to appear in the state.
PEER_START_MS = 5_000  # Other tasks do not wait for a full peer that has started no job for longer.
TASKS_MAX = 10_000
FORGET_AFTER_MS = 600_000  # Since a task's last failure.


class FailingWorker(NamedTuple):
    lane: LaneKey
    worker_id: int
    streak: Streak


class WorkerRests:
    def __init__(
        self,
        raft: RaftState,
        clock: Clock,
        pools: DispatchPools,
        sessions: Callable[[], Mapping[int, Session]],
        wake_dispatcher: Callable[[], None],
    ) -> None:
        self._raft = raft
        self._clock = clock
        self._pools = pools
        self._sessions = sessions
        self._wake_dispatcher = wake_dispatcher
        self._tasks: dict[LaneKey, TaskHealth] = {}  # The latest failure is last.
        self.has_failures = False  # Whether `_tasks` has entries, so that successes matter.
        self._with_suspects: set[LaneKey] = set()
        self._due: dict[LaneKey, None] = {}  # The tasks that the next tick reviews.
        self._probations: dict[int, Probation] = {}  # By worker id.
        self._timer: asyncio.TimerHandle | None = None
        self._reviews_left = REVIEWS_PER_TICK
        self._lookups_left = LOOKUPS_PER_TICK
        raft.on_effects(self._note_completions, "jobs_finished", leader_only=True)

    def clear(self) -> None:
        self._tasks.clear()
        self.has_failures = False
        self._with_suspects.clear()
        self._due.clear()
        self._probations.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- events ----------------------------------------------------------------------------------

    def note_failures(self, worker_id: int, errors: Sequence[AttemptError]) -> None:
        """Count a worker's reports, before they are committed. A `worker_id` of 0 matches any
        worker, because a report over HTTP may omit it."""
        now_ms = self._clock.monotonic_ms()
        jobs = self._raft.state.tables.jobs.row_of_each([error.job_id for error in errors])
        changed: dict[LaneKey, None] = {}
        has_news = False
        for error, job in zip(errors, jobs, strict=True):
            if job is None or job.state != lifecycle.RUNNING:
                continue
            if job.attempt != error.attempt or worker_id not in (0, job.worker_id):
                continue
            lane = job.spec_row.lane
            if not error.postpones and (probation := self._probations.get(job.worker_id)):
                has_news |= probation.add_failure(lane)
            if error.retryable and not error.postpones and not error.shares_call:
                health = self._watch(lane)
                streak = health.add_failure(job.worker_id, error.error_type, job.started_ms, now_ms)
                if streak.failures >= REST_AFTER_FAILURES:
                    changed[lane] = None
            elif (probed := self.streak_of(lane, job.worker_id)) and probed.probe_id == job.id:
                probed.probe_id = 0  # The probe has shown nothing, so another job may follow.
                changed[lane] = None
        self._request_reviews([*changed])
        if has_news:
            self._review_all(())

    def note_failed_step(self, job: Job, error_type: str, took_ms: int) -> None:
        """Count a failed try of a running function's step."""
        lane = job.spec_row.lane
        probation = self._probations.get(job.worker_id)
        has_news = probation is not None and probation.add_failure(lane)
        started_ms = self._raft.now_ms - took_ms
        now_ms = self._clock.monotonic_ms()
        streak = self._watch(lane).add_failure(job.worker_id, error_type, started_ms, now_ms)
        if streak.failures >= REST_AFTER_FAILURES:
            self._request_reviews([lane])
        if has_news:
            self._review_all(())

    def note_saved_step(self, save: Save) -> None:
        """Count a completed step as a success. Its function may wait for days before it ends."""
        record = save.record
        job = self._raft.state.tables.jobs.row(save.job_id)
        if job is None or job.state != lifecycle.RUNNING or job.attempt != save.attempt:
            return
        lane = job.spec_row.lane
        is_watched = lane in self._tasks or job.worker_id in self._probations
        if not is_watched or not record.is_result:
            return
        run = Run(record.at_ms - record.took_ms, record.at_ms)
        probation = self._probations.get(job.worker_id)
        has_news = probation is not None and probation.add_success(lane, run.started_ms)
        runs = {(lane, job.worker_id): run} if lane in self._tasks else {}
        self._note_successes(runs, has_news=has_news)

    def _watch(self, lane: LaneKey) -> TaskHealth:
        health = self._tasks.pop(lane, None) or TaskHealth()
        if len(self._tasks) >= TASKS_MAX:
            self._forget_task(next(iter(self._tasks)))
        self._tasks[lane] = health
        self.has_failures = True
        return health

    def _forget_task(self, lane: LaneKey) -> None:
        del self._tasks[lane]
        self.has_failures = bool(self._tasks)
        self._with_suspects.discard(lane)

    def _note_completions(self, effects: Effects, index: int) -> None:
        tasks = self._tasks
        if not tasks:
            return
        runs: dict[tuple[LaneKey, int], Run] = {}
        has_news = False
        for entries, lazy_run in effects.jobs_finished.segments():
            # The jobs of a lazy run have the same task and worker.
            ended = [lazy_run.first()] if isinstance(lazy_run, EndedRun) else entries
            for each in ended:
                job = each.job
                if probation := self._probations.get(job.worker_id):
                    has_news |= probation.add_end(job)
                if job.spec_row.lane in tasks and job.state == lifecycle.COMPLETED:
                    runs[job.spec_row.lane, job.worker_id] = Run(job.started_ms, each.finished_ms)
        self._note_successes(runs, has_news=has_news)

    def _note_successes(self, runs: Mapping[tuple[LaneKey, int], Run], *, has_news: bool) -> None:
        """`runs` are by task and worker id. `has_news` says that a probation has changed."""
        tasks = self._tasks
        now_ms = self._clock.monotonic_ms()
        changed: dict[LaneKey, None] = {}
        for (lane, worker_id), run in runs.items():
            if (worker := self._raft.state.tables.workers.get(worker_id)) is None:
                continue
            health = tasks[lane]
            # A gate has a review in each tick, which is soon enough for a peer's success.
            is_news = worker_id in health.streaks or lane not in self._pools.rests
            if is_news and lane in self._with_suspects:
                changed[lane] = None
            health.add_completion(worker_id, worker.spec.slots, run, now_ms)
        if changed:
            self._request_reviews([*changed])
        if has_news:
            self._review_all(())
        oldest = next(iter(tasks), None)
        if oldest is not None and now_ms >= tasks[oldest].failed_ms + FORGET_AFTER_MS:
            self._forget_task(oldest)

    def note_probe(self, session: Session, lane: LaneKey, job_id: int) -> None:
        """Note that a resting worker has got a job."""
        rests = self._pools.rests
        if (probed := self.probes_of(lane, session)) is not None:
            probed.probe_id = job_id
            probed.probe_ms = self._clock.monotonic_ms()
        if isinstance(probed, Probation):
            probed.probe_lane = lane
            rests.probing_others &= ~session.bit
        elif lane in rests:
            rests[lane].probing &= ~session.bit

    def note_admitted(self, worker_id: int) -> None:
        """Continue the rests of a worker that has reconnected."""
        lanes = [lane for lane in self._with_suspects if worker_id in self._tasks[lane].streaks]
        self._request_reviews(sorted(lanes))

    def forget_worker(self, worker_id: int) -> None:
        self._probations.pop(worker_id, None)
        for health in self._tasks.values():
            health.forget(worker_id)

    # -- questions -------------------------------------------------------------------------------

    def streak_of(self, lane: LaneKey, worker_id: int) -> Streak | None:
        health = self._tasks.get(lane)
        return None if health is None else health.streaks.get(worker_id)

    def probes_of(self, lane: LaneKey, session: Session) -> Streak | Probation | None:
        """Return the record that times the worker's probes of this task."""
        if session.bit & self._pools.rests.workers_of(lane):
            return self.streak_of(lane, session.worker_id)
        return self._probations.get(session.worker_id)

    def is_probe(self, job_id: int) -> bool:
        if (job := self._raft.state.tables.jobs.row(job_id)) is None:
            return False
        streak = self.streak_of(job.spec_row.lane, job.worker_id)
        probation = self._probations.get(job.worker_id)
        return any(each is not None and each.probe_id == job_id for each in (streak, probation))

    def is_to_blame(self, job: Job) -> bool:
        """Return whether the job's failure is its worker's fault, and so must not open a breaker
        again. The worker has had no success since a breaker opened, and a peer has recovered."""
        health = self._tasks.get(job.spec_row.lane)
        streak = None if health is None else health.streaks.get(job.worker_id)
        if health is None or streak is None or not streak.has_met_open_breaker:
            return False
        if has_open_breaker(self._raft.state.tables, job):
            return False  # A failed probe must begin a pause.
        peers = (self._sessions().get(each) for each in health.recovered_since(streak.began_ms))
        return any(peer is not None and peer.bit for peer in peers)

    def failing_workers(self) -> Iterator[list[FailingWorker]]:
        """Yield for each task the workers that keep failing it, although a peer has completed it.
        The caller may let other code run between two tasks."""
        for lane in sorted(self._with_suspects):
            if (health := self._tasks.get(lane)) is None:
                continue
            suspects = health.suspects(self._clock.monotonic_ms())
            completions = health.completions.items()
            of_peers = [each.at_ms for peer_id, each in completions if peer_id not in suspects]
            yield [
                FailingWorker(lane, worker_id, streak)
                for worker_id, streak in suspects.items()
                if of_peers and max(of_peers) >= streak.began_ms
            ]

    # -- reviews ---------------------------------------------------------------------------------

    def _request_reviews(self, lanes: Sequence[LaneKey]) -> None:
        if not lanes:
            return
        at_once = lanes[: self._reviews_left]
        self._reviews_left -= len(at_once)
        self._due.update(dict.fromkeys(lanes[len(at_once) :]))
        self._review_all(at_once)
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._reviews_left = REVIEWS_PER_TICK
        self._lookups_left = LOOKUPS_PER_TICK
        lanes = [*dict.fromkeys([*self._pools.rests, *self._due])]
        self._due.clear()
        self._review_all(lanes)
        if self._pools.rests:
            self._schedule_tick()

    def _review_all(self, lanes: Sequence[LaneKey]) -> None:
        pools = self._pools
        rested = pools.rests.workers
        for lane in lanes:
            pools.rests.put(lane, self._review(lane))
        pools.rests.recount()
        since_ms = self._raft.now_ms - PEER_START_MS
        for peer in pools.sessions(pools.rests.peers):
            if not pools.is_any_taking_jobs(peer.bit, None, since_ms):
                pools.rests.peers ^= peer.bit
        self._review_probations()
        # Even if a worker's gates are unchanged, another job may now be first in its line.
        if free := rested & pools.free:
            pools.newly_free.update(dict.fromkeys(pools.sessions(free)))
            self._wake_dispatcher()

    def _review_probations(self) -> None:
        now_ms = self._clock.monotonic_ms()
        rests = self._pools.rests
        sessions = self._sessions()
        rests.probing_others = 0
        rests.proven.clear()
        for worker_id, probation in list(self._probations.items()):
            session = sessions.get(worker_id)
            if session is None or not session.bit:
                continue  # The worker may reconnect.
            if not session.bit & rests.workers:
                del self._probations[worker_id]
                continue
            for lane in probation.proven:
                rests.proven[lane] = rests.proven.get(lane, 0) | session.bit
            if probation.probe_id and not self._is_probed(session, probation, now_ms):
                probation.begin_pause(now_ms)
            if not probation.probe_id and now_ms >= probation.pause_end_ms:
                rests.probing_others |= session.bit

    def _review(self, lane: LaneKey) -> RestGate:
        now_ms = self._clock.monotonic_ms()
        gate = RestGate(Hold(), Hold())
        self._with_suspects.discard(lane)
        if (health := self._tasks.get(lane)) is None:
            return gate
        for account in health.slowed.values():
            account.count(now_ms)
        if not (suspects := health.suspects(now_ms)):
            return gate
        self._with_suspects.add(lane)
        sessions = self._sessions()
        failing = {sessions[each]: streak for each, streak in suspects.items() if each in sessions}
        gate.witnessed.peers, witnessed_ms = self._witnesses(health, suspects, now_ms)
        runners: Workers | None = None
        for session, streak in failing.items():
            if gate.witnessed.peers and witnessed_ms >= streak.began_ms:
                health.slowed.pop(session.worker_id, None)
                gate.witnessed.workers |= session.bit
                is_flaky = health.is_flaky(now_ms)
                streak.follow_failures(SHORT_PAUSE_MAX_MS if is_flaky else PAUSE_MAX_MS)
            else:
                if runners is None:
                    runners = self._runners(lane, sum([each.bit for each in failing]))
                if not runners:
                    continue
                account = health.slowed_time(session.worker_id, now_ms)
                if account.used_ms >= SLOWED_MAX_MS:
                    continue
                account.counted_ms = now_ms
                gate.slowed.workers |= session.bit
                gate.slowed.peers = runners
                streak.follow_failures(SHORT_PAUSE_MAX_MS)
            if session.worker_id not in self._probations:
                self._probations[session.worker_id] = Probation(streak.first_started_ms)
            if now_ms >= streak.pause_end_ms and not self._is_probed(session, streak, now_ms):
                streak.probe_id = 0
                gate.probing |= session.bit
        return gate

    def _witnesses(
        self, health: TaskHealth, suspects: Mapping[int, Streak], now_ms: int
    ) -> tuple[Workers, int]:
        """Return the peers whose completions count as evidence, and the time of the latest one."""
        sessions = self._sessions()
        began_ms = min(streak.began_ms for streak in suspects.values())
        witnesses = latest_ms = 0
        for worker_id, completion in health.completions.items():
            session = sessions.get(worker_id)
            if session is None or not session.bit or worker_id in suspects:
                continue
            if now_ms < completion.expires_ms and completion.at_ms >= began_ms:
                witnesses |= session.bit
                latest_ms = completion.at_ms
        return witnesses, latest_ms

    def _runners(self, lane: LaneKey, failing: Workers) -> Workers:
        """Return peers that are running the task. The workers of a pool fit the same jobs, so one
        of each pool is enough."""
        tables = self._raft.state.tables
        peers = self._pools.sessions(self._pools.offering(lane) & ~failing)
        found: dict[DispatchPool | None, Workers] = {}
        for session in islice(peers, PEERS_SEARCHED_MAX):
            worker = tables.workers.get(session.worker_id)
            if worker is None or session.pool in found:
                continue
            for job_id in islice(worker.running, min(LOOKUPS_PER_WORKER, self._lookups_left)):
                self._lookups_left -= 1
                job = tables.jobs.row(job_id)
                if job is not None and job.spec_row.lane == lane:
                    found[session.pool] = session.bit
                    break
        return sum(found.values())

    def _is_probed(self, session: Session, probed: Streak | Probation, now_ms: int) -> bool:
        """Return whether the probe is under way. It may have been cancelled, for example."""
        if not probed.probe_id:
            return False
        worker = self._raft.state.tables.workers.get(session.worker_id)
        is_running = worker is not None and probed.probe_id in worker.running
        return is_running or now_ms < probed.probe_ms + ASSIGNMENT_MS
