"""A simulated cluster in two regions, with random switchovers, failovers, partitions and crashes.

Every write takes a lock with a name of its own, so it yields a fencing token and leaves a trace in
the state. These invariants are checked:

R1  Under a lease, no generation acknowledges a write after a later generation has done so.
R2  Fencing tokens and job ids only grow, from write to write and from generation to generation.
R3  An acknowledged write is missing exactly if a founding says that it gave the write up.
    `quorate cluster lost` relies on that. So a switchover loses nothing.
R4  All nodes of a generation have the same state at the same index, and a term has one leader.
R5  A failover is refused while the primary works, and every old node is fenced after one.
R6  If two regions fail over side by side, exactly one remains when they meet (`RivalWorld`).

Until the first failover, all invariants of the ordinary Raft simulation are checked as well.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, ClassVar

import msgspec

from chaos.sim.raft.digests import Digests
from chaos.sim.raft.loop import NodeLoop
from chaos.sim.raft.node import Life, Machine
from chaos.sim.raft.world import Report, Shape, World, live_in
from cluster.consensus import ConsensusError, MembershipError, ProposalOutcome, Role
from cluster.consensus.members.regions_and_generations import NO_LAYOUT, RegionLayout, generation_of
from cluster.consensus.network.message_format import RaftMessage
from cluster.machine.base.command_results import LockResult
from cluster.machine.stored.locks.commands import AcquireLock

REGIONS = {"eu": ("n1:1", "n2:1", "n3:1"), "us": ("n4:1", "n5:1", "n6:1")}
RIVALS = {"eu": ("n1:1",), "us": ("n2:1", "n3:1", "n4:1"), "ap": ("n5:1", "n6:1", "n7:1")}
SETTINGS = (("heartbeat_ms", 75), ("append_entries_max", 1024))
ROUNDS = 3
WITHIN_S = 40.0
CHANGE_MS = 3_000
NEVER_MS = 10**10
LEFT_BEHIND = ("this node is fenced", "differs at committed entry", "has acknowledged jobs")


@dataclass(frozen=True)
class Write:
    """An acknowledged write."""

    name: str
    term: int
    index: int
    token: int
    next_job_id: int


class DigestsByTerm(Digests):
    """Compares states only where their logs end in the same entry, because generations diverge."""

    def __init__(self, world: World, group_of: Callable[[str], str] = lambda node_id: "") -> None:
        super().__init__(world)
        self._group_of = group_of
        self._by_entry: dict[tuple[str, int, int | None], int] = {}

    def applied(self, life: Life, index: int, digest: int) -> None:
        term = life.probe.term_at(index) if life.probe is not None else None
        entry = self._group_of(life.id), index, term
        if term is not None and self._by_entry.setdefault(entry, digest) != digest:
            self._world.fail(f"{life.id} has another state than the others at entry {index}")

    def look(self, life: Life) -> None:
        """Does nothing, because a restored state is compared at its next entry."""


class RegionWorld(World):
    """One run. An operator performs a few rounds, and restores the standby after each."""

    regions: ClassVar[dict[str, tuple[str, ...]]] = REGIONS

    def __init__(self, loop: NodeLoop, seed: int, echo: bool, fast_paths: bool = True) -> None:
        voters, *standbys = map(len, self.regions.values())
        settings = (*SETTINGS, ("fast_paths", fast_paths))
        shape = Shape(members=voters, spares=sum(standbys), settings=settings)
        super().__init__(loop, seed, frozenset(), shape, echo)
        self.digests = DigestsByTerm(self)
        self.is_calm = self.is_quick = False
        for region, members in self.regions.items():
            for member in members:
                machine = self.machines[member]
                machine.config = replace(machine.config, meta={"region": region})
                machine.is_used = True
        nearby, distance_s = self.fabric.latency_s, self.rng.choice((0.005, 0.04, 0.075))
        self.fabric.latency_s = lambda source, target: (  # type: ignore[method-assign]
            nearby(source, target) + distance_s * (self._region(source) != self._region(target))
        )
        self.primary, self.standby, *_ = self.regions
        self.writes: list[Write] = []
        self.has_failed_over = False
        self._leased: set[int] = set()  # The generations whose lease is confirmed.
        self._newest_acknowledging = 0
        self._leaders: dict[int, Life] = {}
        self._left_behind: set[str] = set()

    def _region(self, node_id: str) -> str:
        return next(name for name, members in self.regions.items() if node_id in members)

    # Node events ---------------------------------------------------------------------------

    def on_sent(self, life: Life, peer: str, message: RaftMessage) -> None:
        if not self.has_failed_over:
            self.invariants.on_sent(life, peer, message)

    def on_taken(self, life: Life, peer: str, epoch: int, message: RaftMessage) -> None:
        if not self.has_failed_over:
            self.invariants.on_taken(life, peer, epoch, message)

    def moved(self, life: Life) -> None:
        if not self.has_failed_over:
            self.invariants.look(life)
        term = life.consensus.term
        if life.consensus.role is Role.LEADER and self._leaders.setdefault(term, life) is not life:
            self.fail(f"term {term} has two leaders")

    def node_died(self, life: Life, reason: str) -> None:
        self.trace(f"{life.id} stops: {reason}")
        if self.has_failed_over and any(text in reason for text in LEFT_BEHIND):
            self._left_behind.add(life.id)
            self.loop.call_soon(life.node.kill)
        else:
            self.fail(f"{life.id} stops: {reason}")

    start_refused = node_died

    # Writes --------------------------------------------------------------------------------

    async def _write_forever(self, pause_s: float) -> None:
        """Write to every node that believes it leads, as clients on both sides of a partition
        would."""
        for number in range(10**9):
            await asyncio.sleep(self.rng.expovariate(1 / pause_s))
            for life in self.lives():
                if life.raft.is_leader:
                    name = f"w{number}-{life.node.name}"
                    self.loop.call_soon(self._write, life, name, context=life.context)

    def _write(self, life: Life, name: str) -> None:
        if life.is_over or not life.raft.is_leader:
            return
        assert life.probe is not None
        term, index = life.raft.epoch, life.probe.last_index + life.probe.core.proposals.queued + 1

        def ended(outcome: ProposalOutcome, results: Any) -> None:
            if outcome is ProposalOutcome.APPLIED and isinstance(results[0], LockResult):
                at = _index_of(life, name, index)
                self._acknowledged(
                    Write(name, term, at, results[0].fence, life.raft.state.next_job_id)
                )

        life.raft.propose_raw([_raw(AcquireLock(name, "owner", NEVER_MS))], ended)

    def _acknowledged(self, write: Write) -> None:
        generation = generation_of(write.term)
        if generation < self._newest_acknowledging and generation in self._leased:
            self.fail(f"R1: generation {generation} acknowledges {write} after its successor")
        self._newest_acknowledging = max(self._newest_acknowledging, generation)
        self.writes.append(write)

    def _judge(self, leader: Life) -> None:
        foundings, locks = _layout(leader).foundings, leader.raft.state.tables.locks.by_name
        ordered = sorted(self.writes, key=lambda write: (generation_of(write.term), write.index))
        for before, write in zip([None, *ordered], ordered, strict=False):
            generation = generation_of(write.term)
            if before is not None and write.token <= before.token:
                self.fail(f"R2: the token of {write} is not above that of {before}")
            is_first = before is not None and generation_of(before.term) < generation
            if before is not None and is_first and write.next_job_id < before.next_job_id + 10**9:
                self.fail(f"R2: the ids of {write} do not skip those of {before}")
            later = next((each for each in foundings if each.generation > generation), None)
            is_kept = later is None or later.inherits(write.index, write.term)
            if is_kept != (write.name in locks):
                self.fail(f"R3: {write} is {'missing' if is_kept else 'there'} after {later}")
        self.counters["lost"] = sum(write.name not in locks for write in ordered)

    # The operator --------------------------------------------------------------------------

    async def run(self, seconds: float) -> None:
        """Play the rounds. `seconds` is how long the faults of one round may last."""
        rng = self.rng
        for machine in self.machines.values():
            machine.start()
        self.adopt(self.loop.create_task(self._write_forever(rng.choice((0.03, 0.1, 0.3)))))
        for _ in range(ROUNDS):
            await self._restore_standby()
            await self._choose_lease(rng.choice((0, 2_000, 2_000, 4_000)))
            play = rng.choices((self._switch_over, self._fail_over, self._needless), (3, 5, 1))[0]
            self.trace(f"round: {play.__name__} to {self.standby}")
            self.counters[play.__name__[1:]] = self.counters.get(play.__name__[1:], 0) + 1
            await play(seconds)
        await self._restore_standby()
        written = len(self.writes)
        await self._repeat("a write in the end", lambda: len(self.writes) > written)
        await self._repeat("a leader in the end", lambda: self._serving() is not None)
        leader = self._serving()
        assert leader is not None
        self._judge(leader)

    def _serving(self) -> Life | None:
        leaders = [life for life in self.lives() if life.raft.is_leader]
        return max(leaders, key=lambda life: life.consensus.term, default=None)

    async def _repeat(
        self,
        what: str,
        is_done: Callable[[], bool],
        attempt: Callable[[], Coroutine[Any, Any, None]] | None = None,
    ) -> None:
        give_up_at = self.loop.time() + WITHIN_S
        while not is_done():
            if self.loop.time() > give_up_at:
                self.fail(f"timed out waiting for {what}: {self._roles()}")
            if attempt is not None:
                await attempt()
            await asyncio.sleep(0.05)

    async def _ask(self, life: Life, work: Coroutine[Any, Any, object]) -> BaseException | None:
        """Run a request inside a node, and return its error. It ends if the node dies."""
        task = self.loop.create_task(work, context=life.context)
        while not task.done():
            if life.is_over:
                task.cancel()
            await asyncio.wait([task], timeout=0.1)
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if error is not None:
            self.trace(f"{life.id} answers {error!r}")
            if not isinstance(error, ConsensusError | asyncio.CancelledError):
                self.fail(f"a request failed with {error!r}")
        return error

    async def _restore_standby(self) -> None:
        """Bring every node back as a member, with an empty disk if it was left behind."""

        def is_whole() -> bool:
            leader = self._serving()
            if leader is None or self._left_behind or len(self.lives()) < len(self.machines):
                return False
            members = leader.consensus.members()
            is_known = all(life.consensus.members() == members for life in self.lives())
            is_placed = members.voters == self.regions[self.primary]
            return is_known and is_placed and len(_layout(leader).regions) == len(self.machines)

        await self._repeat("a complete standby", is_whole, self._repair_one)

    async def _repair_one(self) -> None:
        if (leader := self._serving()) is None:
            return
        consensus = leader.consensus
        for node_id, machine in self.machines.items():
            is_member = consensus.members().find(node_id) is not None
            if node_id in self._left_behind and is_member:
                await self._ask(leader, consensus.remove_member(node_id, CHANGE_MS))
            elif node_id in self._left_behind:
                await asyncio.sleep(0.5)  # The removal commits, or another leader revives it.
                if self._serving() is leader:
                    self._wipe(machine)
            elif not is_member:
                is_voter = self._region(node_id) == self.primary
                standing: Any = "joining" if is_voter else "learner"
                await self._ask(leader, consensus.add_member(node_id, CHANGE_MS, standing))

    def _wipe(self, machine: Machine) -> None:
        machine.kill()
        machine.replace_disk()
        others = tuple(each for each in self.machines if each != machine.id)
        machine.config = replace(machine.config, join=True, peers=others)
        self._left_behind.discard(machine.id)
        machine.start()

    async def _choose_lease(self, lease_ms: int) -> None:
        """R1 must hold as soon as the leader has confirmed the request."""
        is_confirmed = False

        async def attempt() -> None:
            nonlocal is_confirmed
            if (leader := self._serving()) is not None:
                setting = leader.consensus.set_lease(lease_ms, CHANGE_MS)
                is_confirmed = not await self._ask(leader, setting)

        generation = _layout(self.lives()[0]).generation
        self._leased.discard(generation)
        await self._repeat(f"a lease of {lease_ms} ms", lambda: is_confirmed, attempt)
        if lease_ms:
            self._leased.add(generation)

    # Rounds --------------------------------------------------------------------------------

    async def _switch_over(self, seconds: float) -> None:
        target, asked = self.standby, 0

        async def attempt() -> None:
            nonlocal asked
            if not asked and (leader := self._serving()) is not None:
                # Once accepted, the switchover must finish without being asked again.
                asked = not await self._ask(leader, leader.consensus.switch_over(target, CHANGE_MS))

        def is_done() -> bool:
            leader = self._serving()
            is_moved = (
                leader is not None and leader.consensus.members().voters == self.regions[target]
            )
            return is_moved and leader is not None and not _layout(leader).moving_to

        faults = self.loop.create_task(self._disturb(tuple(self.machines), seconds))
        await self._repeat(f"the switchover to {target}", is_done, attempt)
        await faults
        self.primary, self.standby = self.standby, self.primary

    async def _needless(self, seconds: float) -> None:
        life = self.machines[self.rng.choice(self.regions[self.standby])].life
        assert life is not None
        error = await self._ask(life, life.consensus.fail_over(self.standby))
        if not isinstance(error, MembershipError) or error.code != "unsafe":
            self.fail(f"R5: a failover beside a working primary ended with {error!r}")

    async def _fail_over(self, seconds: float) -> None:
        rng, old, new = self.rng, self.regions[self.primary], self.regions[self.standby]
        generation = _layout(self.lives()[0]).generation
        # Only an undisturbed leader keeps acknowledging writes until its lease ends.
        unrest_s = rng.choice((0.0, rng.uniform(0, seconds)))
        unrest = self.loop.create_task(self._disturb(old, unrest_s))
        if rng.random() < 0.2 and (leader := self._serving()) is not None:
            await self._ask(leader, leader.consensus.switch_over(self.standby, CHANGE_MS))
            await asyncio.sleep(rng.uniform(0, 0.1))  # The disaster interrupts a switchover.
        else:
            await asyncio.sleep(rng.uniform(0, seconds / 2))
        links = [*product(old, new), *product(new, old)]
        for link in rng.sample(
            links, len(links)
        ):  # The standby's members end up with unequal logs.
            self.fabric.cut(*link)
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.05)))
        if rng.random() < 0.25:
            await unrest
            for node_id in old:
                self.machines[node_id].power_off()
        self.has_failed_over = True
        faults = self.loop.create_task(self._disturb(new, rng.choice((0.0, 2 * seconds))))

        async def attempt() -> None:
            life = self.machines[rng.choice(new)].life
            if life is not None and life.raft.lacks_lease:  # The switchover got this far.
                self._leased.discard(generation)
                await self._ask(life, life.consensus.set_lease(0, CHANGE_MS))
            elif life is not None and life.is_started:
                await self._ask(life, life.consensus.fail_over(self.standby))

        def is_done() -> bool:
            leader = self._serving()
            return leader is not None and leader.consensus.members().voters == new

        await self._repeat(f"the failover to {self.standby}", is_done, attempt)
        await asyncio.gather(unrest, faults, asyncio.sleep(rng.uniform(0, 1.0)))
        for link in links:
            self.fabric.heal(*link)
        for node_id in old:
            self.machines[node_id].start()
        if max(_layout(life).generation for life in self.lives()) > generation:
            await self._repeat("R5: the old nodes' fencing", lambda: self._left_behind >= {*old})
        self.primary, self.standby = self.standby, self.primary

    async def _disturb(
        self, victims: tuple[str, ...], seconds: float, peers: tuple[str, ...] = ()
    ) -> None:
        """Kill, pause or cut off one node at a time, preferably one that leads or is founding. It
        is cut off from some of `peers`, by default of all nodes."""
        rng, until = self.rng, self.loop.time() + seconds
        while self.loop.time() < until:
            await self._until(lambda: any(map(self._is_founding, victims)), rng.uniform(0, 1.5))
            busy = [each for each in victims if self._is_founding(each) or self._leads(each)]
            machine = self.machines[rng.choice(busy if busy and rng.random() < 0.7 else victims)]
            others = [
                each for each in peers or self.machines if each != machine.id and rng.random() < 0.7
            ]
            links = [(machine.id, each) for each in others]
            fault = rng.choice(("kill", "power_off", "pause", "cut"))
            if fault == "cut":
                for link in links:
                    self.fabric.cut(*link)
            else:
                getattr(machine, fault)()
            await asyncio.sleep(rng.uniform(0.05, 1.5))
            for link in links if fault == "cut" else ():
                self.fabric.heal(*link)
            machine.resume()
            if machine.id not in self._left_behind:
                machine.start()

    def _leads(self, node_id: str) -> bool:
        life = self.machines[node_id].life
        return life is not None and life.consensus.role is Role.LEADER

    def _is_founding(self, node_id: str) -> bool:
        life = self.machines[node_id].life
        if life is None:
            return False
        return generation_of(life.consensus.term) > generation_of(life.raft.state.epoch)

    def report(self) -> Report:
        top = max((write.index for write in self.writes), default=0)
        return replace(
            super().report(), entries=top, leaders=len(self._leaders), acknowledged=len(self.writes)
        )


class RivalWorld(RegionWorld):
    """Three regions are cut off from each other, and both standbys fail over by force."""

    regions = RIVALS

    def __init__(self, loop: NodeLoop, seed: int, echo: bool) -> None:
        super().__init__(loop, seed, echo)
        self.digests = DigestsByTerm(self, self._region)  # Rivals use the same terms.

    def moved(self, life: Life) -> None:
        if not self.has_failed_over:
            super().moved(life)

    async def run(self, seconds: float) -> None:
        rng = self.rng
        for machine in self.machines.values():
            machine.start()
        self.adopt(self.loop.create_task(self._write_forever(0.1)))
        await self._restore_standby()
        pairs = product(self.machines, repeat=2)
        links = [(one, other) for one, other in pairs if self._region(one) != self._region(other)]
        for link in rng.sample(links, len(links)):
            self.fabric.cut(*link)
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.05)))
        self.has_failed_over = True
        await asyncio.gather(self._force("us", seconds), self._force("ap", seconds))
        for link in rng.sample(links, len(links)):
            self.fabric.heal(*link)
            await asyncio.sleep(rng.choice((0.0, 0.05)))
        await asyncio.sleep(seconds)
        await self._repeat("R6: one region to remain", lambda: len(self._remaining()) == 1)
        (region,), written = self._remaining(), len(self.writes)
        await self._repeat("a write in the end", lambda: len(self.writes) > written)
        await self._repeat("a leader in the end", lambda: self._leader_in(region) is not None)
        self._judge_rivals(region)

    def _remaining(self) -> set[str]:
        return {self._region(each) for each in self.machines if each not in self._left_behind}

    def _leader_in(self, region: str) -> Life | None:
        leaders = (life for life in self.lives() if life.raft.is_leader)
        return next((life for life in leaders if self._region(life.id) == region), None)

    async def _force(self, region: str, seconds: float) -> None:
        rng, members = self.rng, self.regions[region]
        await asyncio.sleep(rng.uniform(0, seconds))
        faults = self.loop.create_task(self._disturb(members, rng.choice((0.0, seconds)), members))

        async def attempt() -> None:
            if (life := self.machines[rng.choice(members)].life) is not None and life.is_started:
                at_ms = life.clock.now_ms()
                forced = life.consensus.fail_over(region, ignore_obstacles=True, at_ms=at_ms)
                await self._ask(life, forced)

        await self._repeat(f"{region} to lead", lambda: bool(self._leader_in(region)), attempt)
        await faults

    def _judge_rivals(self, region: str) -> None:
        leader = self._leader_in(region)
        assert leader is not None
        founding, locks = _layout(leader).foundings[-1], leader.raft.state.tables.locks.by_name
        ids: dict[bool, set[int]] = {True: set(), False: set()}
        for write in self.writes:
            is_own = f"{write.name.partition('-')[2]}:1" in founding.founders
            is_kept = is_own or founding.inherits(write.index, write.term)
            if is_kept != (write.name in locks):
                self.fail(f"R3: {write} is {'missing' if is_kept else 'there'} after {founding}")
            ids[is_own].add(write.next_job_id // 10**9)
        if ids[True] & ids[False]:
            self.fail("R2: the rivals issue the same job ids")
        self.counters["lost"] = sum(write.name not in locks for write in self.writes)


def _layout(life: Life) -> RegionLayout:
    return life.consensus.members().layout or NO_LAYOUT


def _index_of(life: Life, name: str, expected: int) -> int:
    """Return the log index of a write. Configuration entries may have moved it past `expected`."""
    probe = life.probe
    assert probe is not None
    for index in range(max(expected, probe.first_index + 1), probe.last_index + 1):
        if name.encode() in probe.entry_at(index)[0]:
            return index
    return expected


def _raw(command: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(command))


def run_seed(
    seed: int, seconds: float = 3.0, echo: bool = False, fast_paths: bool = True
) -> Report:
    """Simulate one seed. The report lists the violated invariants."""
    return live_in(RegionWorld(NodeLoop(), seed, echo, fast_paths), seconds)


def run_rival_seed(seed: int, seconds: float = 3.0, echo: bool = False) -> Report:
    """Simulate one seed in which two regions fail over."""
    return live_in(RivalWorld(NodeLoop(), seed, echo), seconds)
