"""Defers the parts of a node's start that most hermetic tests never use.

Thousands of tests build a node and send it a few requests. Without these patches, opening four
connections to a new history file would take much of their time.
"""

import hashlib
import os
import sqlite3
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache, cached_property
from pathlib import Path
from types import ModuleType
from typing import Any

from chaos.sim.without_threads import LoopHistory
from cluster.clock import Clock
from cluster.history import History, background_writer, sqlite_store
from cluster.history.schema import connect
from cluster.history.sqlite_store import CACHE_BYTES, HistoryDatabase
from cluster.vitals import memory
from quorate.testing.simulation import patched_time
from quorate.testing.simulation.monkeypatching import patch_attribute
from quorate.testing.simulation.node import MemoryHistory
from quorate.testing.simulation.process_task_tracking import SEES_SKIPPED_TIME

cached_scrypt = cache(hashlib.scrypt)  # Most nodes derive the same key, which takes 50 ms.


class LazyDatabase(HistoryDatabase):
    """Connects when it is first used."""

    def __init__(self, path: Path, cache_bytes: int = CACHE_BYTES) -> None:
        super().__init__(path, cache_bytes, db=True)
        del self._db

    @cached_property
    def _db(self) -> sqlite3.Connection:
        return connect(self._path)

    def close(self) -> None:
        if "_db" in vars(self):
            super().close()


@cache
def _empty_history() -> tuple[bytes, sqlite3.Connection]:
    """Returns the content of a new history file, and a connection to a copy of it in memory."""
    copy = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "history.sqlite")
        with closing(connect(file)) as original:
            original.backup(copy)
        copy.execute("PRAGMA query_only = ON")
        return file.read_bytes(), copy


def _create_history(stack: ExitStack, path: Path) -> None:
    """Writes a new history file. Until `stack` closes, databases read the copy in memory."""
    content, copy = _empty_history()
    path.touch(0o600)
    path.write_bytes(content)
    patch_attribute(stack, LazyDatabase, "_db", copy)
    patch_attribute(stack, sqlite_store, "check_integrity", lambda db, path: None)


def _open_cheaply(open_history: Callable[..., None]) -> Callable[..., None]:
    """Wraps the constructor of a `History` that has no threads."""

    def construct(history: History, path: Path, retention_ms: int, clock: Clock) -> None:
        with ExitStack() as stack:
            if path.parent.is_dir() and not path.exists():
                _create_history(stack, path)
            patch_attribute(stack, background_writer, "HistoryDatabase", LazyDatabase)
            open_history(history, path, retention_ms, clock)

    return construct


class CheapHistory(LoopHistory):
    __init__ = _open_cheaply(LoopHistory.__init__)

    def _join_writer(self) -> None:
        """Skips the last write if the test has ended, because nobody reads the file again."""
        if self._waiters or not os.environ.get("PYTEST_CURRENT_TEST", "").endswith("(teardown)"):
            super()._join_writer()
        elif self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        """Closes without threads, as the history of a simulated node does."""
        token = SEES_SKIPPED_TIME.set(False)
        try:
            await super().close()
        finally:
            SEES_SKIPPED_TIME.reset(token)


class ImportedClocks:
    """Remembers which modules have imported a clock function by name. Each simulation would
    otherwise search all modules, which takes longer than starting its nodes."""

    def __init__(self) -> None:
        self._search = patched_time._imported_clock_functions
        self._modules: dict[str, ModuleType] = {}
        self._names: list[tuple[Any, str]] = []

    def find(self, patched_by_id: dict[int, Any]) -> Iterator[tuple[Any, str, Any]]:
        if self._modules != sys.modules:
            self._modules = sys.modules.copy()
            self._names = [(module, name) for module, name, _ in self._search(patched_by_id)]
        for module, name in self._names:
            value = vars(module).get(name)
            if id(value) in patched_by_id:
                yield module, name, value


IMPORTED_CLOCKS = ImportedClocks()


def make_nodes_cheap(stack: ExitStack) -> None:
    """Applies the patches until `stack` closes."""
    # This hides the machine's memory and its cgroups, on which no hermetic test may depend.
    patch_attribute(stack, memory, "machine_bytes", lambda: 0)
    patch_attribute(stack, patched_time, "_imported_clock_functions", IMPORTED_CLOCKS.find)
    patch_attribute(stack, hashlib, "scrypt", cached_scrypt)
    patch_attribute(stack, MemoryHistory, "__init__", _open_cheaply(MemoryHistory.__init__))
