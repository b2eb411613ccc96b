"""The checkers of the job simulation, one class for each property.

A checker keeps its own model, which is far simpler than the state machine. It receives the effects
of every log entry once and in order, from whichever node applies that entry first.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator

from chaos.ready_rows import ready_rows
from cluster.machine import invariants
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import QueueEntry
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.worker import SimWorker
lazy from chaos.sim.world import World
lazy from cluster.machine.state import State

INVARIANTS_EVERY = 200  # log entries
LATE_MS = 2_000
DISAGREEMENT_S = 4.0
READY_MS = 300  # The entry that makes a job ready follows its due time within this delay.


class Checker:
    """The base class. It is called when an entry is first applied, and at the end of the run."""

    def __init__(self, world: World) -> None:
        self._world = world

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        return

    def at_end(self) -> None:
        return


class Submissions(Checker):
    """Every acknowledged submission exists exactly once and ends exactly once; a request key never
    creates anything twice."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._by_payload: dict[bytes, int] = {}
        self._ended: dict[int, str] = {}
        self._seen: dict[int, None] = {}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        # Handle ready jobs first. A job that fails and is retried in one entry is handled below.
        for job in ready_rows(effects):
            self._see(job)
            if not lifecycle.is_finished(job.state):
                self._require_mortal(job, self._ended.pop(job.id, ""))
        for finished in effects.jobs_finished:
            self._see(finished.job)
            job = finished.job
            self._require_mortal(job, self._ended.get(job.id, ""))
            if job.id not in node.raft.state.tables.jobs:
                self._ended[job.id] = lifecycle.STATUS[job.state]

    def _require_mortal(self, job: Job, ended: str) -> None:
        """Fail unless the job may run and end again. That is allowed only for a failed job, which a
        client may retry, and for a job whose cancellation was undone."""
        is_undone = ended == "cancelled" and job.id in self._world.undone
        if ended not in ("", "failed") and not is_undone:
            self._world.fail(f"job {job.id} lives or ends again after it was {ended}")

    def _see(self, job: Job) -> None:
        if (job.extra is not None and job.extra.schedule_id) or "flow" in job.spec_row.spec.tags:
            return
        first = self._by_payload.setdefault(bytes(job.payload), job.id)
        if first != job.id:
            self._world.fail(f"{job.payload!r} was created twice: jobs {first} and {job.id}")
        self._seen[job.id] = None

    def at_end(self) -> None:
        for key, ids in self._world.acked.items():
            for job_id in ids:
                if job_id and job_id not in self._ended:
                    self._world.fail(f"job {job_id}, acknowledged as {key}, never ended")
        for payload in self._by_payload:
            key = payload.split(b"/")[0].decode().strip('"')
            if key not in self._world.requests:
                self._world.fail(f"{payload!r} was never requested")


class Attempts(Checker):
    """Checks that a job's attempts are numbered consecutively, and that only the result of its
    newest attempt completes it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._attempt: dict[int, int] = {}
        self._started_ms: dict[int, int] = {}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        for job in effects.jobs_assigned:
            # A row shows its last attempt; one entry assigns a job once.
            before = self._attempt.get(job.id, 0)
            # After a clock has jumped, the replicated time may have stood still since the start.
            now_ms = node.raft.state.now_ms
            has_started = job.started_ms < now_ms or self._started_ms.get(job.id) == now_ms
            has_started |= not job.spec_row.spec.timeout_ms  # Then a reclaim moves the start.
            is_reclaimed = job.attempt == before and has_started
            if job.attempt != before + 1 and not is_reclaimed:
                self._world.fail(f"job {job.id}: attempt {job.attempt} after {before}")
            self._attempt[job.id] = job.attempt
            self._started_ms[job.id] = job.started_ms
        for finished in effects.jobs_finished:
            job = finished.job
            if job.state != lifecycle.COMPLETED:
                continue
            key = (job.id, job.attempt)
            if job.attempt != self._attempt.get(job.id):
                self._world.fail(f"job {job.id} completed by attempt {job.attempt}, not the newest")
            if finished.output != b"%d.%d" % key or key not in self._world.truly_done:
                self._world.fail(f"job {job.id} completed with another attempt's result")


class Cancellations(Checker):
    """Checks that a job whose cancellation was acknowledged never ends in another state."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._status: dict[int, int] = {}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        for finished in effects.jobs_finished:
            job = finished.job
            if job.id in self._world.undone:
                continue
            if self._status.get(job.id) == lifecycle.CANCELLED:
                self._world.fail(f"job {job.id} ended as {job.state} after it was cancelled")
            self._status[job.id] = job.state

    def at_end(self) -> None:
        for job_id in self._world.acked_cancels:
            if self._status.get(job_id) != lifecycle.CANCELLED:
                self._world.fail(
                    f"job {job_id}: cancelled for a client, {self._status.get(job_id)}"
                )


