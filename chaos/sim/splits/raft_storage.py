"""Gives simulated nodes real Raft, journals and history files, without threads or sockets.

A node keeps real files, because founding a cell renames and deletes folders. A crash is like
`kill -9`: the next start finds the files exactly as they were at that moment.
"""

import asyncio
import dataclasses
import functools
import hashlib
import itertools
import os
import random
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, TypeAlias, cast

from aiohttp.client_proto import ResponseHandler

import cluster.node
from chaos.sim.raft.host import Pace
from chaos.sim.without_threads import LoopHistory, MemoryHost
from cluster.api.fast_connections import fast_connection as served
from cluster.clock import Clock
from cluster.consensus import Consensus, ConsensusConfig
from cluster.consensus.log.file_system_interface import OsFileSystem
from cluster.consensus.network.peer_connection import PeerLink
from cluster.consensus.pysyncobj_patches import set_clock_and_randomness
from cluster.history import History
from cluster.machine.feature_level_support import LevelSupport
from cluster.raft_state import RaftState
from cluster.vitals import Vitals
from quorate.clients.connection import fast_connection as dialed
from quorate.testing.simulation.monkeypatching import patch_attribute
from quorate.testing.simulation.node import SimulatedNode, Storage
from quorate.testing.simulation.process_task_tracking import PROCESS
lazy from chaos.sim.splits.world import World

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
