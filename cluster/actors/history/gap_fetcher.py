"""Fills gaps in this node's history from the other members, at a limited rate.

The fetcher runs on every node and sleeps while the history is complete. It requests one chunk
("piece") at a time, and verifies and writes it before the next. If a member fails, lacks the chunk
or sends damaged data, the fetcher tries the next member. Progress is stored with each chunk, so
fetching resumes after a restart. A range that no member has is logged once and retried
periodically.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, Protocol

from msgspec import Struct

from cluster.actors.actor import Actor
from cluster.consensus import PeerStatus
from cluster.history import History, HistoryError
from cluster.history.step_journals import Buffer
from cluster.history.transfer.gaps import LogCursor, complete_ranges, overlaps, total_entries
from cluster.history.transfer.transfer_message import TransferCodec, TransferMessageError
from cluster.raft_state import RaftState
from cluster.startup.consensus_settings import api_url
from cluster.utils.node_warning import NodeWarning

log = logging.getLogger("quorate.fetcher")

RETRY_FIRST_S, RETRY_MAX_S = 1.0, 60.0
BUSY_RETRY_S = 1.0
REQUEST_TIMEOUT_S = 15.0
READ_TIMEOUT_S = 5.0  # A caller of the API is waiting.
ROW_BYTES = 100  # For rate limiting, a row counts as at least this size, even if compressed.
BUSY_MAX = 120  # After this many "busy" responses in a row, try another member.
DAMAGED_MAX = 3  # After this many damaged chunks in a row, try another member.

Activity = Literal["complete", "waiting", "fetching", "unavailable"]
TransferRange = tuple[LogCursor, int]  # A range: its start position and its last log index.


class PeerRequestError(Exception):
    """A request to another member failed."""


class PeerHistoryError(PeerRequestError):
    """The peer has answered, but its history could not be read or copied."""


class PeerBusyError(PeerRequestError):
    """The other member is busy. Retry later."""


class MemberHistory(Struct):
    """The part of the history that a member holds. `gaps` are (first, last) log indexes."""

    cluster_id: str
    complete_to: int
    gaps: list[tuple[int, int]]


class ReportedGaps(NamedTuple):
    """The gaps that a member last reported, and the cluster's members at that time."""

    gaps: list[tuple[int, int]]
    members: frozenset[str]


class PeerHistorySource(Protocol):
    """The client for requests to other members. Methods may raise PeerRequestError, and the caller
    sets the timeouts."""

    async def held(self, base_url: str) -> MemberHistory: ...

    async def fetch_message(
        self, base_url: str, start: LogCursor, last_index: int, since_ms: int
    ) -> Buffer: ...

    async def read(self, base_url: str, request: bytes) -> Buffer: ...

    async def close(self) -> None:
        """Close the connections. The next request reopens them."""