class NotEarly(Checker):
    """Checks that no job starts early, and that replicated time decreases only when set back."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._setbacks = 0
        self._now_ms = 0

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        now_ms, setbacks = node.raft.state.now_ms, node.raft.state.setbacks
        was_set_back, self._setbacks = setbacks > self._setbacks, setbacks
        if now_ms < self._now_ms and not was_set_back:
            self._world.fail(f"replicated time went back by {self._now_ms - now_ms} ms at {index}")
        self._now_ms = now_ms
        for job in effects.jobs_assigned:
            if job.run_at_ms > now_ms:
                self._world.fail(f"job {job.id} started {job.run_at_ms - now_ms} ms early")


class SameDigests(Checker):
    """Checks that nodes that have applied the same entries have the same state."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._digests: dict[int, int] = {}

    def applied(self, node: SimNode, index: int) -> None:
        """Called for every entry on every node, unlike `on_entry`."""
        digest = node.raft.state.digest
        if self._digests.setdefault(index, digest) != digest:
            self._world.fail(f"{node.name} differs from others at log index {index}")

    def at_end(self) -> None:
        states = {summary(node.raft.state) for node in self._world.nodes.values()}
        if len(states) != 1:
            self._world.fail(f"nodes ended in {len(states)} different states")


def summary(state: State) -> tuple[object, ...]:
    """Everything about the rows that must be the same on every node."""
    tables = state.tables
    return (
        state.digest,
        state.now_ms,
        tuple((j.id, j.state, j.attempt, j.failures) for j in tables.jobs.values()),
        tuple(tables.dead),
        tuple((w.id, tuple(w.running)) for w in tables.workers.values()),
        tuple((s.id, s.next_fire_ms, s.run_count) for s in tables.schedules.values()),
        tuple(tables.uniques),
    )


class Invariants(Checker):
    """Checks the state machine's internal invariants at intervals and at the end."""

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        if index % INVARIANTS_EVERY == 0:
            self._check(node)

    def at_end(self) -> None:
        for node in self._world.nodes.values():
            self._check(node)

    def _check(self, node: SimNode) -> None:
        try:
            invariants.check_invariants(node.raft.state)
        except AssertionError as error:
            self._world.fail(f"invariant on {node.name}: {error}")


class Liveness(Checker):
    """Checks that after the faults all jobs end, all slots are free and granted as credit, and no
    stale workers remain. `unsettled` lists what is outstanding, and must be empty at the end."""

    def at_end(self) -> None:
        for problem in self.unsettled():
            self._world.fail(f"not settled: {problem}")

    def unsettled(self) -> list[str]:
        world, leader = self._world, self._world.leader()
        if leader is None:
            return ["no leader"]
        problems = []
        tables = leader.raft.state.tables
        if tables.jobs:
            states = Counter(lifecycle.NAMES[job.state] for job in tables.jobs.all_rows())
            waiting = tables.jobs.in_blocks
            first = next(iter(tables.jobs))
            problems.append(f"live jobs {dict(states)}, {waiting} in blocks, first {first}")
        for row in tables.schedules.values():
            if 0 < row.next_fire_ms < leader.raft.state.now_ms - LATE_MS:
                problems.append(f"schedule {row.id} did not fire at {row.next_fire_ms}")
        for worker in world.workers:
            problems += self._worker_problems(leader, worker.worker_id, worker.name)
        known = {worker.worker_id for worker in world.workers}
        for worker_id in {*tables.workers, *leader.registry.sessions} - known:
            problems.append(f"worker {worker_id} is a ghost")
        for node in world.nodes.values():
            if node is not leader and node.registry.sessions:
                problems.append(f"follower {node.name} keeps sessions")
            if node.storage.consensus.applied_index != len(world.ledger.entries):
                problems.append(f"{node.name} lags behind")
        return problems

    def _worker_problems(self, leader: SimNode, worker_id: int, name: str) -> list[str]:
        worker = next(w for w in self._world.workers if w.name == name)
        session = leader.registry.sessions.get(worker_id)
        if (
            session is None
            or worker.connection is None
            or not worker.connection.leads_to(session.sink)
        ):
            return [f"{name} is not connected to the leader"]
        problems = []
        if worker.running or worker.results.held:
            problems.append(f"{name} runs {list(worker.running)} holds {list(worker.results.held)}")
        if session.credit != worker.spec.slots:
            problems.append(f"{name} has {worker.spec.slots} slots but credit {session.credit}")
        return problems


