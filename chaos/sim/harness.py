"""Runs one seeded simulation, and records its events and failures."""

import asyncio
import gc
import hashlib
import logging
import tempfile
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from aiohttp import web_app

from cluster import epoch_opening
from cluster.machine.apply import Strictness
from quorate.testing.simulation import Stuck, patch_running_loop
from quorate.testing.simulation.cluster import Cluster
from quorate.testing.simulation.node_clock import EPOCH_MS, WorldClock
from quorate.testing.simulation.process_task_tracking import SimulatedProcess

TRACE_KEPT = 4_000
MEMORY_FOLDER = Path("/dev/shm")


class Simulation:
    """The base of all simulated worlds. It hashes every event into a digest, which must be equal
    for two runs of one seed. A checker that finds a violation calls `fail`, which ends the run."""

    def __init__(self, loop: asyncio.AbstractEventLoop, echo: bool) -> None:
        self.loop = loop
        self.echo = echo
        self.failures: list[str] = []
        self.digest = hashlib.blake2b(digest_size=16)
        self.tail: deque[str] = deque(maxlen=TRACE_KEPT)
        self._failed: asyncio.Future[None] = loop.create_future()

    def trace(self, event: str) -> None:
        line = f"{self.loop.time():.6f} {event}"
        self.digest.update(line.encode())
        self.tail.append(line)
        if self.echo:
            print(line)

    def fail(self, reason: str) -> None:
        self.trace(f"FAILED {reason}")
        self.failures.append(reason)
        if not self._failed.done():
            self._failed.set_result(None)

    def has_ordered(self, message: str) -> bool:
        """Whether this error message is expected, because an injected fault causes it."""
        return False

    async def end_with(self, run: Coroutine[Any, Any, None]) -> None:
        """Wait until `run` finishes or `fail` is called."""
        story = self.loop.create_task(run, name="story")
        await asyncio.wait([story, self._failed], return_when=asyncio.FIRST_COMPLETED)
        if story.done() and not story.cancelled() and story.exception() is not None:
            self.fail(f"the run itself failed: {story.exception()!r}")


class _LoudLog(logging.Handler):
    """Fails the run when the product logs an unexpected error."""

    def __init__(self, world: Simulation) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if record.levelno < logging.ERROR or self._world.has_ordered(message):
            self._world.trace(f"logged: {message}")
            return
        error = record.exc_info[1] if record.exc_info else None
        self._world.fail(f"logged: {message} {error!r}")


def run_simulation[R](
    world: Simulation,
    story: Coroutine[Any, Any, None],
    report: Callable[[], R],
    close: Callable[[], None],
    loggers: Sequence[str] = ("quorate",),
) -> R:
    """Run `story` until it ends or first fails, and return `report()`. An error logged to one of
    `loggers` is a failure, and so is a bug that the state machine would normally tolerate."""
    product, loop = logging.getLogger("quorate"), world.loop
    heard, handler = [logging.getLogger(name) for name in loggers], _LoudLog(world)
    before = Strictness.raise_bugs, product.propagate, product.level
    Strictness.raise_bugs, product.propagate = True, False
    product.setLevel(logging.INFO if world.echo else logging.ERROR)
    for logger in heard:
        logger.addHandler(handler)
    loop.set_exception_handler(
        lambda _, context: world.fail(f"loop: {context['message']} {context.get('exception')!r}")
    )
    gc.disable()  # Finalizers must not run in the middle of a simulation.
    try:
        # The secret of public ids is in the log, and so in the digest.
        with patch.object(epoch_opening, "token_hex", lambda count: "5e" * count):
            loop.run_until_complete(world.end_with(story))
    except Exception as error:
        world.fail(f"the loop failed: {error!r}")
    finally:
        told = report()
        close()
        for logger in heard:
            logger.removeHandler(handler)
        Strictness.raise_bugs, product.propagate = before[:2]
        product.setLevel(before[2])
        gc.enable()
    return told


@contextmanager
def simulated_cluster(start_ms: int = EPOCH_MS, loop_s: float = 0.0) -> Iterator[Cluster[Any]]:
    """Yields a simulated cluster without nodes, on a new event loop whose time is `loop_s`."""

    def stuck(reason: str) -> None:
        raise Stuck(reason)

    parent = MEMORY_FOLDER if MEMORY_FOLDER.is_dir() else None
    with (
        tempfile.TemporaryDirectory(prefix="quorate-sim-", dir=parent) as folder,
        closing(patch_running_loop.enter_virtual_time(asyncio.SelectorEventLoop())) as loop,
    ):
        loop.clock.awake_s, loop.clock.on_stuck = loop_s, stuck
        cluster = Cluster[Any](loop, WorldClock(loop, start_ms), Path(folder))
        cluster.defers_successes = True
        try:
            yield cluster
        finally:
            shut_down(cluster)
            patch_running_loop.leave_virtual_time(loop)
    web_app._cached_build_middleware.cache_clear()  # It would keep the nodes in memory.
    gc.collect()


def shut_down(cluster: Cluster[Any], *processes: SimulatedProcess) -> None:
    """Kills these processes, the nodes and all remaining tasks. The loop must not be running."""
    loop = cluster.loop

    def kill_all() -> None:
        loop.stop()
        rest = SimulatedProcess("rest")
        for process in processes:
            process.kill()
        cluster.close()
        rest.tasks = dict.fromkeys(asyncio.all_tasks(), rest.context)
        rest.kill()
        for handle in loop.handles():
            handle.cancel()

    loop.call_soon(kill_all)
    loop.run_forever()
    loop.set_exception_handler(lambda *_: None)
