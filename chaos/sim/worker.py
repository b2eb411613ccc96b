"""A simulated worker that follows the leader and keeps results until they are acknowledged.

It speaks the same protocol as `quorate.worker`. On demand, it also crashes, stalls beyond its TTL
and reports late, never reports, or releases its jobs.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Any

from chaos.sim.snapshot_storage import WORKER_TTL_MS
from chaos.sim.websocket import Connection
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.settings import parse_address
from quorate.testing.simulation.network import NoNetwork
from quorate.wire.frames import from_node
from quorate.wire.frames.from_node import Assignment
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

Key = tuple[int, int]

HEARTBEAT_S = WORKER_TTL_MS / 3000
FLUSH_S = 0.002
SILENCE_S = WORKER_TTL_MS / 1000
STOP_S = 0.02  # The time that a cancelled job takes to stop.
MIN_RUN_S, MAX_RUN_S = 0.005, 0.8


@dataclass
class Results:
    """The worker's reports that are queued, or sent but not yet acknowledged."""

    queued: dict[str, list[tuple[Any, ...]]] = field(
        default_factory=lambda: {"done": [], "failed": [], "released": []}
    )
    unacked: dict[int, tuple[str, list[tuple[Any, ...]]]] = field(default_factory=dict)
    held: dict[Key, None] = field(default_factory=dict)
    credit: int = 0
    seq: int = 0

    def restart(self, stale: list[Key], credit: int) -> None:
        """Queue all unacknowledged reports again for a new connection, except the stale ones."""
        queued: dict[str, list[tuple[Any, ...]]] = {"done": [], "failed": [], "released": []}
        for kind, items in self.unacked.values():
            queued[kind] += items
        for kind, items in self.queued.items():
            queued[kind] += items
        self.unacked.clear()
        self.queued = {
            kind: [item for item in items if item[:2] not in stale]
            for kind, items in queued.items()
        }
        self.held = {item[:2]: None for items in self.queued.values() for item in items}
        self.credit = credit


