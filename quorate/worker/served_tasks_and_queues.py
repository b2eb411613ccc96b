"""Restricts built-in tasks to certain queues, and describes what a worker runs.

The cluster assigns a worker any task that it offers from any of its queues. So a built-in task with
its own queues is offered by a companion worker, which starts and stops with the main one.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

from .. import extension_registry
from ..clients.connection.credentials import Credentials
from ..clients.transport import Transport
from ..executors import BUILT_IN, Executor, added_tasks
from ..executors.engine_settings import ContainerRules, Engines, configured_engines
from ..wire.workers import OPT_IN_TASKS
lazy from ..application.app import Scheduler
lazy from . import Worker

logger = logging.getLogger("quorate.worker")
LOGGED_NAMES_MAX = 20  # task names in the start-up log line

RESTRICTABLE_TASKS = (*OPT_IN_TASKS, "container", "kubernetes", "ray", "dask")  # to queues
WANTED = {  # errors for tasks that need configuration
    "container": "the task `container` needs its allowed images: set --containers or containers=",
    "kubernetes": "the task `kubernetes` needs a namespace: set --kubernetes or engines=",
    "ray": "the task `ray` needs the address of Ray: set --ray or engines=",
    "dask": "the task `dask` needs the address of the Dask scheduler: set --dask or engines=",
}


def application_of(value: object) -> Scheduler | None:
    """Returns the Scheduler of `value`, or None. For None, the application layer is not
    imported."""
    if value is None:
        return None
    from ..application.find_scheduler_in_app import scheduler_of

    return scheduler_of(value)


def named_builtins(built_in: Sequence[str], app: Scheduler | None) -> set[str]:
    """Returns the opt-in tasks that the option `built_in` or the application names. Raises
    ValueError."""
    named = {*built_in, *(() if app is None else app.worker_defaults.built_in)}
    if not named.issubset(OPT_IN_TASKS):
        raise ValueError(
            f'built_in takes a list with "command", "http" or both, not {built_in or named!r}'
        )
    return named


def excluded_builtins(
    named: Collection[str], without: Sequence[str], containers: ContainerRules, engines: Engines
) -> Sequence[str]:
    """Returns the built-in tasks that a worker does not run: those in `without`, opt-in tasks that
    are not in `named`, and engines that are not configured. Raises ValueError for an unknown
    name."""
    known = {
        *BUILT_IN,
        *extension_registry.added_executors(),
        *(task.name for task in added_tasks()),
    }
    if unknown := set(without) - known:
        raise ValueError(
            f"no built-in task is named {', '.join(sorted(unknown))}; the valid names are "
            f"{', '.join(sorted(known))}"
        )
    configured = configured_engines(containers, engines)
    configured |= {name: name in named for name in OPT_IN_TASKS}
    return [*without, *(name for name, is_configured in configured.items() if not is_configured)]


def require_valid_built_in_queues(
    bound: Mapping[str, Sequence[str]], without: Sequence[str], app: Scheduler | None
) -> None:
    """Validates `built_in_queues`. Raises ValueError."""
    for name, queues in bound.items():
        if name not in BUILT_IN:
            raise ValueError(
                f"no built-in task is named {name}; the valid names are "
                f"{', '.join(sorted(BUILT_IN))}"
            )
        if name in WANTED and name in without:
            raise ValueError(WANTED[name])
        if name in without:
            raise ValueError(
                f"the built-in task {name} is switched off, but queues are set for it: leave out "
                "one of the two options"
            )
        if app is not None and name in app.tasks:
            raise ValueError(
                f"queues are set for the built-in task {name}, but the application's own task of "
                "that name replaces it: remove that option, and set queue= on your task"
            )
        if not queues or isinstance(queues, str):
            raise ValueError(
                f"the queues from which this worker accepts the built-in task {name} must be a "
                "list of at least one queue name"
            )


def default_queues(app: Scheduler | None) -> list[str]:
    """Returns the default queues of a worker for this application."""
    return ["default"] if app is None else app._named_queues()


@asynccontextmanager
async def run_companions(worker: Worker, others: Sequence[Worker]) -> AsyncIterator[None]:
    """Runs the companion workers during the block. If one fails, `worker` is stopped and the
    exception is raised."""
    failures: list[Exception] = []

    async def serve(companion: Worker) -> None:
        try:
            await companion.run()
        except Exception as error:
            failures.append(error)
            worker.stop()

    tasks = [asyncio.create_task(serve(companion)) for companion in others]
    try:
        yield
    finally:
        for companion in others:
            companion.stop()
        if tasks:
            await asyncio.wait(tasks)
    if failures:
        raise failures[0]


def log_tasks(worker: Worker) -> None:
    """Logs the tasks of the worker, or warns if the application has none."""
    if worker.app is None:
        return
    names, built_in = sorted(worker.app.tasks), [n for n in BUILT_IN if worker.runs_built_in(n)]
    if names:
        more = f" and {len(names) - LOGGED_NAMES_MAX} more" if len(names) > LOGGED_NAMES_MAX else ""
        tasks = ", ".join(names[:LOGGED_NAMES_MAX]) + more
        workers = (worker, *worker.beside)
        offered = [
            name for name in RESTRICTABLE_TASKS if any(each.runs_built_in(name) for each in workers)
        ]
        logger.info(
            "this worker's tasks: %s; its queues: %s%s",
            tasks,
            ", ".join(worker.queues),
            f"; built-in tasks: {', '.join(offered)}" if offered else "",
        )
        return
    logger.warning(
        "%s has no tasks, so this worker runs %s: import the modules that declare them where the "
        "Scheduler is made",
        worker.app.name,
        f"none but the built-in {', '.join(built_in)}" if built_in else "nothing",
    )


def unsandboxed_tasks(worker: Worker) -> list[str]:
    """Returns the tasks that the sandbox does not cover, because they run in the worker's
    process."""
    tasks = worker.app.tasks.values() if worker.app is not None else ()
    plain_kind = "process" if worker.processes else "thread"
    return sorted(
        task.name
        for task in tasks
        if (plain_kind if task.is_plain else task.kind) in ("async", "thread")
    )


async def require_engines(containers: ContainerRules, engines: Engines) -> None:
    """Raises QuorateError if an engine is configured and cannot be used."""
    if any(configured_engines(containers, engines).values()):
        await extension_registry.hook("engines.require")(containers, engines)


async def remove_orphaned_work(
    executors: Collection[Executor], nodes: list[str], credentials: Credentials
) -> None:
    """Removes orphaned work at external engines, such as containers or pods that no job waits for
    any more. It runs as long as the worker does."""
    if any(getattr(each, "cleans_up_orphans", False) for each in executors):
        connect = partial(Transport, nodes, credentials=credentials)
        await extension_registry.hook("engines.end_leftovers")(executors, connect)


def inherited_variables(names: Sequence[str]) -> tuple[str, ...]:
    """Validates the option `command_env`. Raises ValueError."""
    listed = (names,) if isinstance(names, str) else tuple(names)
    for text in listed:
        if text not in os.environ:
            name = text.partition("=")[0]  # A value may be a secret.
            raise ValueError(
                f"commands cannot inherit the variable {name!r}: set it in the worker's "
                "environment, and pass only its name to --command-env"
            )
    return listed
