"""Runs real nodes without threads or sockets, so that a seed determines everything they do.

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
from typing import TYPE_CHECKING, Any, TypeVar, cast

from aiohttp.client_proto import ResponseHandler

import cluster.node
from chaos.sim.raft.host import Pace, SimAside, SimDisk
from cluster.api.http import fast_connection as served
from cluster.clock import Clock
from cluster.consensus import Consensus, ConsensusConfig
from cluster.consensus.counters import Counters
from cluster.consensus.io_interfaces import OnDurable
from cluster.consensus.log.file_system_interface import FileStorage, Open
from cluster.consensus.log.segments import SegmentFiles
from cluster.consensus.network.listener import split_address
from cluster.consensus.network.mesh import Mesh
from cluster.consensus.network.peer_connection import Link
from cluster.consensus.pysyncobj_patches import surround
from cluster.history import History
from cluster.history.background_writer import GATHER_SECONDS
from cluster.history.pruning_and_merging import Maintenance
from cluster.machine.feature_level_support import OWN, Support
from cluster.node import Node
from cluster.raft_state import RaftState
from cluster.settings import Settings
from cluster.vitals import Vitals
from quorate.clients.connection import fast_connection as dialed
from quorate.testing.simulation import network
from quorate.testing.simulation.monkeypatching import replace
from quorate.testing.simulation.patch_running_loop import SimulatedLoop
from quorate.testing.simulation.process_task_tracking import PROCESS, Process

if TYPE_CHECKING:
    from chaos.sim.splits.world import World

T = TypeVar("T")

RETRANSMIT_S = 0.2
SEGMENT_BYTES = 64 << 10
_scrypt = functools.cache(hashlib.scrypt)  # Every start derives the same key, which takes 50 ms.


def patch_nodes(stack: ExitStack, world: World) -> None:
    """Replace what a node has no argument for, until `stack` closes."""
    sync_folder = FileStorage.sync_folder

    def sync_and_report(storage: FileStorage, folder: Path) -> None:
        sync_folder(storage, folder)
        world.folder_synced(PROCESS.get())

    replace(stack, FileStorage, "sync_folder", sync_and_report)
    replace(stack, network, "Line", functools.partial(SlowLine, world.latency_s))
    replace(stack, cluster.node, "require_free", lambda address, flag: None)
    replace(stack, Vitals, "watch", lambda self: None)
    replace(stack, Maintenance, "start", lambda self: None)
    replace(stack, hashlib, "scrypt", _scrypt)
    virtual = SimpleNamespace(monotonic=time.monotonic, random=random.random, token=os.urandom)
    stack.callback(surround, surround(virtual))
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

    replace(stack, asyncio, "Task", type("Task", (asyncio.Task,), {"__hash__": serial}))
    for kind in (Link, ResponseHandler, served.FastConnection, dialed.FastConnection):
        replace(stack, kind, "__hash__", serial)


class SlowLine(network.Line):
    """A connection that has a latency, and that delivers again when a partition has ended."""

    def __init__(self, latency_s: Callable[[], float], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._latency_s = latency_s

    def _plan(self) -> None:
        if not self._is_due and not self._is_held and not self._is_lost:
            self._is_due = True
            delay_s = RETRANSMIT_S if self.is_cut else self._latency_s()
            self._context.copy().run(self._loop.call_later, delay_s, self._read)

    def _read(self) -> None:
        super()._read()
        if self.is_cut:
            self._plan()

    def write(self, data: Any) -> None:
        if self._process is None or not self._process.is_dead:
            super().write(data)


class MemoryMesh(Mesh):
    """The real Raft connections, with a listener on the in-memory network."""

    def bind(self) -> None:
        self._listener = cast(Any, SimpleNamespace(start=self._listen, release=lambda: None))

    def _listen(self, welcome: object) -> None:
        loop = cast(SimulatedLoop, asyncio.get_running_loop())
        listening = loop.network.listen(self._accept, *split_address(self._config.listen))
        self._listener.release = functools.cache(listening.close)  # type: ignore[method-assign]

    def _accept(self) -> Link:
        link = Link(self, self._key, None)
        self._pending.add(link, "")
        return link


class OpenFiles(FileStorage):
    """Remembers its descriptors, so that a crash closes them."""

    def __init__(self) -> None:
        self._descriptors: set[int] = set()

    def open(self, path: Path, how: Open) -> int:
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
        self._pace = pace

    def open_network(
        self, config: ConsensusConfig, key: bytes, counters: Counters, wake: Callable[[], None]
    ) -> Mesh:
        return MemoryMesh(config, key, counters, wake)

    def open_disk(
        self, files: SegmentFiles, on_durable: OnDurable, on_error: Callable[[str], None]
    ) -> SimDisk:
        return SimDisk(self._pace, files, lambda parts: None, on_durable, on_error)

    async def offload(self, job: Callable[[], T]) -> T:
        await asyncio.sleep(self._pace.draw(self._pace.call_s))
        return job()

    def aside(self) -> SimAside:
        return SimAside(self._pace)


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
            delay_s = 0.005 if self._is_urgent() else GATHER_SECONDS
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
        while self._upkeep.step():
            pass

    def abandon(self) -> None:
        for store in (*self.exchange.readers, self.exchange._store, self._writer_store):
            if store is not None:
                store.close()


class SplitNode(Node):
    """One process of a machine. It builds its parts a second time when it founds a cell."""

    history: LoopHistory
    open_history = LoopHistory.open  # type: ignore[assignment]

    def __init__(self, machine: Machine) -> None:
        on_fatal = functools.partial(machine.world.node_exits, machine)
        super().__init__(machine.settings, machine.world.clock, on_fatal=on_fatal)
        self.machine = machine
        self.host = MemoryHost(machine.pace)

    def _build(self) -> None:
        super()._build()
        self.registry._verdicts._rng = Random(self.machine.name)

    def _consensus_config(self, support: Support = OWN) -> ConsensusConfig:
        sizes: dict[str, Any] = {"segment_bytes": SEGMENT_BYTES, **self.machine.world.log_sizes}
        return dataclasses.replace(super()._consensus_config(support), **sizes)

    def make_raft(  # type: ignore[override]
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: Support
    ) -> RaftState:
        consensus = functools.partial(Consensus, host=self.host)
        raft = RaftState(config, clock, own_http, consensus, support)
        self.machine.world.watch(self.machine, raft)
        return raft

    def release(self) -> None:
        """Free what the end of a real process frees."""
        if hasattr(self, "vitals"):
            self.vitals.stop()
            self.raft.step_store.close()
            self.history.abandon()
        self.host.storage.close_all()


class Machine:
    """A node's address and data folder, which outlive its crashes."""

    def __init__(self, world: World, name: str, settings: Settings) -> None:
        self.world, self.name, self.settings = world, name, settings
        self.pace = Pace(Random(world.rng.random()))
        self.url = f"http://{settings.http}"
        self.process: Process | None = None
        self._node: SplitNode | None = None

    @property
    def node(self) -> SplitNode | None:
        """The node, if it is running and serves its API."""
        is_alive = self.process is not None and not self.process.is_dead
        return self._node if is_alive and self._node and self._node._is_up else None

    def start(self) -> None:
        if self.process is None:
            self.world.trace(f"{self.name} starts")
            self.process = Process(self.name)
            self._node = self.process.context.copy().run(SplitNode, self)
            self.process.spawn(self._run(self._node))

    async def _run(self, node: SplitNode) -> None:
        try:
            await node.start()
        except Exception as error:
            if PROCESS.get() is self.process and self.process and not self.process.is_dead:
                self.world.fail(f"{self.name} does not start: {error!r}")

    def crash(self) -> None:
        """Crash now, also in the middle of the node's own code. That code runs on until it awaits,
        but whatever it sends or writes from now on is discarded."""
        if self.process is None or self.process.is_dead:
            return
        self.world.trace(f"{self.name} crashes")
        self.process.is_dead = True
        data = self.settings.data
        data.mkdir(exist_ok=True)
        kept = shutil.copytree(data, data.with_suffix(".crashed"))
        self.world.soon(self._end, kept)

    def _end(self, kept: Path) -> None:
        self.stop()
        shutil.rmtree(self.settings.data)
        kept.rename(self.settings.data)

    def stop(self) -> None:
        if self.process is not None and self._node is not None:
            self.process.kill()
            self.process.context.copy().run(self._node.release)
        self.process = self._node = None
