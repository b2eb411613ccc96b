"""A leader and its workers in one process and in virtual time, to measure the leader's CPU cost.

These parts are real: the state machine, `RaftState`, proposer, registry, dispatcher, detector,
timekeeper, recorder, ready queues, metrics, live output, waiters, and the worker stream's frames.
There are no sockets, disks, followers or history thread. The log commits each entry after
`COMMIT_S`. Time jumps to the next timer, so the load is CPU seconds per virtual second.
"""

from __future__ import annotations

import asyncio
import gc
import random
import tempfile
import time
from array import array
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.history.recorder import HistoryRecorder
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.proposals.result_waiters import ResultWaiters
from cluster.actors.supervisor import Supervisor
from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.failure_detector import FailureDetector
from cluster.actors.workers.live_progress_and_logs import LiveJobOutput
from cluster.actors.workers.registry import WorkerRegistry
from cluster.api.jobs.output_limits import OutputChecker
from cluster.api.workers import frame_codec
from cluster.api.workers.result_commits import ResultCommitter
from cluster.consensus import ConsensusConfig, ProposalCallback, ProposalOutcome, Role
from cluster.consensus.members.member_list import MemberList, initial_members
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.shared_value_types import JobSpec, WorkerSpec
from cluster.projections.metrics import Metrics
from cluster.raft_state import RaftState
from quorate.testing.simulation.clock import SimClock
from quorate.testing.simulation.loop import VirtualLoop
from quorate.wire.frames import encode, from_node, from_worker
from quorate.wire.frames.from_node import Assignment

COMMIT_S = 0.002
TTL_MS, GRACE_MS = 10_000, 2_000
BEAT_MS = TTL_MS // 3
TICK_MS = 10
SLOTS = 10
SPEC = WorkerSpec("w", SLOTS, ("default",), ("work",), ttl_ms=TTL_MS)
JOB = JobSpec("work", timeout_ms=600_000)
PAYLOAD = b'"' + b"x" * 98 + b'"'
OUTPUT_BYTES_MAX = 1 << 20
HEARTBEAT = encode(("heartbeat",))

Held = tuple["Worker", int, int]  # (worker, job id, attempt)


class MeasuringLoop(VirtualLoop):
    """Records the CPU time of its longest iteration, which is how long a message could wait."""

    longest_s = 0.0

    def _run_once(self) -> None:
        began = time.thread_time()
        super()._run_once()  # type: ignore[misc]
        self.longest_s = max(self.longest_s, time.thread_time() - began)


class Log:
    """Consensus of one member, without a disk."""

    def __init__(self, config: ConsensusConfig, machine: RaftState, on_role: Any) -> None:
        self._machine = machine
        self._on_role = on_role
        self._pending: deque[tuple[bytes, ProposalCallback]] = deque()
        self.role, self.term, self.leader_id = Role.FOLLOWER, 0, cast(str | None, None)
        self.applied_index = self.commit_index = 0
        self.bytes_total = 0

    def become(self, role: Role) -> None:
        self.role = role
        self.term += role is Role.LEADER
        self._on_role(role, self.term, None)

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        self._pending.append((entry, callback))
        self.bytes_total += len(entry)
        asyncio.get_running_loop().call_later(COMMIT_S, self._commit)

    def _commit(self) -> None:
        entry, callback = self._pending.popleft()
        self.applied_index = self.commit_index = self.applied_index + 1
        callback(ProposalOutcome.APPLIED, self._machine.apply(entry, self.applied_index))

    def peers(self) -> list[Any]:
        return []

    def members(self) -> MemberList:
        return initial_members(("me",))

    async def read_index(self, timeout_ms: int) -> int:
        return self.applied_index


class Forgetful:
    """A stub of the history that discards everything."""

    def add(self, index: int, jobs: Sequence[object]) -> None:
        pass

    async def flushed(self, index: int) -> None:
        pass


class Worker:
    """Receives jobs as the worker stream would: it encodes each frame and counts the bytes."""

    __slots__ = ("_inbox", "id", "intake", "is_silent", "place", "running", "sent_bytes")

    intake: ResultCommitter

    def __init__(self, inbox: list[tuple[Worker, list[Assignment]]], place: int) -> None:
        self.id = 0
        self.place = place
        self.running = 0
        self.sent_bytes = 0
        self.is_silent = False
        self._inbox = inbox

    def send_jobs(self, jobs: AssignedJobs) -> None:
        rows = jobs.rows()
        self.sent_bytes += len(encode(from_node.Jobs(rows)))
        self._inbox.append((self, rows))

    def send_cancel(self, attempts: list[tuple[int, int]]) -> None:
        self.sent_bytes += len(encode(from_node.Cancel(attempts)))

    def send_woken(self, attempts: list[tuple[int, int]]) -> None:
        """Does nothing, because no durable function waits in this benchmark."""

    def send_stop(self, attempts: list[tuple[int, int]]) -> None:
        self.sent_bytes += len(encode(from_node.Stop(attempts)))

    def put(self, frame: bytes) -> None:
        self.sent_bytes += len(frame)

    def send_drain(self) -> None:
        pass

    def note_activity(self) -> None:
        pass

    def close_moved(self, leader_http: str | None) -> None:
        self.sent_bytes += len(encode(from_node.Moved(leader_http)))


