"""Gives simulated nodes real Raft, journals and history files, without threads or sockets.

A node keeps real files, because founding a cell renames and deletes folders. A crash is like
`kill -9`: the next start finds the files exactly as they were at that moment.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import hashlib
import itertools
import os
import random
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, cast

from aiohttp.client_proto import ResponseHandler

import cluster.node
from chaos.sim.raft.host import Pace, SimAside, SimDisk
from cluster.api.http import fast_connection as served
from cluster.clock import Clock
from cluster.consensus import Consensus, ConsensusConfig
from cluster.consensus.counters import RaftCounters
from cluster.consensus.io_interfaces import OnDurable
from cluster.consensus.log.file_system_interface import OpenMode, OsFileSystem
from cluster.consensus.log.segments import SegmentFiles
from cluster.consensus.network.listener import split_address
from cluster.consensus.network.mesh import Mesh
from cluster.consensus.network.peer_connection import PeerLink
from cluster.consensus.pysyncobj_patches import set_clock_and_randomness
from cluster.history import History
from cluster.history.background_writer import BATCH_WAIT_SECONDS
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.machine.feature_level_support import LevelSupport
from cluster.raft_state import RaftState
from cluster.vitals import Vitals
from quorate.clients.connection import fast_connection as dialed
from quorate.testing.simulation.monkeypatching import patch_attribute
from quorate.testing.simulation.node import SimulatedNode, Storage
from quorate.testing.simulation.patch_running_loop import SimulatedLoop
from quorate.testing.simulation.process_task_tracking import PROCESS

if TYPE_CHECKING:
    from chaos.sim.splits.world import World

T = TypeVar("T")

SEGMENT_BYTES = 64 << 10
_scrypt = functools.cache(hashlib.scrypt)  # Every start derives the same key, which takes 50 ms.


def patch_nodes(stack: ExitStack, world: World) -> None:
    """Replace what a node has no argument for, until `stack` closes."""
    sync_folder = OsFileSystem.sync_folder

    def sync_and_report(storage: OsFileSystem, folder: Path) -> None:
        sync_folder(storage, folder)
        world.folder_synced(PROCESS.get())

    patch_attribute(stack, OsFileSystem, "sync_folder", sync_and_report)
    patch_attribute(stack, cluster.node, "require_free_address", lambda address, flag: None)
    patch_attribute(stack, Vitals, "watch", lambda self: None)
    patch_attribute(stack, HistoryMaintenance, "start", lambda self: None)
    patch_attribute(stack, hashlib, "scrypt", _scrypt)
    virtual = SimpleNamespace(monotonic=time.monotonic, random=random.random, token=os.urandom)
    stack.callback(set_clock_and_randomness, set_clock_and_randomness(virtual))
    _order_sets(stack)


def _order_sets(stack: ExitStack) -> None:
    """Nodes and clients close their connections and cancel their tasks in the order of a set. Hash
    those objects by a serial number, because their addresses differ from run to run."""
    numbers = itertools.count()

    def serial(self: Any) -> int:
        try:
            number: int = self._serial
        except AttributeError:
            number = self._serial = next(numbers)
        return number

    patch_attribute(stack, asyncio, "Task", type("Task", (asyncio.Task,), {"__hash__": serial}))
    for kind in (PeerLink, ResponseHandler, served.FastConnection, dialed.FastClientConnection):
        patch_attribute(stack, kind, "__hash__", serial)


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

    async def offload(self, job: Callable[[], T]) -> T:
        await asyncio.sleep(self.pace.draw(self.pace.call_s))
        return job()

    def background_runner(self) -> SimAside:
        return SimAside(self.pace)


class _NoWork(Exception):
    """Leaves the writer's loop where its thread would wait."""


class LoopHistory(History):
    """The real history file, whose writer runs on the event loop instead of in a thread."""

    def __init__(self, path: Path, retention_ms: int, clock: Clock) -> None:
        super().__init__(path, retention_ms, clock)
        self._writer.join()
        self._writer = cast(threading.Thread, SimpleNamespace(join=self.write_now))
        self._changed.notify = self._plan  # type: ignore[method-assign]
        self._timer: asyncio.TimerHandle | None = None

    def _run(self) -> None:
        """End the thread at once."""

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
            super()._run()

    def maintain(self) -> None:
        """Do all work of the maintenance thread, which erases the other side of a split."""
        self.write_now()
        while self._maintenance.step():
            pass

    def abandon(self) -> None:
        for store in (*self.exchange.readers, self.exchange._store, self._writer_store):
            if store is not None:
                store.close()


class RaftStorage(Storage):
    """A node's real data folder. The node opens it a second time when it founds a cell."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._host = MemoryHost(Pace(Random(world.rng.random())))
        self._crashed: Path | None = None  # A copy of the folder at the instant of a crash.
        self.history: LoopHistory | None = None

    def make_raft(
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: LevelSupport
    ) -> RaftState:
        sizes: dict[str, Any] = {"segment_bytes": SEGMENT_BYTES, **self._world.log_sizes}
        consensus = functools.partial(Consensus, host=self._host)
        raft = RaftState(dataclasses.replace(config, **sizes), clock, own_http, consensus, support)
        self._world.watch(self.node, raft)
        return raft

    def open_history(self, path: Path, retention_ms: int, clock: Clock) -> History:
        self.history = cast(LoopHistory, LoopHistory.open(path, retention_ms, clock))
        return self.history

    def open(self) -> None:
        self._host = MemoryHost(self._host.pace)
        self.node._on_fatal = functools.partial(self._world.node_exits, self.node)

    async def start(self) -> None:
        try:
            await self.node.start()
        except Exception as error:
            self._world.fail(f"{self.node.name} does not start: {error!r}")

    def is_serving(self) -> bool:
        return self.node.alive and self.node._is_up

    def is_leader(self) -> bool:
        return self.is_serving() and super().is_leader()

    def crash(self) -> None:
        data = self.node.settings.data
        data.mkdir(exist_ok=True)
        self._crashed = shutil.copytree(data, data.with_suffix(".crashed"))

    def close(self) -> None:
        if self.history is not None:
            self.node.vitals.stop()
            self.node.raft.spiller.close()
            self.history.abandon()
        self._host.storage.close_all()
        if self._crashed is not None:
            shutil.rmtree(self.node.settings.data)
            self._crashed.rename(self.node.settings.data)
        self.history = self._crashed = None


RaftNode: TypeAlias = SimulatedNode[RaftStorage]
