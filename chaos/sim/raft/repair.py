"""A simulated operator that replaces a node's lost disk by the documented procedure.

A node that lost its disk has forgotten its votes and acknowledgements. Until it has been removed
and added again with an empty folder, it must not vote or acknowledge anything, even if it is
restarted.
"""

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from cluster.consensus import MembershipError
from cluster.consensus.network.message_format import AppendReply, RaftMessage, VoteReply
lazy from chaos.sim.raft.node import Life, Machine
lazy from chaos.sim.raft.world import World

LOOK_S = 0.1
REMOVED = "was removed from the cluster"
UNKNOWN_FOLDER = "knows this node with another data folder"


class Repair:
    def __init__(self, world: World) -> None:
        self._world = world
        self._lost: dict[str, str] = {}  # node id -> the folder id that the cluster knows

    def is_lost(self, machine: Machine) -> bool:
        return machine.id in self._lost

    @property
    def is_done(self) -> bool:
        return not self._lost

    # Losing a disk ---------------------------------------------------------------------------

    def may_lose(self, machine: Machine) -> bool:
        """Whether the cluster can recover if this machine loses its disk. Only one disk may be lost
        at a time. All members must have stored the node's folder id, or they cannot tell a lost
        disk from a new one. A lost voter must be one of at least three, or no majority could remove
        it."""
        world = self._world
        if machine.id in world.invariants.voters and len(world.invariants.voters) < 3:
            return False
        members = [one for one in world.machines.values() if one.id in world.invariants.members]
        folders = set()
        for one in members:
            probe = one.life.probe if one.life is not None else None
            if probe is None or not probe.members_are_durable:
                return False
            folders.add(probe.folder_of(machine.id))
        return not self._lost and machine in members and len(folders) == 1 and folders != {""}

    def lose(self, machine: Machine) -> None:
        assert machine.life is not None and machine.life.probe is not None
        self._lost[machine.id] = machine.life.probe.folder_of(machine.id)
        self._world.trace(f"{machine.name} loses its disk")
        machine.kill()
        machine.replace_disk()

    def on_sent(self, life: Life, message: RaftMessage) -> None:
        """A7: a node that lost its disk must not vote or acknowledge entries."""
        speaks = isinstance(message, AppendReply) and message.success
        if self.is_lost(life.node) and (speaks or isinstance(message, VoteReply)):
            self._world.fail(f"{life.id} has lost its disk and says {message}")

    def expects_end(self, life: Life, reason: str) -> bool:
        """Whether a node is right to exit, because it was removed or its folder is unknown."""
        if UNKNOWN_FOLDER in reason:
            return self.is_lost(life.node)
        if REMOVED in reason and life.id not in self._world.invariants.members:
            life.node.is_retired = life.id not in self._lost
            return True
        return False

    # Replacing it ----------------------------------------------------------------------------

    async def bring_back(self, machine: Machine) -> None:
        """Remove and re-add the node, and retry each step until the node is a voter again."""
        while self.is_lost(machine) or not self._votes(machine):
            await asyncio.sleep(LOOK_S)
            life = self._leader()
            if life is None or life.probe is None:
                continue
            known = life.probe.folder_of(machine.id)
            try:
                if known is not None and known == self._lost.get(machine.id):
                    await self._ask(life, life.consensus.remove_member(machine.id, 1500))
                elif machine.id not in self._world.invariants.members:
                    self._let_in(machine)
                    await self._ask(life, life.consensus.add_member(machine.id, 1500))
            except MembershipError as error:
                self._world.trace(f"repair of {machine.name}: {error}")

    async def _ask(self, life: Life, change: Coroutine[Any, Any, object]) -> None:
        """Run a membership change in the node's context, and wait up to two seconds for it."""
        task = self._world.loop.create_task(change, context=life.context)
        self._world.adopt(task)
        # Retrieve the exception even if the script has ended or timed out by then.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([task], timeout=2.0)
        if task.done() and not task.cancelled():
            task.result()

    def _let_in(self, machine: Machine) -> None:
        if machine.id in self._lost:
            machine.kill()
            machine.replace_disk()
            del self._lost[machine.id]
            machine.config = replace(machine.config, join=True)
            self._world.invariants.forget(machine.id)
        machine.start()

    def _votes(self, machine: Machine) -> bool:
        life = self._leader()
        return life is not None and life.probe is not None and machine.id in life.probe.voters

    def _leader(self) -> Life | None:
        ready = [life for life in self._world.lives() if life.consensus.is_leader_ready]
        return max(ready, key=lambda life: life.consensus.term) if ready else None

    async def finish(self) -> None:
        """Replace the lost disks that a script left unrepaired."""
        for node_id in list(self._lost):
            await self.bring_back(self._world.machines[node_id])
