"""Tracks the asyncio tasks and callbacks of each simulated process, so that killing a process ends
all of its work and nothing else."""

import asyncio
import contextvars
import gc
import inspect
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

CLOSES_MAX = 20  # A coroutine that catches every exception in a loop never ends.


class SimulatedProcess:
    """A simulated node or worker process. It owns everything that runs in its context."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_dead = False
        self.tasks: dict[asyncio.Task[Any], contextvars.Context] = {}
        self.on_kill: dict[Callable[[], None], None] = {}
        self.context = contextvars.copy_context()
        self.context.run(PROCESS.set, self)
        self.context.run(SEES_SKIPPED_TIME.set, False)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return asyncio.get_running_loop().create_task(work, context=self.context)

    def kill(self) -> None:
        """Kills the process like kill -9: no cancellation handler runs, and nothing is awaited any
        more. Locks held in a `with` block are released. Errors from code that awaits while it is
        closed are not logged."""
        self.is_dead = True
        with _logging_disabled():
            self._drop_all_work()

    def _drop_all_work(self) -> None:
        while self.tasks:
            self.drop(*self.tasks.popitem())
        while self.on_kill:
            self.on_kill.popitem()[0]()
        loop: Any = asyncio.get_running_loop()
        for task in asyncio.all_tasks(loop):  # aiohttp creates tasks without the task factory.
            if (variables := task.get_context()).get(PROCESS) is self:
                self.drop(task, variables)
        for handle in loop.handles():
            if handle._context.get(PROCESS) is self:
                handle.cancel()

    def drop(self, task: asyncio.Task[Any], variables: contextvars.Context) -> None:
        """Discards a task without letting it run again."""
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        asyncio._unregister_task(task)  # Nothing may cancel the task later.
        task.get_loop().clock.killed[task] = self.name  # type: ignore[attr-defined]
        if (work := task.get_coro()) is not None:
            variables.run(_close_coroutine, work)
        waiter = task._fut_waiter  # type: ignore[attr-defined]
        if waiter is not None and not isinstance(waiter, asyncio.Task):
            waiter.cancel()  # Drop its wake-up now, before the loop returns to real time.


def _close_coroutine(work: Any) -> None:
    """Closes a coroutine and all that it awaits, the innermost first.

    One `close` is not enough, because it ends at an `await` in a `finally` block. The garbage
    collector would close that coroutine later, and report its errors in an unrelated test.
    """
    if not hasattr(work, "cr_await"):
        for generator in filter(inspect.isasyncgen, gc.get_referents(work)):
            _close_generator(generator, work)
    for _ in range(CLOSES_MAX):
        if isinstance(inner := getattr(work, "cr_await", None), Coroutine):
            _close_coroutine(inner)
        with suppress(BaseException):
            work.close()
            return


def _close_generator(generator: Any, step: Any) -> None:
    """Closes an async generator in the middle of `step`, whose own `close` does not reach it."""
    for _ in range(CLOSES_MAX):
        if generator.ag_await is None:
            return
        if isinstance(generator.ag_await, Coroutine):
            _close_coroutine(generator.ag_await)
        with suppress(BaseException):
            step.throw(GeneratorExit)


@contextmanager
def _logging_disabled() -> Iterator[None]:
    previous_level = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(previous_level)


PROCESS: contextvars.ContextVar[SimulatedProcess | None] = contextvars.ContextVar(
    "simulated_process", default=None
)
# True for code whose clock includes skipped time, such as tests and tasks. The clock of heartbeats
# and polls stands still while time is skipped.
SEES_SKIPPED_TIME: contextvars.ContextVar[bool] = contextvars.ContextVar(
    "simulated_lives", default=True
)


def inherit_process(
    variables: contextvars.Context | None, callback: object = None
) -> contextvars.Context | None:
    """Returns the context `variables`. If the context is empty, first marks it as belonging to the
    current simulated process.

    If `callback` wakes an asyncio task, an empty context is assigned to the test instead, because a
    task with an empty context is older than the simulation.
    """
    if variables is not None and not variables:
        wakes_task = isinstance(getattr(callback, "__self__", None), asyncio.Task)
        variables.run(PROCESS.set, None if wakes_task else PROCESS.get())
    return variables


def call_in_process[T](process: SimulatedProcess | None, call: Callable[[], T]) -> T:
    """Runs `call` as part of `process`, so that killing the process ends the call even in a shared
    thread."""
    token = PROCESS.set(process)
    try:
        return call()
    finally:
        PROCESS.reset(token)


def create_process_task(
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any
) -> asyncio.Task[Any]:
    """Creates a task and registers it with its process. This is the loop's task factory."""
    variables = inherit_process(options.pop("context", None))
    if variables is None:
        variables = contextvars.copy_context()
    task = asyncio.Task(work, loop=loop, context=variables, **options)
    if (process := variables.get(PROCESS)) is not None:
        if process.is_dead:  # The dying process created this task, which would never start or end.
            process.drop(task, variables)
            return task
        process.tasks[task] = variables
        task.add_done_callback(lambda done: process.tasks.pop(done, None))
    else:
        loop.clock.of_test.add(task)  # type: ignore[attr-defined]
    return task
