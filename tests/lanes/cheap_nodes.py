"""Defers the parts of a node's start that most hermetic tests never use.

Thousands of tests build a node and send it a few requests. Without these patches, registering all
routes and opening four connections to a new history file would take most of their time.
"""

from __future__ import annotations

import hashlib
import sqlite3
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import cache, cached_property, lru_cache
from pathlib import Path
from typing import Any

from aiohttp import web, web_app

from chaos.sim.without_threads import LoopHistory
from cluster.api.endpoint_framework import EndpointHandler
from cluster.clock import Clock
from cluster.history import History, background_writer, pruning_and_merging
from cluster.history.schema import connect
from cluster.history.sqlite_store import CACHE_BYTES, HistoryDatabase
from cluster.vitals import memory
from quorate.testing.simulation.monkeypatching import patch_attribute
from quorate.testing.simulation.node import MemoryHistory

cached_scrypt = cache(hashlib.scrypt)  # Most nodes derive the same key, which takes 50 ms.


class LazyRouter(web.UrlDispatcher):
    """Registers a route of the API with aiohttp when the first request arrives that it might match.
    All other routes are registered at once."""

    def __init__(self) -> None:
        super().__init__()
        self._pending: dict[tuple[str, int], list[tuple[str, str, Any]]] = defaultdict(list)
        self._api = web.UrlDispatcher()  # Unlike `self`, it is not frozen when the app starts.

    @staticmethod
    @lru_cache(1024)
    def _group_of(path: str) -> tuple[str, int]:
        """Returns the resource and the number of segments of a path or a pattern."""
        resource = path.removeprefix("/v1")[1:].partition("/")[0]
        return resource, path.count("/") - path.count("[^/]")

    def add_route(self, method: str, path: str, handler: Any, **options: Any) -> Any:
        if isinstance(getattr(handler, "__self__", None), EndpointHandler):
            return self._pending[self._group_of(path)].append((method, path, handler))
        return super().add_route(method, path, handler, **options)

    async def resolve(self, request: web.Request) -> web.UrlMappingMatchInfo:
        if self._resources:
            match = await super().resolve(request)
            if not isinstance(match.http_exception, web.HTTPNotFound):
                return match
        for route in self._pending.pop(self._group_of(request.rel_url.path_safe), ()):
            self._api.add_route(*route)
        return await self._api.resolve(request)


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
def _empty_history() -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "history.sqlite")
        connect(file).close()
        return file.read_bytes()


def _open_cheaply(open_history: Callable[..., None]) -> Callable[..., None]:
    """Wraps the constructor of a `History` that has no threads."""

    def construct(history: History, path: Path, retention_ms: int, clock: Clock) -> None:
        if path.parent.is_dir() and not path.exists():
            path.touch(0o600)
            path.write_bytes(_empty_history())
        with ExitStack() as stack:
            for module in (background_writer, pruning_and_merging):
                patch_attribute(stack, module, "HistoryDatabase", LazyDatabase)
            open_history(history, path, retention_ms, clock)

    return construct


class CheapHistory(LoopHistory):
    __init__ = _open_cheaply(LoopHistory.__init__)


def make_nodes_cheap(stack: ExitStack) -> None:
    """Applies the patches until `stack` closes."""
    cgroup_limits = memory._cgroup_limits

    def limits_of_test(proc: Path, cgroups: Path) -> Iterable[memory.MemoryLimit]:
        """Hides this machine's memory limit, on which no hermetic test may depend."""
        return () if proc == memory.PROC else cgroup_limits(proc, cgroups)

    patch_attribute(stack, memory, "_cgroup_limits", limits_of_test)
    patch_attribute(stack, hashlib, "scrypt", cached_scrypt)
    patch_attribute(stack, web_app, "UrlDispatcher", LazyRouter)
    patch_attribute(stack, MemoryHistory, "__init__", _open_cheaply(MemoryHistory.__init__))
