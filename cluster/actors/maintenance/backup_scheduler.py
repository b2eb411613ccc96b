"""Automatic backups: the leader writes full backups periodically, and every node archives its log.

Backups never block the log or its compaction. Failures are reported in the log file, in `/metrics`
and as node warnings, and the next full backup closes any gap. A mount may hang, so all folder
access runs in daemon threads. Backups of an earlier cluster with the same name are never
touched.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

from cluster.actors.actor import Actor
from cluster.actors.daemon_threads import run_in_daemon_thread
from cluster.backup import BackupError
from cluster.backup.layout_and_retention import (
    BackupFolder,
    FolderOwner,
    IndexRanges,
    OwnedFolder,
    decode_owner,
    encode_owner,
    ownership_conflict,
)
from cluster.backup.log_archive import LogArchiveWriter, last_archived
from cluster.backup.node_interface import BackupSource
from cluster.backup.object_store import BackupUploader, ObjectStoreFolder, describe_error
from cluster.backup.take_backup import create_backup, write_file
from cluster.backup.writable_check import describe_with_fix
from cluster.clock import Clock
from cluster.consensus import ReadError
from cluster.consensus.members.regions_and_generations import generation_of
from cluster.consensus.read_only_views import snapshot_statuses, turns_of
from cluster.history.transfer.gaps import complete_ranges, subtract_ranges
from cluster.machine.state import State
from cluster.raft_state import RaftState
from cluster.settings import Settings, mask_url_credentials
from cluster.startup.consensus_settings import backup_folder_name
from cluster.utils.node_warning import NodeWarning

log = logging.getLogger("quorate.keeper")

FLUSH_S = 1.0
CHECK_INTERVAL_S = 2.0
RETRY_S = 60.0
STOP_S = 3.0  # The time allowed at shutdown for archiving the remaining entries.
STOP_UPLOAD_S = 10.0  # The further time for uploading them to the store.
FOLDER_HUNG_S = 30.0  # A folder that has not responded for this long counts as hung.
UPLOAD_LATE_S = 3_600.0  # An upload to the store that takes longer counts as late.
WAITING_BYTES_MAX = 64 << 20  # Log entries buffered while the folder is unwritable.

ArchiveEntry = tuple[int, int, bytes]


CLAIM_READ_TIMEOUT_MS = 2_000


@dataclass(frozen=True)
class BackupPolicy:
    """The backup settings: destination, interval and retention. `keeps_log` enables log
    archiving."""

    folder: Path
    every_s: float
    keep: int
    with_history: bool
    keeps_log: bool
    store: str = ""  # The address of a second destination, which gets a copy of everything.
    store_every_s: float = 60.0

    @classmethod
    def of(cls, settings: Settings, folder: Path) -> Self:
        return cls(
            folder=folder,
            every_s=settings.backup_every_seconds,
            keep=settings.backup_keep,
            with_history=settings.backup_history,
            keeps_log=settings.backup_log,
            store=settings.backup_store,
            store_every_s=settings.backup_store_seconds,
        )


class BackupScheduler(Actor):
    """The actor that writes backups. It runs on every node, and checks for leadership on each
    turn."""

    name = "keeper"

    def __init__(
        self, raft: RaftState, source: BackupSource, policy: BackupPolicy, clock: Clock
    ) -> None:
        super().__init__()
        self._raft = raft
        self._source = source
        self._policy = policy
        self._clock = clock
        self._entries: list[ArchiveEntry] = []
        self._entries_bytes = 0
        self._last_buffered = 0
        self._last_archived = 0
        self._folder: BackupFolder | None = None
        self._log_archive: LogArchiveWriter | None = None
        self._copies: BackupUploader | None = None
        self._is_connected = False  # Whether the connection to the store is usable.
        self._upload_task: asyncio.Task[None] | None = None
        self._upload_started_ms = 0  # When the current upload began.
        self._problems = OngoingProblems(clock.monotonic_ms, lambda why: log.error("%s", why))
        self._began_ms = clock.monotonic_ms()
        self._folder_responded_ms = self._began_ms  # When the folder last responded.
        self._has_listed = False  # Whether listing the full backups was attempted.
        # Until set, entries may be replays that an earlier process archived.
        self._has_archived = False
        self._gap_at = 0  # The last entry that is missing from the archived log.
        self._digest_before = raft.state.digest  # The digest before the first buffered entry.
        self._check_at = self._upload_at = self._retry_at = self._follower_check_at = 0.0
        self._claims = {"folder": DestinationClaim(raft), "store": DestinationClaim(raft)}
        self._is_ours = False  # Whether the folder belongs to this cluster.
        self._store_contacted_at = 0.0  # When the store was first contacted.
        self.counts = dict.fromkeys(
            (
                "backups_written",
                "backups_failed",
                "backup_log_entries_written",
                "backup_log_entries_dropped",
                "backup_store_failures",
            ),
            0,
        )
        self.newest_index = 0
        self.newest_ms = 0
        if policy.keeps_log:
            raft.on_entry(self._buffer_entry)
            raft.on_restored(self._start_from_snapshot)
            raft.until_archived = self._until_archived

    async def _until_archived(self) -> None:
        index = self._last_buffered
        while self._last_archived < index:  # noqa: ASYNC110  (the archive is written at intervals)
            await asyncio.sleep(FLUSH_S / 10)

    def _start_from_snapshot(self, state: State) -> None:
        """Take the starting digest from a restored snapshot, if no entry was buffered or archived
        yet."""
        if not self._entries and not self._has_archived:
            self._digest_before = state.digest

    def _buffer_entry(self, index: int, digest: int, entry: bytes) -> None:
        self._entries.append((index, digest, entry))
        self._entries_bytes += len(entry)
        self._last_buffered = index
        if self._entries_bytes > WAITING_BYTES_MAX:
            self.counts["backup_log_entries_dropped"] += len(self._entries)
            self._entries, self._entries_bytes = [], 0
            self._gap_at = index if self._has_archived else 0

    def is_archived(self, index: int) -> bool:
        """Return whether no applied entry up to `index` still waits for the log archive."""
        return self._last_archived >= min(index, self._last_buffered)

    def gauges(self) -> dict[str, float]:
        """Return the backup gauges for `/metrics`."""
        return {
            **{f"quorate_{name}": float(count) for name, count in self.counts.items()},
            "quorate_newest_backup_index": self.newest_index,
            "quorate_newest_backup_age_seconds": self._age_s(),
            "quorate_backup_log_entries_waiting": len(self._entries),
            "quorate_backup_place_refused": any(claim.refusal for claim in self._claims.values()),
            "quorate_backup_store_files_sent": float(
                self._copies.sent_total if self._copies else 0
            ),
            "backup_failing_seconds": self._failing_s(),
        }

    def _age_s(self) -> float:
        """Return the age of the newest full backup in any destination. If there is none, return the
        time since this node started, or -1 before the first check."""
        if self.newest_ms:  # another node's clock may be ahead
            return max(0, self._clock.now_ms() - self.newest_ms) / 1000
        return self._since_s(self._began_ms) if self._has_listed else -1.0

    def _since_s(self, at_ms: int) -> float:
        return (self._clock.monotonic_ms() - at_ms) / 1000

    def _failing_s(self) -> float:
        """Return how long the longest-lasting backup problem has existed."""
        return max(self._problems.longest_s(), *(late_s for late_s, _ in self._lateness().values()))

    def warnings(self) -> list[NodeWarning]:
        """Return the current warnings for operators."""
        late = [
            NodeWarning(f"backups.late.{name}", text)
            for name, (late_s, text) in self._lateness().items()
            if late_s > 0
        ]
        return self._problems.warnings() or late  # An error already explains the lateness.

    def _lateness(self) -> dict[str, tuple[float, str]]:
        """Return (seconds late, warning) for each activity that can stall without an error."""
        policy, age_s = self._policy, self._age_s()
        silent_s = self._since_s(self._folder_responded_ms)
        sending_s = self._since_s(self._upload_started_ms) if self._is_uploading() else 0.0
        late_call_s = self._copies.store.late_seconds() if self._copies else 0.0
        return {
            "folder": (
                silent_s if silent_s > FOLDER_HUNG_S else 0.0,
                f"{policy.folder} has not answered for {silent_s:.0f} s, so no backups "
                "are being written: check the mount that it is on",
            ),
            "full": (
                max(0.0, age_s - 2 * (policy.every_s + RETRY_S)),
                f"the newest full backup is {age_s:.0f} s old, but one is due every "
                f"{policy.every_s:.0f} s: see the leader's log for the reason",
            ),
            "upload": (
                max(late_call_s, sending_s - max(UPLOAD_LATE_S, 2 * policy.store_every_s)),
                f"an upload to {mask_url_credentials(policy.store)} has been running for "
                f"{sending_s:.0f} s without finishing: check whether the store responds",
            ),
        }

    # -- lifecycle -------------------------------------------------------------------------------

    async def on_start(self) -> None:
        self.tell("go")

    async def receive(self, message: Any) -> None:
        """Run the backup loop forever. The actor receives only one message."""
        while True:
            await self.run_once()
            await asyncio.sleep(FLUSH_S)

    async def run_once(self) -> None:
        """Do whatever is due: archive the log, start an upload, or write a full backup."""
        self._folder_responded_ms = self._clock.monotonic_ms()
        if self._folder is not None and self._is_superseded(self._folder):
            await self._leave_folder()
        if generation_of(self._raft.state.epoch) < generation_of(self._raft.consensus.term):
            return  # The owner mark would name the previous generation's members.
        loop, backup_folder = asyncio.get_running_loop(), self._backup_folder()
        if backup_folder is None:
            return
        is_check_due = loop.time() >= self._check_at
        if is_check_due:
            self._check_at = loop.time() + CHECK_INTERVAL_S
            self._is_ours = await self._claim_folder(backup_folder, loop.time())
        if not self._is_ours:
            return
        if self._entries:
            await self._flush(backup_folder)
        if self._policy.store and loop.time() >= self._upload_at:
            if not self._is_uploading():  # Upload in the background, so that archiving continues.
                self._upload_task = asyncio.create_task(self._upload(backup_folder))
                self._upload_started_ms = self._clock.monotonic_ms()
                self._store_contacted_at = self._store_contacted_at or loop.time()
            self._upload_at = loop.time() + self._policy.store_every_s
        if is_check_due and await self._back_up_if_due(backup_folder, loop.time()):
            self._upload_at = 0.0

    def _is_uploading(self) -> bool:
        return self._upload_task is not None and not self._upload_task.done()

    async def on_stop(self) -> None:
        try:
            await self._archive_and_upload_rest()
        finally:
            if self._upload_task is not None:
                self._upload_task.cancel()
            self._close_store()

    async def _archive_and_upload_rest(self) -> None:
        try:
            async with asyncio.timeout(STOP_S):
                await self._finish_log()
        except OSError as error:  # a TimeoutError, if the folder hangs
            why = str(error) or f"no answer within {STOP_S:.0f} s"
            log.error(
                "while the node was stopping, its last Raft log entries could not be archived in "
                "%s: %s",
                self._policy.folder,
                why,
            )
            return
        if not (self._policy.store and self._is_ours and self._folder is not None):
            return
        try:
            async with asyncio.timeout(STOP_UPLOAD_S):
                if self._upload_task is not None:  # It may lack the last entries.
                    await asyncio.wait([self._upload_task])
                await self._upload(self._folder, prunes=False)
        except TimeoutError:
            log.error(
                "while the node was stopping, its last backup files could not be uploaded to %s "
                "within %.0f s. They are in %s, and are uploaded after the next start",
                mask_url_credentials(self._policy.store),
                STOP_UPLOAD_S,
                self._policy.folder,
            )

    async def _finish_log(self) -> None:
        backup_folder = self._backup_folder()
        if self._entries and self._is_ours and backup_folder is not None:
            await self._flush(backup_folder)
        if self._log_archive is not None:
            log_archive, self._log_archive = self._log_archive, None
            await run_in_daemon_thread(log_archive.close)

    # -- whose folder it is -----------------------------------------------------------------

    def _backup_folder(self) -> BackupFolder | None:
        if self._folder is None and self._raft.consensus.cluster_id:
            self._folder = BackupFolder(
                self._policy.folder, backup_folder_name(self._raft.consensus)
            )
        return self._folder

    def _is_superseded(self, backup_folder: BackupFolder) -> bool:
        """Return whether a failover has started a new generation, which has another folder."""
        return backup_folder.folder.name != backup_folder_name(self._raft.consensus)

    async def _leave_folder(self) -> None:
        """Start afresh in the new generation's folder. The leader writes a full backup at once."""
        if self._upload_task is not None:
            self._upload_task.cancel()
        self._close_store()
        log_archive, self._log_archive, self._folder, self._copies = (
            self._log_archive,
            None,
            None,
            None,
        )
        self._claims = {name: DestinationClaim(self._raft) for name in self._claims}
        self._is_ours = False
        self._check_at = self._upload_at = self._retry_at = self._follower_check_at = (
            self._store_contacted_at
        ) = 0.0
        self.newest_index = self.newest_ms = self._gap_at = 0
        if log_archive is not None:
            with contextlib.suppress(OSError):
                await run_in_daemon_thread(log_archive.close)

    async def _claim_folder(self, backup_folder: BackupFolder, now_s: float) -> bool:
        try:
            is_ours = await self._claim("folder", backup_folder)
        except (BackupError, OSError) as error:
            self._has_listed = True
            if self._raft.is_leader and now_s >= self._retry_at:
                self._count_failure(now_s)
            self._problems.record(
                "place",
                "neither backups nor the log archive can be written: "
                f"{self._describe_error(error)}",
            )
            return False
        self._problems.resolve("place")
        return is_ours

    def _describe_error(self, error: BackupError | OSError) -> str:
        if isinstance(error, OSError):
            return f"{self._policy.folder}: {describe_with_fix(error)}"
        return str(error)

    async def _claim(self, destination_kind: str, destination: OwnedFolder) -> bool:
        claim = self._claims[destination_kind]
        is_ours = await claim.verify(destination)
        if claim.refusal:
            self._problems.record(
                destination_kind,
                f"{destination.location} has backups of another cluster with the same id, whose "
                "data this "
                f"cluster does not have: {claim.refusal}. No backups are written or removed there "
                "until you move those away; see `quorate manual docs/run/backup.md`",
            )
        elif is_ours:
            self._problems.resolve(destination_kind)
        return is_ours

    # -- the log ---------------------------------------------------------------------------------

    async def _flush(self, backup_folder: BackupFolder) -> None:
        if self._is_superseded(backup_folder):
            return
        if self._log_archive is None:
            self._log_archive = LogArchiveWriter(backup_folder.folder)
        entries = self._entries
        self._entries, self._entries_bytes = [], 0
        try:
            if not self._has_archived:
                await self._detect_gap(backup_folder, entries[0][0])
            await run_in_daemon_thread(partial(self._log_archive.append, entries))
        except OSError as error:
            self._problems.record(
                "log",
                "the log cannot be archived for point-in-time restore: "
                f"{self._describe_error(error)}",
            )
            self._entries[:0] = entries
            self._entries_bytes = sum(len(entry) for _, _, entry in self._entries)
            return
        self._problems.resolve("log")
        self._has_archived = True
        self._last_archived = entries[-1][0]
        self.counts["backup_log_entries_written"] += len(entries)

    async def _detect_gap(self, backup_folder: BackupFolder, first: int) -> None:
        """Detect a gap between the archived log and entry `first`. Raises OSError.

        If all nodes crashed at once, the snapshot may be ahead of the archive. Digests are compared
        as well as indexes, because not every Raft entry changes the state.
        """
        index, digest = await run_in_daemon_thread(partial(last_archived, backup_folder.folder))
        if 0 < index < first - 1 and digest != self._digest_before:
            self._gap_at = first - 1

    # -- whole backups ---------------------------------------------------------------------------

    async def _back_up_if_due(self, backup_folder: BackupFolder, now_s: float) -> bool:
        """On the leader, write a full backup if one is due, and return whether it was written.
        Followers only refresh the backup age that they report."""
        leads = self._raft.is_leader
        if now_s < (
            self._retry_at if leads else self._follower_check_at
        ) or self._awaits_store_listing(now_s):
            return False
        self._follower_check_at = now_s + RETRY_S
        is_peer_writing = self._is_peer_writing()  # Ask first, or the listing may miss its file.
        try:
            newest = await self._newest(backup_folder)
            self._has_listed = True
            if newest[1]:
                self.newest_index, self.newest_ms = newest
            if await self._can_backup_wait(
                backup_folder, *newest
            ):  # another node may have written it
                self._problems.resolve("backup")
                return False
            if not leads or is_peer_writing or self._is_superseded(backup_folder):
                return False
            turns = turns_of(self._raft.consensus)
            with contextlib.nullcontext() if turns is None else turns.backing_up():
                await self._run_while_archiving(backup_folder, self._back_up(backup_folder))
        except (BackupError, OSError) as error:
            self._count_failure(now_s)
            self._problems.record(
                "backup", f"the full backup could not be written: {self._describe_error(error)}"
            )
            return False
        return True

    def _is_peer_writing(self) -> bool:
        """Return whether a former leader is writing the backup that is due. That no longer counts
        once the next one is due too, because that node's folder may hang."""
        statuses = snapshot_statuses(self._raft.consensus).values()
        is_in_time = self._age_s() < 2 * self._policy.every_s
        return is_in_time and any(status.is_backing_up for status in statuses)

    async def _newest(self, backup_folder: BackupFolder) -> tuple[int, int]:
        """Return the log index and time of the newest full backup by any node, or zeros.

        A backup dated in the future came from a wrong clock. It counts only if no entry was applied
        since.
        """
        backups = [
            (full.index, full.created_ms)
            for full in await run_in_daemon_thread(backup_folder.full_backups)
        ]
        if self._copies is not None:
            backups.append(self._copies.newest)
        now_ms, applied = self._clock.now_ms(), self._raft.applied_index
        return max(
            (backup for backup in backups if backup[1] <= now_ms or backup[0] >= applied),
            default=(0, 0),
        )

    async def _can_backup_wait(
        self, backup_folder: BackupFolder, index: int, created_ms: int
    ) -> bool:
        """Return whether the next full backup can wait. It cannot if the archived log has a later
        gap.

        If the leader lacks history that the newest backup has, it waits one more period, because
        that backup and the log are worth more. If the leader has history that the backup lacks, it
        does not wait.
        """
        policy = self._policy
        every_ms, age_ms = policy.every_s * 1000, self._clock.now_ms() - created_ms
        is_recent = age_ms < every_ms
        if index < self._gap_at or not (index and policy.with_history and self._raft.is_leader):
            return is_recent and index >= self._gap_at
        backup_ranges = await run_in_daemon_thread(
            partial(self._history_ranges_in, backup_folder, index, created_ms)
        )
        local_ranges = [*complete_ranges(index, self._source.history.missing_ranges(index))]
        if backup_ranges is None or is_recent:
            return is_recent and not (
                backup_ranges is not None and subtract_ranges(local_ranges, backup_ranges)
            )
        return (
            policy.keeps_log
            and age_ms < 2 * every_ms
            and bool(subtract_ranges(backup_ranges, local_ranges))
        )

    def _history_ranges_in(
        self, backup_folder: BackupFolder, index: int, created_ms: int
    ) -> IndexRanges | None:
        """Return the log ranges whose finished jobs a full backup contains, or None if unknown."""
        path = backup_folder.path_for(index, created_ms)
        if path.exists():
            return backup_folder.history_ranges.of(path.name)
        try:
            return None if self._copies is None else self._copies.history_ranges.of(path.name)
        except Exception:  # Storage libraries raise their own exceptions. `_upload` reports them.
            return None

    def _awaits_store_listing(self, now_s: float) -> bool:
        """Return whether to wait for the store's list of backups, which may be newer than the local
        folder's. The wait is limited to RETRY_S."""
        has_listing = self._copies is not None and self._copies.is_listed
        return (
            self._is_uploading() and not has_listing and now_s - self._store_contacted_at < RETRY_S
        )

    def _count_failure(self, now_s: float) -> None:
        self.counts["backups_failed"] += 1
        self._retry_at = now_s + RETRY_S

    async def _run_while_archiving(
        self, backup_folder: BackupFolder, work: Coroutine[Any, Any, None]
    ) -> None:
        """Run `work` while continuing to archive the log. A gap would force another full backup."""
        task = asyncio.create_task(work)
        try:
            while not (await asyncio.wait((task,), timeout=FLUSH_S))[0]:
                self._folder_responded_ms = self._clock.monotonic_ms()
                if self._entries:
                    await self._flush(backup_folder)
            task.result()
        finally:
            task.cancel()

    async def _back_up(self, backup_folder: BackupFolder) -> None:
        now_ms, policy = self._clock.now_ms(), self._policy
        await run_in_daemon_thread(backup_folder.prepare)
        backup = await create_backup(
            self._source, self._raft.state, now_ms, with_history=policy.with_history
        )
        index = backup.manifest.index
        await run_in_daemon_thread(
            partial(write_file, backup, backup_folder.path_for(index, now_ms))
        )
        self.newest_index, self.newest_ms = index, now_ms
        self.counts["backups_written"] += 1
        pruned = await run_in_daemon_thread(partial(backup_folder.prune, policy.keep))
        self._problems.resolve("backup")
        log.info("backup at log index %d written; %d old files removed", index, len(pruned))

    # -- the second place ------------------------------------------------------------------------

    async def _upload(self, backup_folder: BackupFolder, *, prunes: bool = True) -> None:
        """Close the current log archive file, and upload the folder's new files to the store."""
        failure = "backups cannot be uploaded to"
        try:
            if self._log_archive is not None:
                await run_in_daemon_thread(self._log_archive.close)
            copies = await self._connect_store(backup_folder)
            if not await self._claim("store", copies.store):
                return
            await run_in_daemon_thread(lambda: copies.send(backup_folder.folder))
            leads, keep = self._raft.is_leader, self._policy.keep
            if prunes:
                failure = "old backups cannot be deleted from"
                await run_in_daemon_thread(
                    lambda: copies.prune(backup_folder.folder, keep, leads=leads)
                )
            self._problems.resolve("sending")
        except Exception as error:  # Each storage library raises its own exceptions.
            self._close_store()
            self.counts["backup_store_failures"] += 1
            store = mask_url_credentials(self._policy.store)
            self._problems.record(
                "sending",
                f"{failure} {store}: {describe_error(error)}; check the "
                "store, its address and the credentials",
            )

    def _close_store(self) -> None:
        self._is_connected = False
        if self._copies is not None:
            self._copies.store.close()

    async def _connect_store(self, backup_folder: BackupFolder) -> BackupUploader:
        """Return the store's client. Reconnect after a failure, because a library may keep a dead
        connection."""
        if self._copies is None or not self._is_connected:
            address = f"{self._policy.store.rstrip('/')}/{backup_folder.folder.name}"
            # This blocks if the host is down.
            store = await run_in_daemon_thread(lambda: ObjectStoreFolder(address))
            self._copies = self._copies or BackupUploader(store)
            self._copies.store = store
            self._is_connected = True
        return self._copies


