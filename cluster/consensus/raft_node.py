"""The `Consensus` class: one Raft node on asyncio, with its files, sockets and timers.

The order of start-up matters. Every check that can fail (port, folder, journal, snapshots) runs
before anything on disk is changed.
"""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

from cluster.utils.scratch_files import ScratchError, ScratchFiles

from .counters import RaftCounters
from .io_interfaces import HostDisk, HostNetwork, RaftHost, RealHost
from .log.compacted_log_archive import open_archive
from .log.data_folder_lock_and_checks import DataFolder
from .log.journal import Journal, LogSpiller, ReadAhead
from .log.recovery import RecoveredLog, read_journal, truncate_and_sync
from .log.segments import JournalBatch, SegmentFiles
from .log_scrub import LogScrub
from .members.address_change import check_address, record_address, stored_members
from .members.current_configuration import MemberTracker
from .members.data_folder_identity import (
    FolderIdentity,
    accepted_handshake_keys,
    cluster_id_of,
    derive_handshake_key,
    new_identity,
    with_founding_recorded,
)
from .members.founding_guard import FoundingGuard, check_founding, peers_to_ask
from .members.member_list import NO_MEMBERS, MemberList, VoterStatus
from .members.refused_connection_messages import explain_refusal
from .members.run_membership_change import RETRY_S, change_members
from .members.scrub_reports import ScrubReports
from .network.listener import split_address
from .network.mesh import Mesh
from .public_types import (
    ConsensusConfig,
    ConsensusError,
    ConsensusStartError,
    FatalError,
    KnowsRegions,
    MembershipError,
    PeerStatus,
    ProposalCallback,
    ReadError,
    ReadFailure,
    ReplicatedMachine,
    Role,
    RoleCallback,
    TransferError,
)
from .pysyncobj_patches import now
from .pysyncobj_safety_guards import SafetyGuards
from .raft_protocol import RaftCore
from .regions.emptied_node_fencing import EmptiedNodeFencing
from .replication.leadership_transfer import transfer_leadership, transfer_or_step_down
from .replication.replicator import call_after_delay
from .snapshots.derived_data import restore_derived_data
from .snapshots.file import SnapshotFile
from .snapshots.interim import restore_interim
from .snapshots.receive_and_install import (
    SnapshotInstaller,
    SnapshotReceiver,
    VerifiedSnapshot,
    align_journal,
    choose_snapshot,
    restore_in_background,
)
from .snapshots.snapshotter import Snapshotter
from .snapshots.store import SnapshotStore
lazy from .regions.failover import FailoverResult

# The longest idle sleep. A longer one could look like a stall (see `RaftCore._note_stall`), and one
# shorter than the heartbeat interval would wake an idle node needlessly.
IDLE_SLEEP_FRACTION = 1 / 4  # of the shortest election timeout
# The event loop's watchdog observes this timer, and would take a longer sleep for a stall.
IDLE_SLEEP_S_MAX = 0.2

ENTRY_BYTES_LIMIT = 16 << 20  # well below the frame limit and the engine's own splitting

logger = logging.getLogger("quorate.consensus")


# The single timer of a Raft node, which drives heartbeats, elections and timeouts.
#
# It fires often while work is in progress, and otherwise only when a heartbeat or election is due.
# Incoming messages run the node immediately and do not wait for the timer.
class Ticker:
    """The timer that runs a Raft node when a deadline, such as a heartbeat, is due. It calls
    `tick`, and the run that `tick` triggers must call `plan` again.
    """

    def __init__(self, host: RaftHost, tick: Callable[[], None]) -> None:
        self._host = host
        self._tick = tick
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        # A hook for measuring event loop lag.
        self.on_due: Callable[[float], None] = lambda due_at: None

    def plan(self, core: RaftCore) -> None:
        """Schedule the next tick. Call this after every run, because deadlines may have changed."""
        now_s, min_interval_s = now(), self._host.timer_s
        if self._timer is not None and self._due_at - now_s <= min_interval_s:
            return
        delay_s = max(idle_sleep_s(core, now_s), min_interval_s)
        if self._timer is not None:
            if now_s + delay_s >= self._due_at:
                return
            self._timer.cancel()
        self._due_at = now_s + delay_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._fire)

    def _fire(self) -> None:
        self._timer = None
        self.on_due(self._due_at)
        self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def idle_sleep_s(core: RaftCore, now_s: float) -> float:
    """Return how long the node may sleep if no message arrives, or 0 while work is in progress."""
    engine = core.engine
    if engine.leader() is None or _has_work(core):
        return 0.0
    longest_s = core.config.election_min_ms / 1000 * IDLE_SLEEP_FRACTION
    due = engine.heartbeat_due_at() if engine.role() is Role.LEADER else engine.deadline
    return min(due - now_s, longest_s, IDLE_SLEEP_S_MAX)


