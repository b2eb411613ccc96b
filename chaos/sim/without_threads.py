"""Runs a node's real Raft connections, journal and history without threads or sockets."""

import asyncio
import functools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from chaos.sim.raft.host import Pace, SimAside, SimDisk
from cluster.consensus import ConsensusConfig
from cluster.consensus.counters import RaftCounters
from cluster.consensus.io_interfaces import OnDurable
from cluster.consensus.log.file_system_interface import OpenMode, OsFileSystem
from cluster.consensus.log.segments import SegmentFiles
from cluster.consensus.network.listener import split_address
from cluster.consensus.network.mesh import Mesh
from cluster.consensus.network.peer_connection import PeerLink
from cluster.history import History
from cluster.history.background_writer import BATCH_WAIT_SECONDS
from quorate.system.parent_only_descriptors import PARENT_ONLY_LOCKS
from quorate.testing.simulation.patch_running_loop import SimulatedLoop


class MemoryMesh(Mesh):
    """The real Raft connections, with a listener on the in-memory network."""

    def bind(self) -> None:
        self._listener = cast(Any, SimpleNamespace(start=self._listen, release=lambda: None))

    def _listen(self, welcome: object) -> None:
        loop = cast(SimulatedLoop, asyncio.get_running_loop())
        listening = loop.network.listen(self._accept, *split_address(self._config.listen))
        self._listener.release = functools.cache(listening.close)  # type: ignore[method-assign]

    def _accept(self) -> PeerLink:
        link = PeerLink(self, self._key, None)
        self._pending.add(link, "")
        return link


class OpenFiles(OsFileSystem):
    """Remembers its descriptors, so that a crash closes them."""

    def __init__(self) -> None:
        self._descriptors: set[int] = set()

    def open(self, path: Path, how: OpenMode) -> int:
        self._descriptors.add(descriptor := super().open(path, how))
        return descriptor

    def close(self, descriptor: int) -> None:
        PARENT_ONLY_LOCKS.discard(descriptor)  # Or a fork would lose the next file with its number.
        if descriptor in self._descriptors:
            self._descriptors.remove(descriptor)
            super().close(descriptor)

    def unlock(self, descriptor: int) -> None:
        self.close(descriptor)

    def close_all(self) -> None:
        for descriptor in [*self._descriptors]:
            self.close(descriptor)


class MemoryHost:
    """The `Host` of a node's consensus. Its disk and its slow calls take virtual time."""

    timer_s = 0.02

    def __init__(self, pace: Pace) -> None:
        self.storage = OpenFiles()
        self.pace = pace

    def open_network(
        self, config: ConsensusConfig, key: bytes, counters: RaftCounters, wake: Callable[[], None]
    ) -> Mesh:
        return MemoryMesh(config, key, counters, wake)

    def open_disk(
        self, files: SegmentFiles, on_durable: OnDurable, on_error: Callable[[str], None]
    ) -> SimDisk:
        return SimDisk(self.pace, files, lambda parts: None, on_durable, on_error)

    async def offload[T](self, job: Callable[[], T]) -> T:
        await asyncio.sleep(self.pace.draw(self.pace.call_s))
        return job()

    def background_runner(self) -> SimAside:
        return SimAside(self.pace)


class _NoWork(Exception):
    """Leaves the writer's loop where its thread would wait."""


class LoopHistory(History):
    """The real history file, whose writer runs on the event loop instead of in a thread."""

    def _start_threads(self) -> None:
        self._changed.notify = self._plan  # type: ignore[method-assign]
        self._timer: asyncio.TimerHandle | None = None

    def _join_writer(self) -> None:
        self.write_now()

    def _plan(self, n: int = 1) -> None:
        if self._timer is None or self._is_urgent():
            if self._timer is not None:
                self._timer.cancel()
            delay_s = 0.005 if self._is_urgent() else BATCH_WAIT_SECONDS
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.write_now)

    def _wait_for_work(self, retrying: bool) -> None:
        if not self._has_work():
            raise _NoWork

    def write_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        with suppress(_NoWork):
            self._run()

    def maintain(self) -> None:
        """Do all work of the maintenance thread, which erases the other side of a split."""
        self.write_now()
        while self._maintenance.step():
            pass

    def abandon(self) -> None:
        for store in (*self.exchange.readers, self.exchange._store, self._writer_store):
            if store is not None:
                store.close()
