"""Starts the nodes and workers of tests as forks of a process that has imported everything.

Imports are most of the cost of a short-lived process. Programs that are not listed in `FORKED`, and
programs behind a prefix such as `ip netns exec`, start as ordinary subprocesses. Forked nodes
also skip the long wait for their first election; `quick_elections.py` explains how.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import pytest

from chaos.live.power.fork_server import Forked, ForkServer
from chaos.live.processes import NODE, ROOT, WORKER, Child, Process, execute

PROGRAMS = ROOT / "chaos" / "live" / "programs"
NODES = (str(NODE), str(PROGRAMS / "faulty_node.py"))
# The beginnings of the command lines that are started as forks.
FORKED = (
    WORKER,
    *((sys.executable, node) for node in NODES),
    (sys.executable, "-m", "chaos.live.outbox.faulty_quorate"),
)

T = TypeVar("T")
Run = Callable[[Coroutine[Any, Any, T]], "asyncio.Future[T]"]


class Program:
    """A fork, as the loop of a test sees it; the server of forks has a loop of its own."""

    def __init__(self, forked: Forked, run: Run[int]) -> None:
        self._forked = forked
        self._run = run

    @property
    def pid(self) -> int:
        return self._forked.pid

    @property
    def returncode(self) -> int | None:
        return self._forked.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    async def wait(self) -> int:
        return await self._run(self._forked.wait())


class ForkedPrograms:
    """Starts them for all tests of this process, whatever loop they have."""

    def __init__(self, server: ForkServer, loop: asyncio.AbstractEventLoop) -> None:
        self._server = server
        self._loop = loop

    def _run(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def launch(self, argv: Sequence[str], log: Path, env: Mapping[str, str]) -> Process:
        is_known = any(tuple(argv[: len(start)]) == start for start in FORKED)
        if not is_known or "LD_PRELOAD" in env:
            return await execute(argv, log, env)
        if argv[1] in NODES:
            argv = [argv[0], str(PROGRAMS / "quick_elections.py"), *argv[1:]]
        start = self._server.start(argv, log, env, whole=False)
        return Program(await self._run(start), self._run)


@contextmanager
def forked_programs() -> Iterator[ForkedPrograms]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def run(work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    server = ForkServer({})
    run(server.__aenter__())
    try:
        yield ForkedPrograms(server, loop)
    finally:
        run(server.__aexit__(None, None, None))
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture(scope="session")
def forked(quick_starts: None) -> Iterator[None]:
    """Makes every `LocalCluster` start its processes as forks."""
    with pytest.MonkeyPatch.context() as patch, forked_programs() as programs:
        patch.setattr(Child, "launch", staticmethod(programs.launch))
        yield