class HistoryGapFetcher(Actor):
    """The actor that fetches missing history. `bytes_per_second=0` disables fetching."""

    name = "fetcher"

    def __init__(
        self,
        raft: RaftState,
        history: History,
        source: PeerHistorySource,
        secret: str | None,
        bytes_per_second: float,
        accepted_secret: str | None = None,
    ) -> None:
        super().__init__()
        self._raft = raft
        self._history = history
        self._source = source
        self._secret = secret
        self._accepted_secret = accepted_secret
        self._bytes_per_second = bytes_per_second
        self._retry_s = RETRY_FIRST_S
        self._not_before_s = 0.0
        self._logged_unavailable = False
        self._reported_gaps: dict[str, ReportedGaps] = {}
        self.activity: Activity = "complete" if history.is_complete else "waiting"
        self.source_id = ""  # the member that is being asked
        self.last_error = ""
        self.counts = dict.fromkeys(("pieces_fetched", "pieces_refused", "sources_failed"), 0)
        history.on_gap(self.wake)

    def gauges(self) -> dict[str, float]:
        """Return the fetcher's counters for `/metrics`."""
        return {f"history_{name}": float(count) for name, count in self.counts.items()}

    @property
    def cluster_id(self) -> str:
        return self._raft.consensus.cluster_id

    def transfer_codec(self) -> TransferCodec:
        """Return the codec that adds and verifies the digest of transferred history chunks."""
        return TransferCodec(self.cluster_id, self._secret, self._accepted_secret)

    async def history_of(self, peer: PeerStatus) -> MemberHistory:
        """Ask a member which history it holds. Raises PeerRequestError. The caller sets the
        timeout."""
        if not (peer.connected and "http" in peer.meta):
            raise PeerRequestError("the member is not connected, so it cannot be reached")
        member_history = await self._source.held(api_url(peer.meta))
        if member_history.cluster_id != self.cluster_id:
            raise PeerRequestError("the node at that address is not a member of this cluster")
        self._reported_gaps[peer.id] = ReportedGaps(member_history.gaps, self._members())
        return member_history

    async def read_from(self, peer: PeerStatus, request: bytes) -> Buffer:
        """Have a member run an encoded `HistoryRead`. Raises PeerRequestError or TimeoutError."""
        if not (peer.connected and "http" in peer.meta):
            raise PeerRequestError("the member is not connected, so it cannot be reached")
        async with asyncio.timeout(READ_TIMEOUT_S):
            return await self._source.read(api_url(peer.meta), request)

    def known_to_lack(self, member_id: str) -> list[tuple[int, int]]:
        """Return the history gaps that a member last reported, or [] if any member has left since.

        While no member has left, anything that it fetched later is still available from its
        source.
        """
        reported = self._reported_gaps.get(member_id)
        return reported.gaps if reported is not None and reported.members <= self._members() else []

    def _members(self) -> frozenset[str]:
        return frozenset(peer.id for peer in self._raft.consensus.peers())

    def warnings(self) -> list[NodeWarning]:
        """Return a warning while the history has gaps."""
        entries = total_entries(self._history.gaps)
        if not entries:
            return []
        status_text = {
            "fetching": f"they are being fetched from {self.source_id or 'the other members'}",
            "unavailable": "no reachable member has them",
        }.get(self.activity, "they wait to be fetched from the other members")
        if not self._bytes_per_second:
            status_text = "history_fetch_mb_per_second is 0, so they are not fetched"
        elif self.last_error and self.activity != "fetching":
            status_text += f" (the last attempt failed: {self.last_error})"
        return [
            NodeWarning(
                "history.gaps",
                f"this node's history lacks the finished jobs of {entries} log entries; "
                f"{status_text}",
            )
        ]

    # -- lifecycle -------------------------------------------------------------------------------

    async def on_start(self) -> None:
        # Flush, so that the file records how far it is complete and other members can fetch from
        # it.
        with contextlib.suppress(HistoryError):
            await self._history.flushed(self._raft.applied_index)
        self.wake()

    async def on_stop(self) -> None:
        self.source_id = ""
        await self._source.close()

    def wake(self) -> None:
        """Check for gaps now."""
        self.tell("check")

    async def receive(self, message: Any) -> None:
        self._cancel_timer()
        if self._history.gaps:
            await self._history.exchange.drop_expired_gaps(self._history.retention_cutoff_ms())
        if not self._history.gaps:
            self.activity = "complete"
            return
        if self.activity == "complete" or not self._bytes_per_second:
            self.activity = "waiting"
        if not self._bytes_per_second:
            return
        # A node catches up with the log before it fetches old history.
        progress = not self._raft.caught_up or await self._round()
        if self._history.gaps:
            self._retry_s = RETRY_FIRST_S if progress else min(2 * self._retry_s, RETRY_MAX_S)
            self._call_in(self._retry_s, self.wake)
            return
        self.activity, self._retry_s, self._logged_unavailable = "complete", RETRY_FIRST_S, False
        self.last_error = ""
        log.info("the job history is complete: %s", self._fetched_text())

    # -- a round ---------------------------------------------------------------------------------

    async def _round(self) -> bool:
        """Ask every member once, followers first. Return True if anything was fetched."""
        peers = sorted(self._raft.consensus.peers(), key=self._is_leader)
        fetched = answered = 0
        for peer in peers:
            if not (peer.connected and "http" in peer.meta):
                continue
            self.source_id = peer.id
            try:
                fetched += await self._fetch_from(peer)
                answered += 1
            except (PeerRequestError, HistoryError, TimeoutError) as error:
                self.counts["sources_failed"] += 1
                self.last_error = f"{peer.id}: {str(error) or 'no answer in time'}"
                log.info("the job history could not be fetched from %s", self.last_error)
            finally:
                self.source_id = ""
            if not self._history.gaps:
                break
        self.activity = "waiting"
        if answered == len(peers) and self._history.gaps:
            self.activity = "unavailable"
            self._log_unavailable()
        return bool(fetched)

    def _is_leader(self, peer: PeerStatus) -> bool:
        return peer.id == self._raft.leader_id

    async def _fetch_from(self, peer: PeerStatus) -> int:
        """Fetch all missing history that one member holds. Return the number of chunks."""
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            member_history = await self.history_of(peer)
        base_url, chunk_count = api_url(peer.meta), 0
        for start, last_index in self._fetchable_ranges(member_history):
            chunk_count += await self._fetch_range(base_url, start, last_index)
        return chunk_count

    def _fetchable_ranges(self, member_history: MemberHistory) -> Sequence[TransferRange]:
        ranges = list(complete_ranges(member_history.complete_to, member_history.gaps))
        return [fetch_range for gap in self._history.gaps for fetch_range in overlaps(gap, ranges)]

    async def _fetch_range(self, base_url: str, start: LogCursor, last_index: int) -> int:
        """Fetch one contiguous range chunk by chunk. Return the number of chunks."""
        chunk_count = damaged = busy = 0
        since_ms = self._history.retention_cutoff_ms()
        self.activity = "fetching"
        while start.entry <= last_index:
            await self._wait_for_rate_limit()
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    message = await self._source.fetch_message(
                        base_url, start, last_index, since_ms
                    )
                stored = await self._history.exchange.store_message(
                    self.transfer_codec(), start, message
                )
            except PeerBusyError as error:
                self._charge_rate_limit(BUSY_RETRY_S)
                busy += 1
                if busy == BUSY_MAX:
                    raise PeerRequestError(str(error)) from error
                continue
            except TransferMessageError:
                self.counts["pieces_refused"] += 1
                damaged += 1
                if damaged == DAMAGED_MAX:
                    raise
                continue
            chunk_count, damaged, busy = chunk_count + 1, 0, 0
            self.counts["pieces_fetched"] += 1
            self._charge_rate_limit(
                max(len(message), stored.rows * ROW_BYTES) / self._bytes_per_second
            )
            del message  # This frees its temporary file before the wait for the rate limit.
            start = stored.end
        return chunk_count

    # -- pace ------------------------------------------------------------------------------------

    async def _wait_for_rate_limit(self) -> None:
        """Wait until the rate limit allows the next request."""
        wait_s = self._not_before_s - asyncio.get_running_loop().time()
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    def _charge_rate_limit(self, seconds: float) -> None:
        now_s = asyncio.get_running_loop().time()
        self._not_before_s = max(self._not_before_s, now_s) + seconds

    # -- telling ---------------------------------------------------------------------------------

    def _fetched_text(self) -> str:
        counts = self._history.exchange.counts
        return f"{counts['rows_fetched']} jobs in {counts['bytes_fetched']} bytes were fetched"

    def _log_unavailable(self) -> None:
        if self._logged_unavailable:
            return
        self._logged_unavailable = True
        ranges = ", ".join(f"{gap.first_index} to {gap.last_index}" for gap in self._history.gaps)
        log.warning(
            "no member has the finished jobs of log entries %s, so they are missing from the "
            "history",
            ranges,
        )
