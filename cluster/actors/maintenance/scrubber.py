"""Removes the bytes of erased data from this node's disk. Runs on every member.

An erasure removes data from the state and the history. The bytes stay in the log, in snapshots, in
scratch files and in unused parts of the history file, until a *scrub* has replaced those.

Only the end of a scrub is recorded. After a crash the scrub starts again, and every step can be
repeated. The log comes first, because a replay would write the erased jobs to the other files.

A scrub starts when no erasure has arrived for 5 seconds, and after a minute at most. A scrub for
requests that matched nothing delays only further such requests. A member waits up to an hour for
another voter's turn, and a leader waits up to 10 minutes for a slow follower. A failed step is
repeated after 10 seconds, with a backoff of up to an hour. Every new data folder is scrubbed once.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from cluster.actors.actor import Actor
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.consensus import ReadError, SnapshotError
from cluster.consensus.log.file_system_interface import OS_FILES, write_atomically
from cluster.consensus.log_scrub import LogScrub
from cluster.consensus.read_only_views import log_scrub_of
from cluster.history import History, HistoryError
from cluster.history.unused_bytes import UnusedBytesWiper
from cluster.machine.cold_fields import unshare_values
from cluster.machine.reducers.erasures.views import erasures, last_request
from cluster.raft_state import RaftState
from quorate.wire import decoders

log = logging.getLogger("quorate.scrub")

MARK_FILE = "scrubbed.json"
INTERVAL_S = 3_600.0  # between the starts of two scrubs
QUIET_S = 5.0  # Erasures that follow each other this closely share a scrub.
QUIET_ROUNDS_MAX = 12
RETRY_S = 10.0  # It doubles with each failure, up to INTERVAL_S.
READ_TIMEOUT_MS = 5_000
POLL_S = 1.0
PAUSE_FACTOR = 3.0  # the pause after a step in the history file, as a multiple of its duration


class ScrubMark(msgspec.Struct, frozen=True):
    """The last erasure that a data folder is clean of. A restore or a split changes the ids."""

    cluster_id: str
    folder_id: str
    clean_to: int = 0
    requests_clean_to: int = 0
    clean_ms: int = 0


class Scrubber(Actor):
    """Runs a scrub after each erasure, and after each request that has erased nothing."""

    name = "scrubber"
    _log_scrub: LogScrub

    def __init__(
        self,
        raft: RaftState,
        proposer: Proposer,
        history: History,
        ready: ReadyQueues,
        clock: Clock,
        data: Path,
        is_archived: Callable[[int], bool],
    ) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        self._history = history
        self._ready = ready
        self._clock = clock
        self._mark_path = data / MARK_FILE
        self._is_archived = is_archived
        self._started_s = -math.inf
        self._started_for_erasure_s = -math.inf
        raft.on_effects(lambda effects, index: self._wake(), "erasures_changed")
        raft.on_restored(lambda state: self._wake())

    def _wake(self) -> None:
        if log_scrub_of(self._raft.consensus) is not None:
            self.tell("erasure")

    async def on_start(self) -> None:
        if (log_scrub := log_scrub_of(self._raft.consensus)) is None:
            return  # A node of the test kit has no files.
        self._log_scrub = log_scrub
        log_scrub.reports.propose_entry = self._propose_entry
        self._report(self._read_mark())
        self._wake()

    def _propose_entry(self) -> None:
        if self._raft.is_leader:
            self._proposer.tick()

    def _due(self) -> ScrubMark:
        """Return the mark that a scrub would earn if it started now."""
        consensus = self._raft.consensus
        state = self._raft.state
        return ScrubMark(
            cluster_id=consensus.cluster_id,
            folder_id=consensus.folder_id,
            clean_to=erasures(state).last_number,
            requests_clean_to=last_request(state).number,
        )

    def _read_mark(self) -> ScrubMark:
        consensus = self._raft.consensus
        empty = ScrubMark(consensus.cluster_id, consensus.folder_id)
        try:
            mark = decoders.decode(self._mark_path.read_bytes(), type=ScrubMark)
        except OSError, msgspec.MsgspecError:
            return empty
        return mark if ScrubMark(mark.cluster_id, mark.folder_id) == empty else empty

    def _report(self, mark: ScrubMark) -> None:
        reports = self._log_scrub.reports
        reports.clean_to = mark.clean_to
        reports.requests_clean_to = mark.requests_clean_to
        reports.clean_ms = mark.clean_ms
        reports.activity = ""

    async def _pause(self, activity: str, seconds: float = POLL_S) -> None:
        self._log_scrub.reports.activity = activity
        await asyncio.sleep(seconds)

    async def receive(self, message: Any) -> None:
        reports = self._log_scrub.reports
        due = self._due()
        if due.clean_to <= reports.clean_to and due.requests_clean_to <= reports.requests_clean_to:
            return
        await self._until_due()
        await self._raft.between_entries()
        await self._scrub(self._due(), self._raft.applied_index)
        log.info("this node's data folder is clean up to erasure %d", reports.clean_to)

    async def _until_due(self) -> None:
        loop = asyncio.get_running_loop()
        while (left_s := self._next_start_s() - loop.time()) > 0:
            activity = f"waiting {math.ceil(left_s / 60)} min for its next hourly scrub"
            await self._pause(activity, min(left_s, QUIET_S))
        while not await self._catch_up():
            await self._pause("waiting to catch up with a leader")
        for _ in range(QUIET_ROUNDS_MAX):
            due = self._due()
            await self._pause("starting", QUIET_S)
            if due == self._due():
                break
        self._started_s = loop.time()
        if self._has_new_erasure():
            self._started_for_erasure_s = self._started_s

    def _has_new_erasure(self) -> bool:
        """Earlier releases stored a request that matched nothing as an empty erasure."""
        table = erasures(self._raft.state)
        clean_to = self._log_scrub.reports.clean_to
        if clean_to < table.evicted_to:
            return True
        return any(row.id_count or row.deletes_tenant for row in table.after(clean_to))

    def _next_start_s(self) -> float:
        """A scrub for requests that matched nothing does not delay that of erased data."""
        last_s = self._started_for_erasure_s if self._has_new_erasure() else self._started_s
        return last_s + INTERVAL_S

    async def _catch_up(self) -> bool:
        try:
            await self._raft.read_index(READ_TIMEOUT_MS)
        except ReadError:
            return False
        return True

    async def _scrub(self, mark: ScrubMark, index: int) -> None:
        stages: list[Callable[[], Any]] = [
            lambda: self._log_scrub.run(index, self._is_archived),
            lambda: self._scrub_history(mark.clean_to),
            self._scrub_scratch_files,
            self._until_damaged_files_are_gone,
            lambda: self._record(mark),
        ]
        retry_s = RETRY_S
        while stages:
            try:
                await stages[0]()
            except (SnapshotError, HistoryError, OSError) as error:
                log.warning("the scrub has failed, and continues in %.0f s: %s", retry_s, error)
                await self._pause(f"failed, and will try again: {error}", retry_s)
                retry_s = min(2 * retry_s, INTERVAL_S)
            else:
                del stages[0]

    async def _record(self, mark: ScrubMark) -> None:
        mark = msgspec.structs.replace(mark, clean_ms=self._clock.now_ms())
        text = msgspec.json.encode(mark)
        await asyncio.to_thread(write_atomically, OS_FILES, self._mark_path, text)
        self._report(mark)

    async def _scrub_history(self, number: int) -> None:
        history = self._history
        await self._log_scrub.until(
            lambda: history.erased_to >= number, "removing the jobs from the history"
        )
        # The leader may have pruned a job, and so not erased it, that this member still has.
        self._log_scrub.reports.activity = "removing expired jobs from the history"
        now_ms = max(self._clock.now_ms(), self._raft.state.now_ms)
        await history.delete_expired(self._raft.applied_index, now_ms)
        wiper = UnusedBytesWiper(history.path, history.pruner.space)
        loop = asyncio.get_running_loop()
        async with self._log_scrub.turn("clearing the history file"):
            while not wiper.is_done:
                began_s = loop.time()
                # The history waits for its search thread before it closes the file.
                has_worked = await history.search(lambda store: wiper.step())
                pause_s = PAUSE_FACTOR * (loop.time() - began_s)
                if has_worked:
                    await self._pause("clearing the history file", min(pause_s, POLL_S))
                else:
                    activity = "waiting for a reader of the history, or for free disk space"
                    await self._pause(activity, pause_s + POLL_S)

    async def _scrub_scratch_files(self) -> None:
        raft = self._raft
        spiller = raft.spiller
        async with self._log_scrub.turn("rewriting scratch files"):
            await self._unshare_values()
            await spiller.retire_files()
            await spiller.empty_retired_files(lambda: raft.state)
        wait_s = POLL_S
        while spiller.has_retired_files:
            await self._pause("waiting for work in progress to release a scratch file", wait_s)
            wait_s = min(2 * wait_s, INTERVAL_S)
            await self._drop_stale_entries()
            await spiller.empty_retired_files(lambda: raft.state)

    async def _drop_stale_entries(self) -> None:
        slicer = TimeSlicer(self._clock, self._raft.fork_brake)
        await self._raft.between_entries()
        for _ in self._ready.drop_stale():
            await slicer.step()
            await self._raft.between_entries()

    async def _unshare_values(self) -> None:
        raft = self._raft
        slicer = TimeSlicer(self._clock, raft.fork_brake)
        await raft.between_entries()
        state = raft.state
        for loaded_bytes in unshare_values(state):
            raft.spiller.note_added(state, loaded_bytes)
            await slicer.step()
            await raft.between_entries()
            if raft.state is not state:
                return  # A state from a snapshot shares nothing with erased jobs.

    async def _until_damaged_files_are_gone(self) -> None:
        """Wait for the operator, because such a file may be the last copy of other jobs."""
        path = self._history.path
        pattern = f"{path.name}.damaged-*"
        while await asyncio.to_thread(lambda: any(path.parent.glob(pattern))):
            await self._pause(f"waiting for you to delete {path.parent / pattern}")
