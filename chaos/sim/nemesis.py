"""Injects faults at random times, and repairs everything when the fault phase ends."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from cluster.actors.errors import NotLeader, Overloaded
from cluster.consensus import TransferError
from cluster.machine.commands import SetTimeBack
from cluster.machine.stored.jobs import lifecycle
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
WRONG_MS_MAX = 5 * HOUR_MS
AMBUSH_S = 0.02  # About the duration of a launch: tick, decision, proposal, commit, response.


class Nemesis:
    """One fault every few seconds; several may overlap."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.stopped = False
        self.task = world.loop.create_task(self._rage(), name="nemesis")
        self.ambush = False  # Whether to kill the leader when schedules are next due.
        self._faults: list[tuple[int, Callable[[], None]]] = [
            (8, self.kill_leader),
            (6, self.ambush_leader),
            (1, self.power_off),
            (3, self.kill_any),
            (6, self.isolate_leader),
            (3, self.isolate_follower),
            (2, self.transfer),
            (3, self.stall_quorum),
            (3, self.refuse_proposals),
            (3, self.lose_answers),
            (3, self.slow_follower),
            (3, self.snapshot_any),
            (2, self.install_snapshot),
            (3, self.jump_clock),
        ]
        if world.wanders:
            self._faults.append((12, self.run_ahead))
        if world.scene.manned:
            self._faults += [
                (5, self.crash_worker),
                (4, self.stall_worker),
                (4, self.cut_worker),
                (4, self.reset_worker),
                (3, self.hand_back),
                (2, self.drain_worker),
            ]

    async def _rage(self) -> None:
        rng = self.world.rng
        weights = [weight for weight, _ in self._faults]
        while not self.stopped:
            await asyncio.sleep(rng.uniform(*self.world.scene.pace_s))
            if not self.stopped:
                fault = rng.choices(self._faults, weights)[0][1]
                self.world.trace(f"fault {fault.__name__}")
                fault()

    def _later(self, low_s: float, high_s: float, work: Callable[[], None]) -> None:
        self.world.cluster.later(self.world.rng.uniform(low_s, high_s), work)

    # -- nodes -----------------------------------------------------------------------------------

    def _alive(self) -> list[SimNode]:
        return [node for node in self.world.nodes.values() if node.alive]

    def _leader(self) -> SimNode | None:
        return self.world.leader()

    def kill_leader(self) -> None:
        leader = self._leader()
        if leader is not None:
            self._kill(leader)

    def ambush_leader(self) -> None:
        """Kill the leader at a random point between the next due schedule and its launch."""
        self.ambush = True

    def schedules_due(self, node: SimNode) -> None:
        if self.ambush and node is self._leader():
            self.ambush = False
            self._later(0.0, AMBUSH_S, lambda: self._kill(node) if node.alive else None)

    def kill_leader_soon(self, why: str) -> None:
        self.world.trace(f"fault kill_leader at: {why}")
        self._later(0.0, AMBUSH_S, self.kill_leader)

    def power_off(self) -> None:
        """Stop all nodes, and restart them together after the clock has skipped an outage."""
        for node in self._alive():
            node.crash()
        self._later(1.0, 3.0, self._power_on)

    def _power_on(self) -> None:
        world = self.world
        if not any(node.alive for node in world.nodes.values()):
            away_ms = world.rng.choice(world.scene.outages_ms)
            world.trace(f"{away_ms} ms have passed")
            world.cluster.clock.epoch_ms += away_ms
        for node in world.nodes.values():
            node.boot()

    def kill_any(self) -> None:
        alive = self._alive()
        if alive:
            self._kill(self.world.rng.choice(alive))

    def _kill(self, node: SimNode) -> None:
        node.crash()
        self._later(0.2, 6.0, node.boot)

    def isolate_leader(self) -> None:
        leader = self._leader()
        if leader is not None:
            self._isolate(leader)

    def isolate_follower(self) -> None:
        followers = [node for node in self._alive() if node is not self._leader()]
        if followers:
            self._isolate(self.world.rng.choice(followers))

    def _isolate(self, node: SimNode) -> None:
        """Partition a node from the other nodes. Workers and clients may still reach it."""
        if node.id in self.world.ledger.isolated:
            return
        node.storage.isolate(from_clients=self.world.rng.random() < 0.5)
        self._later(0.2, 8.0, lambda: self.heal(node))

    def heal(self, node: SimNode) -> None:
        if node.id in self.world.ledger.isolated:
            self.world.trace(f"heal {node.name}")
            node.storage.heal()

    def transfer(self) -> None:
        leader = self._leader()
        if leader is None:
            return

        async def hand_over() -> None:
            try:
                await leader.raft.transfer(None)
            except TransferError:
                return

        leader.process.spawn(hand_over())

    def stall_quorum(self) -> None:
        """Nothing commits for a while, sometimes beyond the proposals' deadline."""
        ledger = self.world.ledger
        until_s = self.world.loop.time() + self.world.rng.choice((0.5, 2.0, 13.0, 13.0, 90.0))
        ledger.stalled_until_s = max(ledger.stalled_until_s, until_s)

    def refuse_proposals(self) -> None:
        self.world.ledger.refusing_until_s = self.world.loop.time() + self.world.rng.choice(
            (1.0, 5.0)
        )

    def lose_answers(self) -> None:
        """Let some proposals commit without a response, often while disks are slow."""
        ledger, until_s = self.world.ledger, self.world.loop.time() + 3.0
        ledger.forgetting_until_s = until_s
        ledger.slow_disks_until_s = until_s if self.world.rng.random() < 0.7 else 0.0

    def slow_follower(self) -> None:
        node_id = self.world.rng.choice(list(self.world.nodes))
        self.world.ledger.slow[node_id] = self.world.rng.choice((0.0, 0.3, 2.0))

    def snapshot_any(self) -> None:
        alive = self._alive()
        if alive:
            node = self.world.rng.choice(alive)
            node.process.spawn(node.storage.take_snapshot())
            if self.world.rng.random() < 0.3:
                self._later(0.0, 0.4, lambda: self._kill(node) if node.alive else None)

    def install_snapshot(self) -> None:
        leader = self._leader()
        others = [node for node in self._alive() if node is not leader]
        if leader is not None and others:
            node = self.world.rng.choice(others)
            if node.storage.install_from(leader):
                self.world.restored(node, node.storage.consensus.applied_index)

    def jump_clock(self) -> None:
        """Move the clock of one node, usually the leader, by up to an hour for a while."""
        rng = self.world.rng
        node = self._leader() if rng.random() < 0.7 else rng.choice(self._alive() or [None])
        if node is None:
            return
        delta_ms = rng.choice((-HOUR_MS, HOUR_MS, -700, 700, -5_000, 5_000))
        node.wall.jump(delta_ms)
        self.world.hours_jumped += abs(delta_ms) == HOUR_MS
        self.world.trace(f"clock of {node.name} jumps {delta_ms}")
        self._later(1.0, 15.0, lambda: self._right_clock(node))

    def _right_clock(self, node: SimNode) -> None:
        if not self.stopped:
            node.wall.set_offset(0)

    # -- workers ---------------------------------------------------------------------------------

    def crash_worker(self) -> None:
        worker = self.world.any_worker()
        if worker is not None:
            worker.crash()
            self.world.haunt(worker)
            self._later(0.1, 3.0, self.world.add_worker)

    def stall_worker(self) -> None:
        worker = self.world.any_worker()
        if worker is not None:
            worker.stall(self.world.rng.choice((0.5, 2.0, 4.0, 9.0)))

    def cut_worker(self) -> None:
        worker = self.world.any_worker()
        if worker is not None and worker.connection is not None:
            worker.connection.is_silent = True

    def reset_worker(self) -> None:
        worker = self.world.any_worker()
        if worker is not None and worker.connection is not None:
            worker.connection.line.abort()

    def hand_back(self) -> None:
        worker = self.world.any_worker()
        if worker is not None:
            worker.hand_back()

    def run_ahead(self) -> None:
        """Move all clocks ahead, so that replicated time follows. Later correct the clocks, and set
        replicated time back."""
        rng = self.world.rng
        self._set_all(rng.choice((2 * MINUTE_MS, HOUR_MS, WRONG_MS_MAX)))
        self._later(0.2, rng.choice((3.0, 30.0)), self._come_back)

    def _set_all(self, off_ms: int) -> None:
        self.world.trace(f"all clocks are {off_ms} ms off")
        for node in self.world.nodes.values():
            node.wall.set_offset(off_ms)
            node.clock.accept()

    def _come_back(self) -> None:
        if not self.stopped:
            self._set_all(0)
            self._set_time_back()

    def _set_time_back(self) -> None:
        """Propose `SetTimeBack` as the leader would, and retry until it has taken effect."""
        leader = self._leader()
        if leader is not None:
            state, now_ms = leader.raft.state, leader.clock.now_ms()
            if state.now_ms <= now_ms + MINUTE_MS:
                return
            command = SetTimeBack(now_ms, state.setbacks)
            with suppress(NotLeader, Overloaded):
                leader.process.context.run(leader.proposer.propose, command)
        if not self.stopped:
            self._later(0.5, 1.0, self._set_time_back)

    def drain_worker(self) -> None:
        """An operator drains a worker; a new one takes its place."""
        worker, leader = self.world.any_worker(), self._leader()
        if worker is not None and leader is not None and worker.worker_id:
            leader.process.spawn(self.world.quietly(leader.registry.drain(worker.worker_id)))
            self._later(0.1, 3.0, self.world.add_worker)

    # -- recovery --------------------------------------------------------------------------------

    def mend(self) -> None:
        """End all faults: heal partitions, restart nodes and align the clocks."""
        self.stopped = True
        world = self.world
        latest_ms = self._latest_ms()  # Read first: restarted nodes must replay their logs.
        world.ledger.clear_faults()
        for node in world.nodes.values():
            self.heal(node)
            node.boot()
        self.set_clocks(latest_ms)

    def _latest_ms(self) -> int:
        """Return the replicated time, or the latest retry time if that is far later. A leader whose
        clock was an hour ahead may have scheduled retries without advancing replicated time."""
        now_ms, retries = self.world.latest_now_ms(), [0]
        for node in self.world.nodes.values():
            jobs = node.raft.state.tables.jobs
            rows = jobs.rows_of(jobs) if jobs else ()
            retries += [job.run_at_ms for job in rows if job.state == lifecycle.RETRYING]
        return max(retries) if max(retries) > now_ms + MINUTE_MS else now_ms

    def set_clocks(self, latest_ms: int) -> None:
        """Move all clocks to the latest time, so that the run need not wait for it to arrive."""
        world = self.world
        clocks_ms = [node.wall.now_ms() for node in world.nodes.values()]
        ahead_ms = max(latest_ms, *clocks_ms) - world.true_now_ms()
        for node in world.nodes.values():
            node.wall.set_offset(max(ahead_ms, 0))
            node.clock.accept()  # As an operator would.