class SimWorker:
    """One worker process. All randomness comes from the world's generator."""

    def __init__(self, world: World, name: str, spec: WorkerSpec) -> None:
        self.world = world
        self.name = name
        self.spec = spec
        self.worker_id = 0
        self.running: dict[Key, asyncio.TimerHandle | None] = {}
        self.stopping: set[Key] = set()
        self.results = Results()
        self.connection: Connection | None = None
        self.registered = False
        self.draining = False
        self.alive = True
        self.tries = 0
        self._hint: str | None = None
        self._stalled_until_s = 0.0
        self._inbox: list[tuple[Connection, from_node.Incoming]] = []
        self._received_at_s = 0.0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._later(world.rng.uniform(0, 0.1), self._connect)
        self._later(HEARTBEAT_S, self._beat)

    def _later(self, delay_s: float, work: Any, *arguments: Any) -> asyncio.TimerHandle:
        return self.world.loop.call_later(delay_s, self._if_up, work, *arguments)

    def _if_up(self, work: Any, *arguments: Any) -> None:
        """Run `work` now, or after a stall has ended. A crashed worker drops it."""
        if not self.alive:
            return
        wait_s = self._stalled_until_s - self.world.loop.time()
        if wait_s > 0:
            self._later(wait_s, work, *arguments)
        else:
            work(*arguments)

    @property
    def is_well(self) -> bool:
        """Whether the worker is registered, is not stalled, and has no unread frames."""
        awake = self.world.loop.time() >= self._stalled_until_s and not self._inbox
        return self.alive and self.registered and awake

    @property
    def free_slots(self) -> int:
        return 0 if self.draining else self.spec.slots - len(self.running)

    @property
    def is_full(self) -> bool:
        """Whether all slots are in use, so that another job would be a protocol violation."""
        return len(self.running) >= self.spec.slots

    # -- connecting ------------------------------------------------------------------------------

    def _connect(self) -> None:
        node = self._find_leader()
        if node is None:
            self._retry()
            return
        self._received_at_s = self.world.loop.time()
        world, address = self.world, parse_address(node.settings.http, "http")
        try:
            connect = world.loop.network.connect
            _, self.connection = world.users.context.copy().run(
                connect, lambda: Connection(self), address
            )
        except NoNetwork:  # The node is still starting.
            self._retry()

    def register(self, connection: Connection) -> None:
        spec = self.spec
        offer = {
            "name": spec.name, "slots": spec.slots, "queues": spec.queues, "tasks": spec.tasks,
            "labels": spec.labels, "worker_id": f"w{self.worker_id}" if self.worker_id else None,
            "running": list(dict.fromkeys([*self.running, *self.results.held])),
            "speaks": ["returns"],
        }  # fmt: skip
        connection.send(("register", offer))

    def _find_leader(self) -> SimNode | None:
        world, hint = self.world, self._hint
        self._hint = None
        nodes = [node for node in world.nodes.values() if node.alive and world.reachable(node)]
        if hint is not None:
            return next((node for node in nodes if node.url == hint), None)
        if not nodes:
            return None
        asked = world.rng.choice(nodes)
        leader = asked.raft.leader_id
        return next((node for node in nodes if node.id == leader), asked)

    def _retry(self) -> None:
        self.tries += 1
        pause_s = min(1.0, 0.05 * 2 ** min(self.tries, 6))
        self._later(self.world.rng.uniform(pause_s / 4, pause_s), self._connect)

    def link_lost(self, connection: Connection) -> None:
        if connection is self.connection and self.alive:
            self.connection = None
            self.registered = False
            self._retry()

    def _drop_link(self) -> None:
        connection, self.connection = self.connection, None
        self.registered = False
        if connection is not None:
            connection.line.close()

    def _beat(self) -> None:
        self._later(HEARTBEAT_S, self._beat)
        if self.connection is None:
            return
        if self.world.loop.time() - self._received_at_s > SILENCE_S:
            self._drop_link()
            self._retry()
        elif self.registered:
            self.connection.send(("heartbeat",))

    # -- receiving -------------------------------------------------------------------------------

    def receive(self, connection: Connection, frame: from_node.Incoming) -> None:
        if not self.alive or connection is not self.connection:
            return
        if self.world.loop.time() < self._stalled_until_s:
            if not self._inbox:
                self._later(0.0, self._read_inbox)
            self._inbox.append((connection, frame))
            return
        self._handle(frame)

    def _read_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for connection, frame in inbox:
            self.receive(connection, frame)

    def _handle(self, frame: from_node.Incoming) -> None:
        self._received_at_s = self.world.loop.time()
        if isinstance(frame, from_node.Jobs | from_node.Drain) and not self.registered:
            self.world.fail(f"{self.name}: {frame} came before the registration's answer")
        match frame:
            case from_node.Registered():
                self._registered(int(frame.worker_id.removeprefix("w")), frame.stale)
            case from_node.Jobs():
                for job in frame.jobs:
                    self._start(job)
            case from_node.Cancel() | from_node.Stop():
                end = self._stop if isinstance(frame, from_node.Cancel) else self._end_early
                for key in frame.keys:
                    end(key)
            case from_node.Ack():
                self._acknowledged(frame.seq)
            case from_node.Drain():
                self.drain()
            case from_node.Moved():
                self._hint = frame.leader
                self._drop_link()
                self._retry()
            case from_node.Error() if frame.code != "try_again":
                self.world.fail(f"{self.name} was refused: {frame.message}")

    def _acknowledged(self, seq: int) -> None:
        for item in self.results.unacked.pop(seq, ("", []))[1]:
            self.results.held.pop(item[:2], None)
        self._leave_if_idle()

    def _registered(self, worker_id: int, stale: list[Key]) -> None:
        self.worker_id = worker_id
        self.registered = True
        self.tries = 0
        for key in stale:
            self._stop(key)
        self.results.restart(stale, self.free_slots)
        self._flush_soon()
        if self.draining:
            assert self.connection is not None
            self.connection.send(("drain",))
            self._leave_if_idle()

    # -- working ---------------------------------------------------------------------------------

    def _start(self, job: Assignment) -> None:
        key = (job.job_id, job.attempt)
        if key in self.running or key in self.results.held:
            self.results.credit += 1
            self._flush_soon()
            return
        self._begin(key, job)

    def _begin(self, key: Key, job: Assignment) -> None:
        if self.is_full:
            self.world.fail(f"{self.name}: more jobs than its {self.spec.slots} slots")
        self.world.started(self, job)
        plan = self.world.plan_run(job)
        self.running[key] = None
        if plan != "hang":
            run_s = self.world.rng.uniform(MIN_RUN_S, MAX_RUN_S)
            self.running[key] = self._later(run_s, self._finish, key, plan)

    def _finish(self, key: Key, plan: str) -> None:
        if key not in self.running or key in self.stopping:
            return
        del self.running[key]
        if plan == "done":
            output = b"%d.%d" % key
            self.world.produced(key, "done")
            self._say("done", (*key, output))
        elif plan == "release":
            self._say("released", key)
        else:
            self._say("failed", (*key, "Boom", "as planned", plan == "fail", None))
        self._freed()

    def hand_back(self) -> None:
        """Release all running jobs unfinished."""
        for key, handle in list(self.running.items()):
            if key not in self.stopping:
                if handle is not None:
                    handle.cancel()
                self._finish(key, "release")

    def _end_early(self, key: Key) -> None:
        """Stop an attempt and report it. Sometimes ignore the request, to force a cancellation."""
        handle = self.running.get(key)
        if handle is not None and key not in self.stopping and self.world.rng.random() < 0.8:
            handle.cancel()
            self.running[key] = self._later(STOP_S, self._finish, key, "final")

    def _stop(self, key: Key) -> None:
        if key in self.running and key not in self.stopping:
            self.stopping.add(key)
            self._later(STOP_S, self._stopped, key)

    def _stopped(self, key: Key) -> None:
        self.stopping.discard(key)
        del self.running[key]
        self._freed()

    def _freed(self) -> None:
        if not self.draining:
            self.results.credit += 1
        self._flush_soon()
        self._leave_if_idle()

    def _say(self, kind: str, item: tuple[Any, ...]) -> None:
        self.results.queued[kind].append(item)
        self.results.held[item[:2]] = None

    def _flush_soon(self) -> None:
        if self._flush_timer is None:
            self._flush_timer = self._later(FLUSH_S, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        connection, results = self.connection, self.results
        if connection is None or not self.registered:
            return
        credit, results.credit = max(results.credit, 0), min(results.credit, 0)
        for kind, items in results.queued.items():
            if items:
                results.seq += 1
                results.unacked[results.seq] = (kind, items)
                results.queued[kind] = []
                connection.send((kind, results.seq, items, credit))
                credit = 0
        if credit:
            connection.send(("credit", credit))

    # -- leaving and misbehaving -------------------------------------------------------------------

    def drain(self) -> None:
        if not self.draining:
            self.draining = True
            if self.connection is not None and self.registered:
                self.connection.send(("drain",))
            self._leave_if_idle()

    def _leave_if_idle(self) -> None:
        idle = not self.running and not self.results.held
        if self.draining and idle and self.connection is not None and self.registered:
            self.connection.send(("bye",))  # The node then closes the connection.
            self.alive = False
            self.world.worker_left(self)

    def crash(self) -> None:
        self.world.trace(f"crash {self.name}")
        self.alive = False
        self._drop_link()

    def stall(self, stall_s: float) -> None:
        """Freeze the worker for `stall_s` seconds. It then catches up on everything at once."""
        self._stalled_until_s = self.world.loop.time() + stall_s
