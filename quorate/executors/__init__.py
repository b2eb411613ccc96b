"""Executors: the ways to run one job, such as a coroutine, thread, process, command or HTTP
request.

An `Executor` (base.py) turns a payload into an awaitable result, and `Tools` holds the resources
that a worker's executors share. `KINDS` lists the executors for functions, and `BUILT_IN` those of
the built-in tasks, which need no application. An executor only returns or raises. Reporting and
retries are the worker's business.
"""

import inspect
import logging
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any

from .. import extension_registry
from ..application.context import GetContext
from ..application.task_kind_validation import Kind
from ..application.tasks import Task
from .async_function import AsyncFunction
from .base import Executor, JobLimits, Sandbox, Tools, read_payload
from .batched import Batched
from .command import Command
from .engine_settings import ContainerRules, Engines
from .http import Http
from .simulate import Simulate
from .thread_function import ThreadFunction
lazy from .external_engine_function import DelegatedFunction
lazy from .process_function import ProcessFunction

logger = logging.getLogger("quorate.worker")


def _hook_factory(name: str) -> Callable[..., Any]:
    """Returns a factory that loads an executor of the engines extension on first use."""

    def make(*args: Any, **options: Any) -> Any:
        return extension_registry.hook(name)(*args, **options)

    return make


# A table that named these two classes would import them, although few workers need them.
def _in_process(task: Task[Any], tools: Tools) -> Executor:
    return ProcessFunction(task, tools)


def _on_engine(task: Task[Any], tools: Tools, job: Callable[..., Any]) -> Executor:
    return DelegatedFunction(task, tools, job=job)


_ENGINES = {
    name: _hook_factory(f"{name}.executor") for name in ("container", "kubernetes", "ray", "dask")
}
KINDS: dict[str, Callable[[Task[Any], Tools], Executor]] = {
    "async": AsyncFunction,
    "thread": ThreadFunction,
    "process": _in_process,
    **{name: partial(_on_engine, job=job) for name, job in _ENGINES.items()},
}
BUILT_IN: dict[str, Callable[[Tools], Executor]] = {
    "simulate": Simulate,
    "command": Command,
    "http": Http,
    **_ENGINES,
}


def executors_for(
    tasks: Iterable[Task[Any]],
    tools: Tools,
    *,
    plain: Kind = "thread",
    without: Container[str] = (),
) -> dict[str, Executor]:
    """Returns an executor for each task name that a worker offers. A task may replace a
    built-in.

    `plain` is the kind of functions that declare none. `without` lists built-in tasks to leave
    out.
    """
    executors = {name: make(tools) for name, make in BUILT_IN.items() if name not in without}
    for name, target in extension_registry.added_executors().items():
        if name not in BUILT_IN and name not in without:
            executors[name] = _added_executor(target, tools)
    added = [task for task in added_tasks() if task.name not in without]
    for task in (*added, *tasks):
        if not tools.reaches(task.kind):
            logger.info(
                "task %s is left to workers that are configured for its external engine (%s)",
                task.name,
                task.kind,
            )
            continue
        executors[task.name] = executor_of(task, tools, plain)
    return executors


def _added_executor(target: str, tools: Tools) -> Executor:
    executor_class = extension_registry.load_added(target)
    if not (isinstance(executor_class, type) and issubclass(executor_class, Executor)):
        raise extension_registry.ExtensionError(
            f"An extension adds {target} as an executor, but it is not a subclass of Executor."
        )
    make: Callable[..., Executor] = executor_class
    return make(tools)


def added_tasks() -> list[Task[Any]]:
    """Returns the built-in tasks of third-party extensions."""
    added = extension_registry.added_tasks()
    for task in added:
        if not isinstance(task, Task):
            raise extension_registry.ExtensionError(
                f"An extension adds {task!r}, which is not a task. Decorate it with @app.task."
            )
    return added


def executor_of(task: Task[Any], tools: Tools, plain: Kind = "thread") -> Executor:
    return _executor_of_kind(task, tools, plain if task.is_plain else task.kind)


def executor_in_process(task: Task[Any], tools: Tools) -> Executor:
    """Returns an executor that runs the function in this process, whatever its `kind`."""
    is_async = inspect.iscoroutinefunction(task.function)
    return _executor_of_kind(task, tools, "async" if is_async else "thread")


def _executor_of_kind(task: Task[Any], tools: Tools, kind: Kind) -> Executor:
    if task.batch is not None:
        batched = Batched(task, tools)
        batched.task = task
        batched.repeats = task.repeats
        return batched
    executor = KINDS[kind](task, tools)
    executor.task = task
    executor.repeats, executor.cleans_up = task.repeats, task.clean_up
    executor.fallback_timeout_ms = round(task.fallback_timeout * 1000)
    return executor


__all__ = [
    "BUILT_IN",
    "KINDS",
    "ContainerRules",
    "Engines",
    "Executor",
    "GetContext",
    "JobLimits",
    "Sandbox",
    "Tools",
    "added_tasks",
    "executor_of",
    "executors_for",
    "read_payload",
]