def _has_work(core: RaftCore) -> bool:
    """Return whether any operation in progress needs timeouts or further steps."""
    return (
        not core.journal.is_durable
        or len(core.proposals) > 0
        or len(core.reads) > 0
        or core.engine.applied_index < core.appliable()
        or core.replicator.lowest_sender_index() is not None
    )


# Collects the status of a running `RaftCore` as plain values, for the status API and metrics.
def core_status(core: RaftCore) -> dict[str, object]:
    engine, journal, members = core.engine, core.journal, core.member_tracker.current
    own_member = members.find(core.config.node_id)
    return {
        "node_id": core.config.node_id,
        "term": engine.term,
        "commit_index": core.known_commit_index(),
        "applied_index": engine.applied_index,
        "last_index": journal.last_index,
        "durable_index": journal.durable_index,
        "first_index": journal.first_index,
        "log_bytes": journal.log_bytes,
        "log_memory_bytes": journal.memory_bytes,
        "disk_silent_seconds": round(core.disk_watch.pending_write_s(), 3),
        "proposals_waiting": len(core.proposals),
        "members_epoch": members.epoch,
        "standing": own_member.standing if own_member is not None else "none",
        "voters": len(members.voters),
        "is_voter": core.config.node_id in members.voters,
        **core.counters.view(),
    }


# Validates the timeouts and sizes in a `ConsensusConfig` before the node starts.
def check_settings(config: ConsensusConfig) -> None:
    """Raise ConsensusStartError if the entry size limit or the timeouts are invalid."""
    if not 0 < config.entry_bytes_max <= ENTRY_BYTES_LIMIT:
        raise ConsensusStartError(
            f"entry_bytes_max={config.entry_bytes_max} must be between 1 and {ENTRY_BYTES_LIMIT}"
        )
    if not 0 < config.heartbeat_ms * 3 < config.election_min_ms < config.election_max_ms:
        raise ConsensusStartError(
            f"heartbeat_ms={config.heartbeat_ms}, "
            f"election_min_ms={config.election_min_ms} and "
            f"election_max_ms={config.election_max_ms} do not fit: three heartbeats must "
            "be shorter than election_min_ms, which must be shorter than election_max_ms"
        )


