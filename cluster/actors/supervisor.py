"""Restarts crashed actors.

A supervisor starts and stops a list of actors as one group, such as the leader's duties. If an
actor crashes more than `RESTARTS_MAX` times in `WINDOW_S`, the supervisor calls `on_give_up`.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence

from cluster.actors.actor import Actor

log = logging.getLogger("quorate.actors")

RESTARTS_MAX = 5
WINDOW_S = 60.0


class Supervisor:
    """Supervises a group of actors, and restarts only the actor that crashed (one-for-one)."""

    def __init__(self, actors: Sequence[Actor], on_give_up: Callable[[str], None]) -> None:
        self._actors = actors
        self._on_give_up = on_give_up
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.restarts_total = 0

    @property
    def is_running(self) -> bool:
        return bool(self._tasks)

    def waiting(self) -> dict[str, int]:
        """Return the number of messages in each actor's mailbox."""
        return {f"{actor.name}.mailbox": actor.waiting for actor in self._actors}

    def start(self) -> None:
        """Start every actor of the group. Idempotent."""
        for actor in self._actors:
            if actor.name not in self._tasks:
                self._tasks[actor.name] = asyncio.create_task(
                    self._supervise(actor), name=f"actor:{actor.name}"
                )

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel all actors. The returned tasks are done when every `on_stop` has run."""
        tasks = list(self._tasks.values())
        self._tasks.clear()
        for task in tasks:
            task.cancel()
        return tasks

    async def stopped(self) -> None:
        tasks = self.stop()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _supervise(self, actor: Actor) -> None:
        loop = asyncio.get_running_loop()
        crashes: deque[float] = deque()
        while True:
            try:
                await actor.run()
            except asyncio.CancelledError:
                raise
            except Exception:  # A crash must not affect the other actors.
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    log.exception(
                        "the background task %s raised an exception while it was stopping",
                        actor.name,
                    )
                    return
                log.exception("the background task %s crashed; restarting it", actor.name)
            now = loop.time()
            crashes.append(now)
            while crashes and now - crashes[0] > WINDOW_S:
                crashes.popleft()
            if len(crashes) > RESTARTS_MAX:
                log.critical(
                    "the node's background task %s crashed %d times; giving up and not "
                    "restarting it again",
                    actor.name,
                    len(crashes),
                )
                self._on_give_up(actor.name)
                return
            self.restarts_total += 1
            # Let others run first: an actor that fails in on_start must not spin.
            await asyncio.sleep(0.01 * len(crashes))
