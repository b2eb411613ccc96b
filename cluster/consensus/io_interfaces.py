"""The I/O interfaces of a Raft node, which a simulation can replace.

`RealHost` provides sockets, a disk thread, threads for slow calls and a forked child. The clock and
random numbers are replaced in `pysyncobj_patches.py`, because pysyncobj reads them as module
globals.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from typing import Protocol

from .counters import RaftCounters
from .log.disk_writer_thread import Disk, DiskThread
from .log.file_system_interface import OS_FILES, FileSystem
from .log.segments import JournalBatch, SegmentFiles
from .network.mesh import Mesh, MessageReceived, RaftNetwork
from .public_types import ConsensusConfig
from .snapshots.forked_child import BackgroundWork, ForkedChild

OnDurable = Callable[[JournalBatch, float, int, int], None]


class HostNetwork(RaftNetwork, Protocol):
    """The network as `Consensus` uses it: `RaftNetwork` plus start, stop and peer status."""

    # Given a peer's id, data folder id and incarnation, returns the reason to reject it, or "".
    reason_to_refuse: Callable[[str, str, str | None], str]
    # Handles a message that needs no run of the core; returns False for any other message.
    note: Callable[[MessageReceived], bool]
    # Called once all messages from one socket read are in the inbox.
    arrived: Callable[[], None]

    def bind(self) -> None: ...
    def release(self) -> None: ...
    def identify(self, cluster_id: bytes, folder_id: str) -> None:
        """Set the ids that this node presents to peers. Call this before `start()`."""

    async def introduce(self) -> bytes:
        """Ask an existing member for the cluster id. A joining node calls this."""

    async def start(self) -> None: ...
    async def close(self) -> None: ...
    def abort(self) -> None: ...
    def meta(self, peer: str) -> dict[str, str]: ...
    def last_contact_ms(self, peer: str) -> float | None: ...
    def may_be_too_old(self, peer: str) -> bool: ...


class HostDisk(Disk, Protocol):
    def collect(self) -> None:
        """Report a write with `awaits_peers`: now if it is durable, and otherwise when it is."""

    def abandon(self) -> Future[None]: ...


class BackgroundRunner(Protocol):
    """Runs work on a frozen copy of the state, such as a forked child, while the loop continues."""

    async def run(self, work: BackgroundWork) -> None: ...
    def kill(self) -> None: ...


class RaftHost(Protocol):
    timer_s: float  # The timer interval while the node has work in progress.
    storage: FileSystem

    def open_network(
        self,
        config: ConsensusConfig,
        key: bytes,
        counters: RaftCounters,
        wake: Callable[[], None],
    ) -> HostNetwork: ...

    def open_disk(
        self, files: SegmentFiles, on_durable: OnDurable, on_error: Callable[[str], None]
    ) -> HostDisk: ...

    async def offload[T](self, job: Callable[[], T]) -> T:
        """Run a slow call without blocking the event loop."""

    def background_runner(self) -> BackgroundRunner: ...


class RealHost:
    timer_s = 0.02
    storage: FileSystem = OS_FILES

    def open_network(
        self,
        config: ConsensusConfig,
        key: bytes,
        counters: RaftCounters,
        wake: Callable[[], None],
    ) -> HostNetwork:
        return Mesh(config, key, counters, wake)

    def open_disk(
        self, files: SegmentFiles, on_durable: OnDurable, on_error: Callable[[str], None]
    ) -> HostDisk:
        post = asyncio.get_running_loop().call_soon_threadsafe
        return DiskThread(files, post, on_durable, on_error)

    async def offload[T](self, job: Callable[[], T]) -> T:
        return await asyncio.to_thread(job)

    def background_runner(self) -> BackgroundRunner:
        return ForkedChild()