def _refused(error: Exception) -> None:
    raise error


class Collections:
    """The garbage collector's pauses by generation, in CPU time of this thread."""

    def __init__(self) -> None:
        self.longest_s = [0.0, 0.0, 0.0]
        self.count = [0, 0, 0]
        self._began = 0.0

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.thread_time()
            return
        generation, took_s = info["generation"], time.thread_time() - self._began
        self.longest_s[generation] = max(self.longest_s[generation], took_s)
        self.count[generation] += 1

    @contextmanager
    def watched(self) -> Iterator[Collections]:
        gc.callbacks.append(self)
        try:
            yield self
        finally:
            gc.callbacks.remove(self)


class Fleet:
    """The leader, its workers, and the loop that drives them. `aside_s` is the CPU time spent on
    simulating the workers."""

    def __init__(self, jobs_last_ms: int, seed: int = 1) -> None:
        self.clock = SimClock(asyncio.get_running_loop())
        config = ConsensusConfig("me", "me", (), Path(tempfile.gettempdir()))
        self.raft = RaftState(
            config, self.clock, "me", cast(Any, self._make_log), level=HIGHEST_LEVEL
        )
        self.ready = ReadyQueues()
        self.raft.on_effects(lambda effects, _: self.ready.feed(effects))
        self.metrics = Metrics(lambda: self.raft.state, dict)
        self.raft.on_effects(lambda effects, _: self.metrics.feed(effects))
        HistoryRecorder(self.raft, cast(Any, Forgetful()))
        self.proposer = Proposer(self.raft)
        self.waiters = ResultWaiters(self.raft)
        self.registry = WorkerRegistry(
            self.raft, self.proposer, self.clock, LiveJobOutput(self.raft), GRACE_MS
        )  # fmt: skip
        self.dispatcher = Dispatcher(self.raft, self.proposer, self.registry, self.ready)
        self.detector = FailureDetector(self.raft, self.proposer, self.registry, self.clock, TTL_MS)
        self.timekeeper = Timekeeper(self.raft, self.proposer, self.clock)
        self.duties = Supervisor([self.timekeeper, self.dispatcher, self.detector], print)
        self.workers: list[Worker] = []
        self.aside_s = 0.0
        self.jobs_last_ms = jobs_last_ms
        self._rng = random.Random(seed)
        self._inbox: list[tuple[Worker, list[Assignment]]] = []
        # (index in `workers`, job id, attempt) by the tick at which the job ends. These are flat
        # arrays, because objects would add work for the garbage collector.
        self._ends: dict[int, array[int]] = defaultdict(lambda: array("q"))
        self._looked_at = 0  # The last tick of `_ends` that was processed.
        self._tasks: set[asyncio.Task[None]] = set()

    def _make_log(self, config: ConsensusConfig, machine: RaftState, on_role: Any) -> Log:
        self.log = Log(config, machine, on_role)
        return self.log

    # -- the leader ------------------------------------------------------------------------------

    async def lead(self) -> None:
        self.log.become(Role.LEADER)
        await asyncio.sleep(2 * COMMIT_S)
        assert self.raft.is_leader
        self.duties.start()
        await asyncio.sleep(0)

    async def resign(self) -> None:
        self.log.become(Role.FOLLOWER)
        await self.duties.stopped()

    @property
    def running(self) -> int:
        return sum(queue.running for queue in self.raft.state.tables.queues.values())

    async def submit(self, count: int) -> None:
        await self.proposer.propose(SubmitJobs([JobGroup(JOB, [PAYLOAD] * count)]))

    def booked(self, submitted: int, completed: int) -> bool:
        """Whether the state's job counts match these numbers and the jobs held by workers."""
        totals, running = self.raft.state.totals, self.running
        at_workers = sum(worker.running for worker in self.workers)
        waiting = sum(queue.ready for queue in self.raft.state.tables.queues.values())
        return (
            (totals.submitted, totals.completed) == (submitted, completed)
            and running + waiting == submitted - completed
            and running == at_workers + sum(len(jobs) for _, jobs in self._inbox)
        )

    # -- the workers -----------------------------------------------------------------------------

    async def register(self, count: int) -> None:
        """Register `count` more workers, without granting credit yet."""
        places = range(len(self.workers), len(self.workers) + count)
        fresh = [Worker(self._inbox, place) for place in places]

        async def one(worker: Worker) -> None:
            worker.id, _ = await self.registry.register(SPEC, worker.id, [], worker)
            outputs = OutputChecker(self.raft, OUTPUT_BYTES_MAX)
            worker.intake = ResultCommitter(self.registry, worker.id, outputs, worker.put, _refused)

        await asyncio.gather(*(one(worker) for worker in fresh))
        self.workers += fresh

    async def return_all(self, workers: Sequence[Worker]) -> None:
        """Reconnect registered workers to this leader, each with its running attempts."""

        async def one(worker: Worker) -> None:
            held = list(self.registry.held_attempts(worker.id).items())
            await self.registry.register(SPEC, worker.id, held, worker)
            self.registry.grant(worker.id, SLOTS - len(held))

        await asyncio.gather(*(one(worker) for worker in workers))

    def take_in(self, spread: bool = False) -> int:
        """Start the jobs that workers received. With `spread`, act as if some began long ago."""
        began, last_ms = time.thread_time(), self.jobs_last_ms
        now_ms, count = self.clock.monotonic_ms(), 0
        for worker, jobs in self._inbox:
            worker.running += len(jobs)
            for job in jobs:
                last = self._rng.random() if spread else 0.5 + self._rng.random()
                end = (now_ms + int(last * last_ms)) // TICK_MS + 1
                self._ends[end].extend((worker.place, job.job_id, job.attempt))
                count += 1
        self._inbox.clear()
        self.aside_s += time.thread_time() - began
        return count

    def beat(self, workers: Sequence[Worker]) -> None:
        """Process one heartbeat frame from each of these workers."""
        seen, decode = self.registry.note_alive, frame_codec.decode
        for worker in workers:
            frame = decode(HEARTBEAT)
            seen(worker.id)
            assert frame is not None

    def _ended(self) -> list[Held]:
        """Return the jobs that have ended since the last call."""
        began, now = time.thread_time(), self.clock.monotonic_ms() // TICK_MS
        slots = [self._ends.pop(slot, None) for slot in range(self._looked_at + 1, now + 1)]
        ended = [held for slot in slots if slot for held in self._held(slot)]
        ended = [held for held in ended if not held[0].is_silent]
        self._looked_at = now
        self.aside_s += time.thread_time() - began
        return ended

    def _held(self, slot: array[int]) -> Iterator[Held]:
        for place, job_id, attempt in zip(slot[0::3], slot[1::3], slot[2::3], strict=True):
            yield self.workers[place], job_id, attempt

    def finish(self, held: Sequence[Held]) -> None:
        """Complete these jobs, each with its own frame from its worker."""
        began = time.thread_time()
        told = [
            (worker, encode(("done", 1, [(job_id, attempt, None, None)], 1)))
            for worker, job_id, attempt in held
        ]
        self.aside_s += time.thread_time() - began
        registry = self.registry
        for worker, data in told:  # Handle each frame as a worker connection does.
            frame = frame_codec.decode(data)
            assert isinstance(frame, from_worker.Done)
            registry.note_alive(worker.id)
            registry.grant(worker.id, frame.credit)
            worker.intake.add(from_worker.Completed.of(frame))
        for worker, _, _ in held:
            worker.running -= 1

    async def settled(self) -> None:
        """Wait until all submissions and reports are applied."""
        while (  # noqa: ASYNC110  (virtual time)
            self._tasks or any(worker.intake.unacknowledged for worker in self.workers)
        ):
            await asyncio.sleep(COMMIT_S)

    def ending(self, count: int) -> list[Held]:
        """Remove and return the `count` running jobs that would end last."""
        taken: list[Held] = []
        for end in sorted(self._ends, reverse=True):
            slot = self._ends[end]
            left = max(len(slot) - 3 * (count - len(taken)), 0)
            taken += self._held(slot[left:])
            del slot[left:]
        return taken

    # -- time ------------------------------------------------------------------------------------

    async def live(self, seconds: float, jobs_per_s: int = 0) -> dict[str, int]:
        """Run for `seconds`: workers that are not silent send a heartbeat every third of the TTL,
        due jobs end, and new jobs are submitted. Return the count of each."""
        ticks = round(seconds * 1000 / TICK_MS)
        groups = BEAT_MS // TICK_MS
        vocal = [worker for worker in self.workers if not worker.is_silent]
        speaking = [vocal[n::groups] for n in range(groups)]
        done = {"heartbeats": 0, "completions": 0, "submissions": 0}
        for tick in range(ticks):
            self.take_in()
            self.beat(speaking[tick % groups])
            done["heartbeats"] += len(speaking[tick % groups])
            ended = self._ended()
            self.finish(ended)
            done["completions"] += len(ended)
            if jobs_per_s:
                count = jobs_per_s * TICK_MS // 1000
                task = asyncio.create_task(self.submit(count))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                done["submissions"] += count
            await asyncio.sleep(TICK_MS / 1000)
        return done