class Agreement(Checker):
    """Checks that the leader and each worker agree on which attempts are running.

    `look` is called every second. Only lasting differences fail, because frames take time.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._since: dict[tuple[str, int, int], float] = {}

    def look(self) -> None:
        leader, now_s = self._world.leader(), self._world.loop.time()
        found: dict[tuple[str, int, int], float] = {}
        ledger = self._world.ledger
        stalled = now_s < max(ledger.stalled_until_s, ledger.slow_disks_until_s) + 1.0
        if leader is not None and not stalled and ledger.is_effective(leader.storage.consensus):
            for worker in self._world.workers:
                for key in self._differences(leader, worker):
                    since_s = self._since.get(key, now_s)
                    found[key] = since_s
                    if now_s - since_s > DISAGREEMENT_S:
                        self._world.fail(f"{key[0]} and the leader disagree about {key[1:]}")
        self._since = found

    @staticmethod
    def _differences(leader: SimNode, worker: SimWorker) -> list[tuple[str, int, int]]:
        session = leader.registry.sessions.get(worker.worker_id)
        connection = worker.connection
        if session is None or connection is None or not connection.leads_to(session.sink):
            return []
        if not connection.is_healthy or not worker.is_well:
            return []
        assigned = leader.registry.held_attempts(worker.worker_id)
        lost = [
            k for k in assigned.items() if k not in worker.running and k not in worker.results.held
        ]
        # An attempt that was told to stop may take long to do so, as in `mutual_exclusion`.
        running = worker.running.keys() - worker.stopping
        over = [k for k in sorted(running) if assigned.get(k[0]) != k[1]]
        return [(worker.name, *key) for key in lost + over]


class Punctual(Checker):
    """Checks each second that no timer stays overdue while a leader can commit."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._late_since_s = 0.0
        self._due_ms: int | None = None

    def look(self) -> None:
        world, leader = self._world, self._world.leader()
        now_s = world.loop.time()
        due_ms = leader.raft.state.timers.wheel.next_due_ms() if leader is not None else None
        late = leader is not None and due_ms is not None and due_ms < leader.clock.now_ms() - 1_000
        can_commit = leader is not None and world.ledger.is_effective(leader.storage.consensus)
        moves, self._due_ms = due_ms != self._due_ms, due_ms  # Catching up counts as progress.
        if not late or moves or not can_commit or now_s < world.ledger.stalled_until_s + 1.0:
            self._late_since_s = now_s
        elif now_s - self._late_since_s > DISAGREEMENT_S:
            world.fail(f"time stands still: a timer is due since {due_ms}")


class Queues(Checker):
    """Checks each second that the leader's ready queues hold all ready jobs, in order of due time.

    Jobs that become ready in one entry are queued in the order of its commands. So a job may follow
    one that was due later if there was no entry in between, for example while no node leads.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._moments_ms = [0]  # The timestamps of the entries.

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        now_ms = node.raft.state.now_ms
        if now_ms < self._moments_ms[-1]:
            self._moments_ms = [0]  # time was set back
        if now_ms > self._moments_ms[-1]:
            self._moments_ms.append(now_ms)

    def look(self) -> None:
        leader = self._world.leader()
        if leader is None or leader.dispatcher.is_assigning:
            return
        queued = set(leader.dispatcher.quarantined_ids)
        for lane in leader.ready_queues.lanes():
            for _, entries in lane.levels:
                latest_ms = 0
                for job_id, due_ms in _waiting(entries):
                    queued.add(job_id)
                    latest_ms = max(latest_ms, due_ms)
                    if self._was_ready(due_ms, latest_ms):
                        self._world.fail(f"job {job_id} stands behind one that was due after it")
        jobs = leader.raft.state.tables.jobs
        ready = {i for each in jobs.entries() if each.state == lifecycle.READY for i in each.ids()}
        for job_id in sorted(ready - queued):
            self._world.fail(f"job {job_id} is ready and in no queue")

    def _was_ready(self, due_ms: int, before_ms: int) -> bool:
        """Whether a job due at `due_ms` was ready before the moment `before_ms`."""
        if due_ms + READY_MS >= before_ms:
            return False
        following = bisect_left(self._moments_ms, due_ms + READY_MS)
        return following < len(self._moments_ms) and self._moments_ms[following] < before_ms


def _waiting(entries: Iterable[QueueEntry]) -> Iterator[tuple[int, int]]:
    """Yield the id and due time of each ready job."""
    for entry in entries:
        if entry.state == lifecycle.READY:
            yield from ((job_id, entry.run_at_ms) for job_id in entry.ids())


class Histories(Checker):
    """Checks that each node's history has all finished jobs, except those a snapshot skipped."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._ended: dict[int, list[tuple[int, str]]] = {}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        for finished in effects.jobs_finished:
            status = lifecycle.STATUS[finished.job.state]
            self._ended.setdefault(finished.job.id, []).append((index, status))

    def at_end(self) -> None:
        for node in self._world.nodes.values():
            missing = 0
            for job_id, ends in self._ended.items():
                rows = node.storage.history.get(job_id, {})
                for index, _ in ends:
                    skipped = any(low < index <= high for low, high in node.storage.gaps)
                    missing += index not in rows and not skipped
            if missing:
                self._world.fail(f"{node.name}: {missing} ended jobs are not in its history")