class Consensus:
    """One Raft node. Call all methods on the event loop that called `start()`."""

    def __init__(
        self,
        config: ConsensusConfig,
        machine: ReplicatedMachine,
        on_role: RoleCallback,
        host: RaftHost | None = None,
    ) -> None:
        """Create the node. `host` provides I/O; the default uses real sockets, files and
        threads."""
        self._config = config
        self._host: RaftHost = host or RealHost()
        self._machine = machine
        self._on_role = on_role
        self._counters = RaftCounters()
        self.cluster_id = self.folder_id = ""  # Hexadecimal; set by `start()`.
        self._core: RaftCore | None = None
        self._journal: Journal | None = None
        self._disk: HostDisk | None = None
        self._mesh: HostNetwork | None = None
        self._folder: DataFolder | None = None
        self._founding_guard: FoundingGuard | None = None
        self._snapshotter: Snapshotter | None = None
        self._receiver: SnapshotReceiver | None = None
        self._log_scrub: LogScrub | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ticker = Ticker(self._host, self._tick)
        scratch = ScratchFiles(config.data_dir, self.fail_soon)
        self._spiller = LogSpiller(scratch, machine, 2 * config.log_memory_bytes)
        self._is_scheduled = False
        self._stopped = False
        self._background_tasks: set[asyncio.Future[None]] = set()

    # Lifecycle -----------------------------------------------------------------------------

    async def start(self) -> None:
        """Recover from disk, listen and connect to peers. Raises ConsensusStartError."""
        if self._loop is not None:
            raise ConsensusError(
                "a consensus node starts once, and this one has been started already"
            )
        config = self._config
        self._loop = asyncio.get_running_loop()
        members = tuple(sorted((config.node_id, *config.peers)))
        for address in (config.listen, *members):
            split_address(address)
        check_settings(config)
        key = await self._host.offload(lambda: derive_handshake_key(config.cluster_secret))
        if config.accepted_secret is not None:  # The derivation is slow, and its result is cached.
            await self._host.offload(lambda: accepted_handshake_keys(config))
        self._mesh = self._host.open_network(config, key, self._counters, self.wake)
        storage = self._host.storage
        self._folder = DataFolder(storage, config.data_dir, config.node_id)
        answers = {}
        if isinstance(self._mesh, Mesh):
            answers = await self._mesh.ask(peers_to_ask(config, self._folder))
        self._mesh.bind()
        try:
            identity = self._folder.open()
            if identity is None and config.join:
                identity = new_identity(await self._mesh.introduce(), config.node_id, ())
            elif identity is None:
                identity = new_identity(cluster_id_of(key, members), config.node_id, members)
            check_founding(config, self._folder, identity.cluster, answers)
            self.cluster_id, self.folder_id = identity.cluster_id, identity.folder_id
            self._mesh.identify(identity.cluster, identity.folder_id)
            await self._recover(with_founding_recorded(identity, config))
        except BaseException:
            self._mesh.release()
            self._folder.close()
            raise
        await self._mesh.start()
        self._tick()

    async def _recover(self, identity: FolderIdentity) -> None:
        config, folder, cluster_id = self._config, self._folder, identity.cluster
        assert folder is not None and self._mesh is not None
        storage, guards = self._host.storage, SafetyGuards(config.disabled_guards)
        store = SnapshotStore(storage, folder.snapshots, cluster_id, config.disk_account)

        def read() -> tuple[RecoveredLog, SnapshotFile | None]:
            # The state is not loaded yet, but a large snapshot implies a long journal.
            is_long = any(store.size(e) > config.snapshot_journal_bytes for e in store.all())
            # A slow snapshot leaves a long journal too, which a small node cannot hold.
            spill = self._spiller.spill_recovered if is_long or config.log_memory_bytes else None
            recovered = read_journal(storage, folder.journal, cluster_id, guards, spill)
            snapshot = choose_snapshot(store, recovered, guards)
            folder.check_content(recovered, snapshot)
            return recovered, snapshot

        recovered, snapshot = await self._host.offload(read)
        newest_members = stored_members(identity, recovered, store, snapshot)
        check_address(config, identity, newest_members)
        folder.prepare()
        store.remove_unfinished()
        await self._host.offload(
            lambda: truncate_and_sync(storage, folder.journal, recovered, guards)
        )
        interim = await restore_interim(self._machine, store, self._host, recovered, snapshot)
        if interim is None and snapshot is not None:
            try:
                await restore_in_background(self._machine, store, snapshot, self._host.offload)
            except FatalError as error:
                raise ConsensusStartError(
                    f"{error}; if another release wrote this snapshot, use the release that "
                    "wrote it"
                ) from error
            await restore_derived_data(self._machine, store, self._host, snapshot)
        loaded = interim or snapshot
        applied_index = loaded.index if loaded is not None else 1
        snapshot_index = snapshot.index if snapshot is not None else 1
        members = store.members(loaded) if loaded is not None else identity.first
        journal = self._journal = Journal(recovered, applied_index, guards)
        journal.count_growth_since(snapshot_index)
        files = SegmentFiles(
            storage,
            folder.journal,
            cluster_id,
            recovered,
            config.segment_bytes,
            fsync=config.fsync and guards.on("b1_fsync"),
            account=config.disk_account,
        )
        files.get_commit_index = journal.durable_commit_index
        files.archive = store.archive = open_archive(config)
        await self._host.offload(
            lambda: folder.initialize(identity, files, journal.segment_preamble())
        )
        self._disk = self._host.open_disk(files, self._on_durable, self._fail)
        journal.attach(self._disk)
        journal.read_ahead = ReadAhead(self._read_in_thread)
        if guards.on("b3_align"):
            align_journal(journal, snapshot)
        record_address(config.node_id, identity, newest_members, journal)
        keep_from = journal.trailing_index(
            snapshot_index, config.trailing_entries, config.trailing_bytes
        )
        journal.trim(keep_from)
        core = self._core = RaftCore(
            config=config,
            machine=self._machine,
            journal=journal,
            network=self._mesh,
            counters=self._counters,
            wake=self.wake,
            on_role=self._notify_role,
            applied=applied_index,
            members=members,
            later=call_after_delay,
        )
        core.on_diverged = folder.mark_diverged
        self._attach_fencing(core, identity, folder)
        core.regions.placement.meta_of = self._mesh.meta
        if isinstance(self._machine, KnowsRegions):
            core.regions.attach_machine(self._machine)
        self._mesh.reason_to_refuse, self._mesh.note, self._mesh.arrived = (
            core.reason_to_refuse,
            core.note,
            self._on_network_event,
        )
        self._warn_if_peers_differ(core.member_tracker)
        self._attach_snapshots(core, files, store, snapshot)

    def _attach_snapshots(
        self,
        core: RaftCore,
        files: SegmentFiles,
        store: SnapshotStore,
        snapshot: SnapshotFile | None,
    ) -> None:
        assert self._disk is not None and self._mesh is not None
        self._receiver = SnapshotReceiver(store, self._verify, core.snapshot_arrived, core.guards)
        installer = SnapshotInstaller(
            core.append_handler, self._machine, self._receiver, store, core.member_tracker
        )
        core.enable_snapshots(store, installer)
        self._snapshotter = Snapshotter(core, self._machine, store, self._disk, self._host)
        installer.on_installed = self._snapshotter.record_newest
        installer.run_in_background = lambda job: self._track_task(
            asyncio.ensure_future(self._host.offload(job))
        )
        core.replicator.on_suspect_snapshot = self._snapshotter.verify_rejected
        if snapshot is not None:
            self._snapshotter.record_newest(snapshot)
        self._log_scrub = LogScrub(
            reports=ScrubReports(core),
            core=core,
            host=self._host,
            disk=self._disk,
            files=files,
            store=store,
            snapshotter=self._snapshotter,
            receiver=self._receiver,
            spiller=self._spiller,
        )

    def _attach_fencing(self, core: RaftCore, identity: FolderIdentity, folder: DataFolder) -> None:
        core.regions.fencing.mark_folder = folder.fence
        if isinstance(self._mesh, Mesh):
            fencing = EmptiedNodeFencing(core, identity, folder)
            self._mesh.stop_if_replaced = fencing.stop_if_replaced
            guard = self._founding_guard = FoundingGuard(core, identity, folder)
            self._mesh.complete_hello = lambda hello, peer: guard.complete_hello(
                fencing.complete_hello(hello, peer), peer
            )
            self._mesh.on_hello = guard.on_hello
            self._mesh.on_other_cluster = guard.on_other_cluster
            self._mesh.is_restored = guard.is_restored
            core.election.awaits_founders = lambda: bool(guard.awaited_founders())
            core.watch_peers(guard.peers_to_join)
            self._mesh.has_leader = lambda: self.leader_id is not None

    async def stop(self) -> None:
        """Fail pending proposals, flush the journal and close everything. This is idempotent."""
        core, self._stopped = self._running_core, True
        if core is None:
            if self._folder is not None:
                await self._folder.wait_closed()
            return
        self._end_proposals("this node is stopping")
        if self._snapshotter is not None:
            await self._snapshotter.close()
        if self._mesh is not None:
            await self._mesh.close()
        if self._journal is not None and self._disk is not None:
            self._journal.start_flush()
            await self._host.offload(self._disk.close)
        await asyncio.gather(*self._background_tasks, return_exceptions=True)
        self._release()

    def abort(self) -> None:
        """Drops everything at once without flushing, as a crash would."""
        core, self._stopped = self._running_core, True
        if core is None:
            return
        self._end_proposals("this node was aborted")
        if self._snapshotter is not None:
            self._snapshotter.abort()
        if self._mesh is not None:
            self._mesh.abort()
        self._release(self._disk.abandon() if self._disk is not None else None)

    def _end_proposals(self, reason: str) -> None:
        assert self._core is not None
        self._core.halted = True
        self._core.replicator.end()
        self._core.end_all(reason)

    def _release(self, disk_closed: Future[None] | None = None) -> None:
        if self._receiver is not None:
            self._receiver.abandon()
        self._ticker.stop()
        if self._folder is not None:
            self._folder.close(disk_closed)

    # Public state --------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        core = self._running_core
        return core.engine.role() if core is not None else Role.FOLLOWER

    @property
    def term(self) -> int:
        return self._core.engine.term if self._core is not None else 0

    @property
    def leader_id(self) -> str | None:
        core = self._running_core
        return core.engine.leader() if core is not None else None

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed, even if this node's log lacks it so far."""
        return self._core.known_commit_index() if self._core is not None else 0

    @property
    def applied_index(self) -> int:
        return self._core.engine.applied_index if self._core is not None else 0

    @property
    def is_leader_ready(self) -> bool:
        """True if this node is the leader and accepts proposals: it has applied an entry of its own
        term, so its state is current, and the cluster's incarnation id is committed."""
        core = self._running_core
        return (
            core is not None
            and core.is_leader_ready()
            and not core.membership.is_incarnation_pending
        )

    def peers(self) -> list[PeerStatus]:
        if self._core is None or self._mesh is None:
            return []
        mesh, core = self._mesh, self._core
        standing = {member.id: member.standing for member in self.members().members}
        return [
            PeerStatus(
                id=peer,
                connected=mesh.epoch(peer) > 0,
                meta=mesh.meta(peer),
                match_index=core.replicator.match_index(peer),
                last_contact_ms=mesh.last_contact_ms(peer),
                standing=standing.get(peer, "voter"),
                disk_full=core.space.is_peer_full(peer),
                refusal=explain_refusal(self._counters, peer),
                may_be_too_old=mesh.may_be_too_old(peer),
            )
            for peer in core.member_tracker.others
        ]

    def members(self) -> MemberList:
        """Return the membership in effect on this node, which may be stale or uncommitted."""
        return self._core.member_tracker.current if self._core is not None else NO_MEMBERS

    def status(self) -> dict[str, object]:
        """Return the node's status as plain values, for /v1/cluster and metrics."""
        if self._core is None or self._disk is None:
            return {}
        newest = self._snapshotter.newest if self._snapshotter is not None else None
        return {
            **core_status(self._core),
            "role": self.role.value,
            "leader_id": self.leader_id,
            "is_leader_ready": self.is_leader_ready,
            "journal_bytes": self._disk.size_bytes(),
            "snapshot_index": newest.index if newest is not None else 0,
            "making_room": self._snapshotter is not None and self._snapshotter.is_making_room,
            "snapshot_bytes": self._snapshotter.newest_bytes if self._snapshotter else 0,
        }

    # Work ----------------------------------------------------------------------------------

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        """Append an entry to the log if this node is the leader.

        `callback(outcome, result)` is called once, later, on the event loop. It runs inside this
        call only if the call causes a fatal error. If the entry was applied, `result` is the state
        machine's return value (or the exception that it wrongly raised). Otherwise it is the
        reason, as text.
        """
        if self._core is None or self._loop is None:
            raise ConsensusError(
                "the consensus node is not running: it was asked to propose() before start()"
            )
        self._core.propose(entry, callback)
        if self._core.halted:
            self._loop.call_soon(self._core.proposals.run_callbacks)

    async def read_index(self, timeout_ms: int) -> int:
        """Wait until this node has applied every write acknowledged before the call, and return
        that index (Raft's ReadIndex).

        This works on every member. Raises ReadError within `timeout_ms`.
        """
        core = self._running_core
        if core is None or core.halted:
            raise ReadError(ReadFailure.STOPPED)
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def on_result(result: int | ReadError) -> None:
            if future.done():
                return  # The caller was cancelled.
            if isinstance(result, ReadError):
                future.set_exception(result)
            else:
                future.set_result(result)

        core.read_index(on_result, timeout_ms)
        return await future

    async def transfer_leadership(self, target: str | None, timeout_ms: int) -> str:
        """Transfer leadership to `target`, or to the healthiest follower, and return its id.

        Raises TransferError if this node is not the leader, no follower is connected, or the target
        does not take over in time. A leader then keeps leading and accepting proposals.
        """
        core = self._running_core
        if core is None:
            raise TransferError("this node is not running, so it cannot transfer leadership")
        return await transfer_leadership(core, self.wake, target, timeout_ms)

    async def add_member(
        self, node_id: str, timeout_ms: int, standing: VoterStatus = "joining"
    ) -> MemberList:
        """Add a node and wait until the change is committed. Only the leader can do this.

        A `joining` member becomes a voter automatically once it has caught up. On MembershipError
        nothing has changed, unless its code is "unknown". Adding a learner as `joining` promotes
        it.
        """
        split_address(node_id)
        core = self._require_running()
        if standing == "joining" and (blocker := core.regions.blocker_of(node_id)):
            raise MembershipError(
                "unsafe",
                f"this member cannot become a voter: {node_id} is a learner that {blocker}",
            )
        add = functools.partial(core.membership.add, node_id, standing)
        return await change_members(core, self.wake, add, timeout_ms)

    async def remove_member(self, node_id: str, timeout_ms: int) -> MemberList:
        """Remove a node permanently; its data folder can never rejoin.

        Errors are as for `add_member`. The leader cannot remove itself (code "is_leader"), so
        transfer leadership first.
        """
        core = self._require_running()
        remove = functools.partial(core.membership.remove, node_id)
        return await change_members(core, self.wake, remove, timeout_ms)

    async def switch_over(self, region: str, timeout_ms: int) -> None:
        """Start moving all votes and the leadership to `region`, and return once that decision is
        committed. Only the leader can do this. Errors are as for `add_member`."""
        core = self._require_running()
        start = functools.partial(core.regions.switch_over, region)
        await change_members(core, self.wake, start, timeout_ms)

    async def set_lease(self, lease_ms: int, timeout_ms: int) -> None:
        """Set the period of the standby lease, or lift the lease with 0. Only the leader can do
        this, and it need not hold the lease. Errors are as for `add_member`.

        A failover waits for the lease only if one of its voters knows it. So this returns only when
        a majority of the successor has the new period on disk. Lifting the lease does not wait."""
        core, deadline = self._require_running(), now() + timeout_ms / 1000
        change = functools.partial(core.regions.set_lease, lease_ms)
        await change_members(core, self.wake, change, timeout_ms)
        index, term = core.member_tracker.index, core.engine.term
        while lease_ms and (unaware := core.regions.members_lacking(index, core.lease.regions())):
            await asyncio.sleep(RETRY_S)
            is_leading = core.engine.is_leader and core.engine.term == term and not core.halted
            if not is_leading or now() > deadline:
                raise MembershipError(
                    "change_pending",
                    f"the standby lease is set on the primary, but {', '.join(unaware)} did not "
                    "confirm it, so a failover might not wait for it. Check those members and "
                    "repeat the command, or run `quorate cluster lease off`",
                )

    async def fail_over(
        self,
        region: str,
        *,
        ignore_obstacles: bool = False,
        at_ms: int = 0,
        by: str = "",
        approve: Callable[[], Awaitable[None]] | None = None,
    ) -> FailoverResult:
        """Make this node's region the primary without the consent of the voters. Writes that the
        region has not received are lost. `at_ms` is the wall-clock time, and `by` is the operator
        for the audit trail. `approve()` runs once a majority of the region answers, and may raise
        to prevent the failover. Raises MembershipError."""
        from .regions.failover import fail_over

        core = self._require_running()
        return await fail_over(
            core, region, ignore_obstacles=ignore_obstacles, at_ms=at_ms, by=by, approve=approve
        )

    async def preview_failover(self, region: str, *, ignore_obstacles: bool) -> FailoverResult:
        """Return what `fail_over` would do, and change nothing. Raises MembershipError."""
        from .regions.failover import preview

        return await preview(self._require_running(), region, ignore_obstacles=ignore_obstacles)

    def _require_running(self) -> RaftCore:
        if self._running_core is None:
            raise MembershipError("not_leader", "this node is not running")
        return self._running_core

    async def snapshot_now(self) -> int:
        """Writes a snapshot of the applied state and returns its index.

        Raises SnapshotError with what went wrong; the log is then kept as it is.
        """
        if self._snapshotter is None:
            raise ConsensusError(
                "the consensus node is not running: it was asked to snapshot_now() before start()"
            )
        return await self._snapshotter.take()

    @property
    def newest_snapshot(self) -> SnapshotFile | None:
        """The latest snapshot. Its file is removed or moved once two newer snapshots exist."""
        return self._snapshotter.newest if self._snapshotter is not None else None

    def _warn_if_peers_differ(self, member_tracker: MemberTracker) -> None:
        """Warn if the configured peers differ from the stored membership, which takes
        precedence."""
        config = self._config
        stored_peers, configured_peers = set(member_tracker.peers_to_connect), set(config.peers)
        if member_tracker.current.members and configured_peers != stored_peers and not config.join:
            logger.warning(
                "the members are %s, as recorded in this node's data folder; the peers "
                "setting differs, and is used only at the first start",
                ", ".join(member_tracker.current.ids),
            )

    # Plumbing ------------------------------------------------------------------------------

    @property
    def _running_core(self) -> RaftCore | None:
        return None if self._stopped else self._core

    def wake(self) -> None:
        """Schedule one run of the core for the next iteration of the event loop."""
        if not self._is_scheduled and self._loop is not None:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def pause_applying(self, until: asyncio.Future[None]) -> None:
        """Apply no further entries until the future is done. Replication and elections go on."""
        if (core := self._core) is None:
            return

        def resume(_: object) -> None:
            core.applier.resume()
            self.wake()

        core.applier.pause()
        until.add_done_callback(resume)

    def _on_network_event(self) -> None:
        if self._disk is not None:
            self._disk.collect()
        core = None if self._is_scheduled or self._stopped else self._core
        # Do a full run, unless one is scheduled or the fast path handles the message.
        if core is not None and not core.try_fast_path():
            self._run()

    def _run(self) -> None:
        if self._disk is not None:
            self._disk.collect()
        self._is_scheduled = False
        if self._core is not None and not self._stopped:
            self._core.run()
            self._ticker.plan(self._core)

    def _tick(self) -> None:
        if (core := self._running_core) is None:
            return
        self.wake()
        if self._snapshotter is not None:
            self._snapshotter.snapshot_if_due()
            self._snapshotter.turns.tick()
        if self._spiller.is_due(core.journal):
            self._track_task(
                asyncio.ensure_future(self._spiller.begin(core.journal, self._host.offload))
            )
        if core.health.check_if_due() and self._snapshotter is not None:
            self._snapshotter.retry_if_failed()
        region_target = core.regions.tick() if core.regions.is_in_use and not core.halted else None
        target = core.space.transfer_target() or core.doubts.transfer_target() or region_target
        if target is None and not core.is_transferring:
            target = core.health.transfer_target()
        if target is not None:
            self._track_task(asyncio.ensure_future(transfer_or_step_down(core, self.wake, target)))

    def _on_durable(self, batch: JournalBatch, seconds: float, fsyncs: int, written: int) -> None:
        self._counters.fsync.add(seconds)
        self._counters.fsync_seconds += seconds
        self._counters.fsyncs, self._counters.journal_bytes_written = fsyncs, written
        if self._core is not None and not self._stopped:
            self._core.on_durable(batch)

    def _read_in_thread(self, job: Callable[[], None], done: Callable[[], None]) -> None:
        async def work() -> None:
            try:
                await self._host.offload(job)
            except ScratchError:
                return  # The scratch file has reported it, and this node stops.
            done()
            if (core := self._running_core) is not None:
                core.run_soon()

        self._track_task(asyncio.ensure_future(work()))

    def fail_soon(self, reason: str) -> None:
        """Stop this node with a fatal error. Any thread may call this."""
        if self._loop is not None and not self._stopped:
            self._loop.call_soon_threadsafe(self._fail, reason)

    def _fail(self, reason: str) -> None:
        if self._core is not None:
            self._core.fail(reason)

    def _notify_role(self, role: Role, term: int, leader: str | None) -> None:
        asyncio.get_running_loop().call_soon(self._on_role, role, term, leader)

    def _verify(
        self, job: Callable[[], VerifiedSnapshot], done: Callable[[VerifiedSnapshot], None]
    ) -> None:
        """Verify a received snapshot: run `job` in a thread, and pass its result to `done` on the
        event loop.
        """

        async def work() -> None:
            verified = await self._host.offload(job)
            if not self._stopped:
                done(verified)

        self._track_task(asyncio.ensure_future(work()))

    def _track_task(self, job: asyncio.Future[None]) -> None:
        self._background_tasks.add(job)
        job.add_done_callback(self._background_tasks.discard)
