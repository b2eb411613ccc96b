"""What belongs to which simulated process, so that killing one ends all of it and nothing else."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

T = TypeVar("T")


class Process:
    """A node or a worker. Whatever runs in its context is its own."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_dead = False
        self.tasks: dict[asyncio.Task[Any], contextvars.Context] = {}
        self.on_kill: dict[Callable[[], None], None] = {}
        self.context = contextvars.copy_context()
        self.context.run(PROCESS.set, self)
        self.context.run(LIVES.set, False)

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return asyncio.get_running_loop().create_task(work, context=self.context)

    def kill(self) -> None:
        """As kill -9: no handler of cancellations runs, and nothing is awaited any more. Locks that
        were held within `with` are free, as they would be those of another process. Code that
        awaits while it ends is an error to whoever called it, and nobody logs that."""
        self.is_dead = True
        with _silence():
            self._end()

    def _end(self) -> None:
        while self.tasks:
            self.drop(*self.tasks.popitem())
        while self.on_kill:
            self.on_kill.popitem()[0]()
        loop: Any = asyncio.get_running_loop()
        if sys.version_info >= (3, 12):  # from here on aiohttp makes tasks that no factory sees
            for task in asyncio.all_tasks(loop):
                if (variables := task.get_context()).get(PROCESS) is self:
                    self.drop(task, variables)
        for handle in loop.handles():
            if handle._context.get(PROCESS) is self:
                handle.cancel()

    def drop(self, task: asyncio.Task[Any], variables: contextvars.Context) -> None:
        """It is never heard of again."""
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        asyncio._unregister_task(task)  # nobody may cancel it later
        task.get_loop().clock.killed[task] = self.name  # type: ignore[attr-defined]
        if (work := task.get_coro()) is not None:
            with suppress(BaseException):  # code that awaits while it ends
                variables.run(work.close)
        waiter = task._fut_waiter  # type: ignore[attr-defined]
        if waiter is not None and not isinstance(waiter, asyncio.Task):
            waiter.cancel()  # what wakes it is dropped now, and not when the loop is real again


@contextmanager
def _silence() -> Iterator[None]:
    before = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(before)


PROCESS: contextvars.ContextVar[Process | None] = contextvars.ContextVar(
    "simulated_process", default=None
)
# Whether code lives through all time, as tests and tasks do. Heartbeats and the like stand still
# while nothing happens.
LIVES: contextvars.ContextVar[bool] = contextvars.ContextVar("simulated_lives", default=True)


def inherited(
    variables: contextvars.Context | None, callback: object = None
) -> contextvars.Context | None:
    """Whoever begins something without any variables stays in his process. To wake a task is not to
    begin it: one without variables is older than the simulation, and so it is the test's."""
    if variables is not None and not variables:
        is_woken = isinstance(getattr(callback, "__self__", None), asyncio.Task)
        variables.run(PROCESS.set, None if is_woken else PROCESS.get())
    return variables


def call_as(process: Process | None, call: Callable[[], T]) -> T:
    """In a thread that serves many processes, a call dies with the one that has made it."""
    token = PROCESS.set(process)
    try:
        return call()
    finally:
        PROCESS.reset(token)


def own_task(
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any
) -> asyncio.Task[Any]:
    """A task factory: each task is known to its process."""
    variables = inherited(options.pop("context", None))
    if variables is None:
        variables = contextvars.copy_context()
    task = asyncio.Task(work, loop=loop, context=variables, **options)
    if (process := variables.get(PROCESS)) is not None:
        if process.is_dead:  # by code that ends with it: no turn would ever begin or end this
            process.drop(task, variables)
            return task
        process.tasks[task] = variables
        task.add_done_callback(lambda done: process.tasks.pop(done, None))
    else:
        loop.clock.of_test.add(task)  # type: ignore[attr-defined]
    return task
