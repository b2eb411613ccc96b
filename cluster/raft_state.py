"""The replicated state: joins the machine (what a batch means) and consensus (in which order).

One replicated entry point, a batch. Whoever wants to know what changed subscribes to effects; this
module does not know actors, HTTP or any single command.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec

from cluster.clock import Clock
from cluster.consensus import Consensus, ConsensusConfig, ProposalOutcome, Role
from cluster.consensus.members.members import Standing
from cluster.consensus.observe import Health, applied_members, health_of
from cluster.consensus_settings import api_url, members_of
from cluster.machine import snapshot as machine_snapshot
from cluster.machine.apply import Strictness, apply_in_steps
from cluster.machine.base.large_entries import LARGE_BYTES, decode_in_steps
from cluster.machine.base.steps import Steps, at_once
from cluster.machine.commands import decode_batch, encode_entry
from cluster.machine.effects import Asked, Concern, Effects, EffectsListener, Listeners
from cluster.machine.incarnation.numbers import opening
from cluster.machine.levels import BASE_LEVEL, OWN, MemberLevels, Support, refusal
from cluster.machine.results import Rejected
from cluster.machine.state import State
from cluster.step_store import StepStore

log = logging.getLogger("quorate.raft")

JOIN_POLL_S = 0.01
EPOCH_RETRY_S = 0.02
LARGE_STATE_BYTES = 16 << 20  # of step results; above this, old log entries go to disk as well

EntryListener = Callable[[int, int, bytes], None]
BatchCallback = Callable[[ProposalOutcome, Any], None]
_encode = msgspec.msgpack.Encoder().encode


def _report_bug(bug: Exception) -> None:
    log.critical("a reducer raised: this is a bug, please report it", exc_info=bug)


def _dispose(state: State) -> None:
    """Frees a replaced state in small parts, so that other threads get their turns."""
    state.tables.jobs.clear_slowly()
    functions = state.tables.functions.by_job
    while functions:
        functions.popitem()  # Its scratch files go with the last reference.


class RaftState:
    """One node's replica. `is_leader` only once this leader's epoch is committed and applied, so
    that everything acknowledged before is visible here."""

    def __init__(
        self,
        config: ConsensusConfig,
        clock: Clock,
        own_http: str,
        make_consensus: Callable[..., Consensus] = Consensus,
        support: Support = OWN,
        level: int = BASE_LEVEL,
    ) -> None:
        """`make_consensus(config, machine, on_role)`: simulation puts its own in, and may begin at
        another `level`."""
        Strictness.report = _report_bug
        self.state = State()
        self.support = support
        self.feature_level = self.state.level = level
        self._on_fatal = config.on_fatal
        self.step_store = StepStore(config.data_dir, self._on_disk_broken)
        self._is_refused = self._is_broken = False
        self.node_id = config.node_id
        self._applied_index = 0
        self._whole = asyncio.Event()
        self._whole.set()
        self.is_leader = False
        self.hands_over = False  # leadership, because it was asked to
        self.epoch = 0
        self.listener_errors_total = 0
        self._clock = clock
        self.own_url = api_url({**config.meta, "http": own_http})
        self._listeners = Listeners()
        self._entry_listeners: list[EntryListener] = []
        self._restored: list[Callable[[State], None]] = []
        self._preparing: list[Callable[[State], Callable[[], None]]] = []
        self._level_listeners: list[Callable[[int], None]] = []
        self._setbacks = 0  # of replicated time, as far as projections and leader duties know
        self._leadership: list[Callable[[bool], None]] = []
        self._leader_listeners: list[Callable[[str | None], None]] = []
        self._epoch_gates: list[Callable[[], bool]] = []
        self._truncate_gates: list[Callable[[int], Awaitable[None]]] = []
        self.consensus = make_consensus(config, self, self._on_role)

    # -- subscriptions ---------------------------------------------------------------------------

    def on_effects(self, listener: EffectsListener, *kinds: str, in_parts: bool = False) -> None:
        """`listener(effects, index)` after every batch that had effects of these kinds, or of any
        without kinds, on every node, replay included; `in_parts`: thousands of jobs at a time."""
        self._listeners.add(listener, kinds, in_parts=in_parts)

    def on_entry(self, listener: EntryListener) -> None:
        """`listener(index, digest after it, entry)` for every batch in the log, replay included."""
        self._entry_listeners.append(listener)

    def on_restored(self, listener: Callable[[State], None]) -> None:
        """Called when a snapshot replaced the whole state."""
        self._restored.append(listener)

    def forget(self, entries: EntryListener, restored: Callable[[State], None]) -> None:
        """These two hear nothing more."""
        self._entry_listeners.remove(entries)
        self._restored.remove(restored)

    def on_level(self, listener: Callable[[int], None]) -> None:
        """Called with the cluster's new feature level, also with one that ends this node."""
        self._level_listeners.append(listener)

    def before_restored(self, prepare: Callable[[State], Callable[[], None]]) -> None:
        """For projections of the whole state: `prepare(state)` builds it aside, in any thread, what
        it returns puts it in place."""
        self._preparing.append(prepare)

    def on_leadership(self, listener: Callable[[bool], None]) -> None:
        """Called with True when this node leads and with False when it does no more."""
        self._leadership.append(listener)

    def on_leader(self, listener: Callable[[str | None], None]) -> None:
        """Called on every node when another one leads than before, or none, with the base URL of
        the leader's API if that is known."""
        self._leader_listeners.append(listener)

    def hold_epoch(self, gate: Callable[[], bool]) -> None:
        """As long as `gate()` is false this node, elected, does not lead yet: no time is stamped
        into the log."""
        self._epoch_gates.append(gate)

    def before_truncation(self, gate: Callable[[int], Awaitable[None]]) -> None:
        """`gate(index)` must return before the log up to `index` may be dropped."""
        self._truncate_gates.append(gate)

    # -- what consensus calls --------------------------------------------------------------------

    def apply(self, entry: bytes, index: int) -> object:
        """Book one committed entry. Never raises: every node refuses a poisoned one alike."""
        return at_once(self.apply_in_steps(entry, index))

    def apply_in_steps(self, entry: bytes, index: int) -> Steps[object]:
        """The same; where it yields, jobs that the entry ended are neither live nor history."""
        steps = self._apply(entry, index)
        try:
            next(steps)
        except StopIteration as done:  # most take no steps
            return done.value
        self._whole.clear()
        try:
            yield
            return (yield from steps)
        finally:
            self._whole.set()

    @property
    def is_whole(self) -> bool:
        """Whether no entry is applied in part."""
        return self._whole.is_set()

    async def whole(self) -> None:
        """Wait until no entry is booked in part."""
        while not self._whole.is_set():  # the next one may have begun before this one's turn came
            await self._whole.wait()

    async def before_fork(self) -> None:
        """The child gets a whole state. A fork takes as long as a slice of the log, and every page
        that is written after it costs a copy: so the log goes on in the loop's next turn."""
        await self.whole()
        self.consensus.wake()

    def _apply(self, entry: bytes, index: int) -> Steps[object]:
        try:
            is_large = len(entry) > LARGE_BYTES
            batch = (yield from decode_in_steps(entry)) if is_large else decode_batch(entry)
        except msgspec.MsgspecError:
            log.critical("log entry %d is not a batch; refused on every node", index)
            self._applied_index = index
            return [Rejected.UNDECODABLE]
        if self._is_refused:
            return None
        results, effects = yield from apply_in_steps(self.state, batch)
        if self.state.level != self.feature_level:
            self._take_level()
        if self._is_refused:
            return None
        functions = self.state.tables.functions
        if functions.fresh_bytes or functions.freed_bytes:
            self.step_store.after_entry(functions)
        self._applied_index = index
        for turn in self._listeners.in_turns(effects, at_once=self._whole.is_set()):
            if turn is None:
                yield
            else:
                self._notify(*turn, index)
        if self.state.setbacks != self._setbacks:
            self._begin_anew()
        for listener in self._entry_listeners:
            listener(index, self.state.digest, entry)
        return results

    def _notify(self, concerned: Iterable[Concern], effects: Effects, index: int) -> None:
        is_strict = Strictness.raise_bugs
        for listener, kinds, _ in concerned:
            told: Any = Asked(effects, kinds) if is_strict and kinds else effects
            try:
                listener(told, index)
            except Exception:
                # A projection's bug must not stop the log; it is loud and counted.
                self.listener_errors_total += 1
                log.exception("listener %r failed at log index %d", listener, index)

    def _begin_anew(self) -> None:
        """Time was set back, and jobs that were ready may wait again. Whoever remembers a moment,
        or an order, forgets it as after a change of leader."""
        self._setbacks = self.state.setbacks
        moment = datetime.fromtimestamp(self.state.now_ms / 1000, UTC)
        log.warning("the cluster's time was set back to %s", moment.isoformat(" ", "seconds"))
        for prepare in self._preparing:
            prepare(self.state)()
        if self.is_leader:
            self._resign()
            asyncio.get_running_loop().call_later(EPOCH_RETRY_S, self._reopen_epoch, self.epoch)

    def _take_level(self) -> None:
        """The cluster has been raised. A release that does not know the level must not go on: it
        would apply something else than the others, or pass over what it cannot read."""
        level = self.feature_level = self.state.level
        log.info("the cluster is at feature level %d", level)
        for listener in self._level_listeners:
            listener(level)
        if too_new := refusal(level, self.support.highest):
            self._is_refused = True
            self._on_fatal(too_new)

    def has_state_on_disk(self) -> bool:
        return self.state.tables.functions.large.total > LARGE_STATE_BYTES

    def _on_disk_broken(self, why: str) -> None:
        """From any thread. If a reducer was reading, this replica now differs from the others, so
        it applies nothing more and writes no snapshot."""
        if not self._is_refused:
            self._is_refused = self._is_broken = True
            self.consensus.fail_soon(why)

    def snapshot(self) -> Iterator[bytes]:
        if self._is_broken:
            raise OSError("a scratch file of this node cannot be read")
        return machine_snapshot.dump(self.state)

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.load(chunks)()()

    def load(self, chunks: Iterable[bytes]) -> Callable[[], Callable[[], None]]:
        """Builds a state aside, in any thread; the answer puts it in place, on the loop."""
        state = machine_snapshot.load(chunks, self.support.highest, self.step_store.spill_now)
        prepared = [prepare(state) for prepare in self._preparing]

        def adopt() -> Callable[[], None]:
            old, self.state = self.state, state
            self._setbacks = state.setbacks
            for put in prepared:
                put()
            for listener in self._restored:
                listener(state)
            if state.level != self.feature_level:
                self._take_level()
            return partial(_dispose, old)

        return adopt

    async def before_truncate(self, index: int) -> None:
        for gate in self._truncate_gates:
            await gate(index)

    # -- leadership ------------------------------------------------------------------------------

    def _on_role(self, role: Role, term: int, leader_id: str | None) -> None:
        for listener in self._leader_listeners:
            listener(self.leader_http)
        if role is Role.LEADER and term != self.epoch:
            self._resign()
            self.epoch = term
            self._open_epoch(term)
        elif role is not Role.LEADER:
            self.epoch = 0
            self._resign()

    def _open_epoch(self, term: int) -> None:
        """A batch of the new term, mostly empty: once applied, this replica holds all that was
        acked. A restored cluster's numbers depend on its life, which has to have its name."""
        is_nameless = self.state.awaits_life and not self.consensus.is_leader_ready
        if is_nameless or not all(gate() for gate in self._epoch_gates):
            asyncio.get_running_loop().call_later(EPOCH_RETRY_S, self._reopen_epoch, term)
            return

        def opened(outcome: ProposalOutcome, results: object) -> None:
            # Refused: it was stamped before this node knew that time had been set back.
            is_refused = isinstance(results, list) and Rejected.STALE_EPOCH in results
            if outcome is ProposalOutcome.APPLIED and self.epoch == term and not is_refused:
                self.is_leader = True
                log.info("leading: epoch %d open at log index %d", term, self.applied_index)
                for listener in self._leadership:
                    listener(True)
            elif self.epoch == term and self.consensus.role is Role.LEADER:
                asyncio.get_running_loop().call_later(EPOCH_RETRY_S, self._reopen_epoch, term)

        life = self.consensus.members().life
        commands = opening(self.state, life, self.levels(), self._clock.now_ms())
        self.propose_raw([msgspec.Raw(_encode(command)) for command in commands], opened)

    def _reopen_epoch(self, term: int) -> None:
        if self.epoch == term and self.consensus.role is Role.LEADER:
            self._open_epoch(term)

    def _resign(self) -> None:
        if self.is_leader:
            self.is_leader = False
            log.info("leading no more")
            for listener in self._leadership:
                listener(False)

    def leave_at_once(self) -> None:
        """This replica takes part no more, as if its process had ended."""
        self.epoch = 0
        self._resign()
        self.consensus.abort()

    # -- proposing -------------------------------------------------------------------------------

    def propose_raw(self, commands: list[msgspec.Raw], callback: BatchCallback) -> None:
        """Put encoded commands into the log as one batch, stamped with epoch and time.

        `callback(outcome, results)` is called exactly once, with one result per command."""
        entry = encode_entry(self.epoch, self.now_ms, commands, self.state.setbacks)
        self.consensus.propose(entry, callback)

    @property
    def now_ms(self) -> int:  # of an entry that is proposed now
        return max(self._clock.now_ms(), self.state.now_ms)

    # -- facts -----------------------------------------------------------------------------------

    @property
    def leader_id(self) -> str | None:
        return self.consensus.leader_id

    @property
    def leader_http(self) -> str | None:
        """Base URL of the leader's API, None while it is unknown."""
        leader_id = self.consensus.leader_id
        if leader_id is None:
            return None
        if leader_id == self.node_id:
            return self.own_url
        for peer in self.consensus.peers():
            if peer.id == leader_id and "http" in peer.meta:
                return api_url(peer.meta)
        return None

    def addresses(self) -> list[tuple[str, str | None]]:
        """Every member with the base URL of its API, None while this node does not know it."""
        others = [(each.id, api_url(each.meta) or None) for each in self.consensus.peers()]
        return sorted([(self.node_id, self.own_url), *others])

    @property
    def applied_index(self) -> int:
        """The newest entry in `state`; one that came with a snapshot counts."""
        return max(self._applied_index, self.consensus.applied_index)

    @property
    def commit_index(self) -> int:
        return self.consensus.commit_index

    @property
    def caught_up(self) -> bool:
        """A leader is known and everything known to be committed is applied."""
        return self.leader_id is not None and self.consensus.applied_index >= self.commit_index

    @property
    def health(self) -> Health:
        """What keeps this member from doing its part."""
        return health_of(self.consensus)

    async def joined(self) -> None:
        """Wait until a leader is known, has opened its epoch, and this replica has caught up."""
        while not (  # noqa: ASYNC110  (at start-up only, and no single event tells it)
            self.caught_up and (self.is_leader or self.leader_id != self.node_id)
        ):
            await asyncio.sleep(JOIN_POLL_S)

    async def read_index(self, timeout_ms: int) -> int:
        """Wait until `state` has all that was acknowledged before this call, on any member.

        Raises ReadError at the latest after `timeout_ms`."""
        return await self.consensus.read_index(timeout_ms)

    def voters(self) -> tuple[str, ...]:
        """The members that vote, as far as this node knows."""
        return self.consensus.members().voters

    @property
    def members_epoch(self) -> int:
        """How often the members have changed, as far as this node knows."""
        return self.consensus.members().epoch

    def folders(self) -> tuple[int, set[str]]:
        """The data folders of all members, and of those that were removed: no other cluster has
        one of them. With the epoch of the members as of what is applied here."""
        members = applied_members(self.consensus)
        found = {member.folder for member in members.members} | {f for _, f in members.removed}
        return members.epoch, found - {""}

    def levels(self) -> list[MemberLevels]:
        """What the members told about the feature levels they know, this one among them."""
        peers = self.consensus.peers()
        told = {peer.id: Support.read(peer.meta) for peer in peers if peer.connected}
        told[self.node_id] = self.support
        return [MemberLevels(each, told.get(each)) for each in self.consensus.members().ids]

    async def add_member(self, node_id: str, timeout_ms: int, *, is_learner: bool) -> None:
        """Let a node in. Raises MembershipError; only the leader can do it."""
        standing: Standing = "learner" if is_learner else "joining"
        await self.consensus.add_member(node_id, timeout_ms, standing)

    async def remove_member(self, node_id: str, timeout_ms: int) -> None:
        """Take a node out for good. Raises MembershipError; only the leader can do it."""
        await self.consensus.remove_member(node_id, timeout_ms)

    async def transfer(self, target: str | None, timeout_ms: int = 5_000) -> str:
        """Hand leadership over; returns the new leader's id. Raises TransferError."""
        self.hands_over = True
        try:
            return await self.consensus.transfer_leadership(target, timeout_ms)
        finally:
            self.hands_over = False

    def status(self) -> dict[str, Any]:
        consensus = self.consensus
        return {
            **consensus.status(),
            "node_id": self.node_id,
            "role": consensus.role.name.lower(),
            "term": consensus.term,
            "epoch": self.state.epoch,
            "leader_id": self.leader_id,
            "leader_http": self.leader_http,
            "is_leader_ready": self.is_leader,
            "applied_index": self.applied_index,
            "commit_index": consensus.commit_index,
            "digest": f"{self.state.digest:08x}",
            "members": members_of(consensus, self.node_id, self.own_url, is_leader=self.is_leader),
        }