class _FolderStatus(NamedTuple):
    mark: FolderOwner | None
    last_index: int


class DestinationClaim:
    """Checks that one backup destination belongs to this cluster (see
    `cluster.backup.layout_and_retention`). Write or delete there only right after `verify`
    has returned True.

    The destination's contents are compared with the entries that this node has applied. The node
    may be lagging, so before it refuses a destination, it catches up as for a linearizable read.
    Backups that are still ahead of it then belong to another cluster.

    `refusal` explains why the destination belongs to another cluster, and is otherwise empty. A
    destination stays refused until it is emptied or its owner mark changes, even if this cluster's
    log grows past its backups.
    """

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._is_ours = False
        self._refused: _FolderStatus | None = None
        self.refusal = ""

    async def verify(self, destination: OwnedFolder) -> bool:
        """Return whether the destination is this cluster's. If so, update its owner mark where
        needed. Errors from the destination propagate."""
        status = await run_in_daemon_thread(lambda: self._read_status(destination))
        if not await self._decide(status):
            self._is_ours = False
            return False
        self._is_ours, self._refused, self.refusal = True, None, ""
        local_owner = self._local_owner()
        if local_owner.has_news_for(status.mark):
            await run_in_daemon_thread(lambda: destination.put_mark(encode_owner(local_owner)))
        return True

    def _read_status(self, destination: OwnedFolder) -> _FolderStatus:
        data = destination.mark()
        mark = decode_owner(data, destination.location) if data is not None else None
        if self._is_ours and mark is not None:
            return _FolderStatus(mark, 0)
        return _FolderStatus(mark, destination.reach(exact=mark is None))

    async def _decide(self, status: _FolderStatus) -> bool:
        if not self._local_owner().folders:
            return False  # A new cluster does not know its members' data folders yet.
        if self._refused is not None and status.last_index and status.mark == self._refused.mark:
            return False
        if not self._refusal_reason(status):
            return True
        try:
            await self._raft.read_index(CLAIM_READ_TIMEOUT_MS)
        except ReadError:
            return False  # Undecided for now.
        refusal = self._refusal_reason(status)
        if refusal:
            self._refused, self.refusal = status, refusal
        return not refusal

    def _refusal_reason(self, status: _FolderStatus) -> str:
        return ownership_conflict(
            status.mark, status.last_index, self._local_owner(), self._raft.applied_index
        )

    def _local_owner(self) -> FolderOwner:
        epoch, folders = self._raft.folders()
        return FolderOwner(epoch, tuple(sorted(folders)))


@dataclass(frozen=True)
class _Problem:
    since_ms: int
    why: str


class OngoingProblems:
    """The ongoing problems, by name. Each is logged once and shown as a warning while it lasts.

    `now_ms` is a monotonic clock. `notify` is called once with each new reason.
    """

    def __init__(self, now_ms: Callable[[], int], notify: Callable[[str], None]) -> None:
        self._now_ms = now_ms
        self._notify = notify
        self._open: dict[str, _Problem] = {}

    def record(self, name: str, why: str) -> None:
        """Record that a problem occurred. If its reason has changed, it keeps its start time."""
        previous = self._open.get(name)
        if previous is None or previous.why != why:
            since_ms = self._now_ms() if previous is None else previous.since_ms
            self._open[name] = _Problem(since_ms, why)
            self._notify(why)

    def resolve(self, name: str) -> None:
        self._open.pop(name, None)

    def warnings(self) -> list[NodeWarning]:
        """Return the reason for each ongoing problem."""
        return [NodeWarning(f"backups.{name}", each.why) for name, each in self._open.items()]

    def longest_s(self) -> float:
        """Return how long the oldest problem has lasted, or 0 if there is none."""
        oldest = min((one.since_ms for one in self._open.values()), default=None)
        return 0.0 if oldest is None else max(0, self._now_ms() - oldest) / 1000
