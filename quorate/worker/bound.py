"""Built-in tasks that a worker takes from some queues only, and what it says of those it runs.

The cluster gives a worker whatever waits in its queues under a name that it knows. So a task with
queues of its own is offered by a worker of its own: one more in the same program, which begins and
ends with the first.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from .. import extend
from ..clients.connection.credentials import Credentials
from ..executors import BUILT_IN, Executor, added_tasks
from ..executors.engine_settings import ContainerRules, Engines, reached

if TYPE_CHECKING:
    from ..application.app import Scheduler
    from . import Worker

logger = logging.getLogger("quorate.worker")
TOLD_MAX = 20  # names of tasks

RISKS = {  # what whoever may submit can do with it, and the flags that bound it
    "command": ("run shell commands as user {user}", "--no-command, --command-queues or --sandbox"),
    "http": ("send HTTP requests from this machine", "--no-http, --http-queues or --http-to"),
    "container": ("run containers of {images}", "--containers or --container-queues"),
    "kubernetes": (
        "run pods in {engines.kubernetes}",
        "its service account or --kubernetes-queues",
    ),
    "ray": ("run programs at {engines.ray}", "--ray-queues"),
    "dask": ("run programs at {engines.dask}", "--dask-queues"),
}
WANTED = {  # by tasks that no worker has by itself
    "container": "say which images containers may have: --containers, containers=",
    "kubernetes": "say in which namespace pods may run: --kubernetes, engines=",
    "ray": "say where Ray is: --ray, engines=",
    "dask": "say where Dask is: --dask, engines=",
}


def application_of(value: object) -> Scheduler | None:
    """None for what has no tasks. A worker without any does not load what declares them."""
    if value is None:
        return None
    from ..application.carriers import scheduler_of

    return scheduler_of(value)


def left_out(without: Sequence[str], containers: ContainerRules, engines: Engines) -> Sequence[str]:
    """Built-in tasks that a worker does not run. Raises ValueError for a name that there is not."""
    if unknown := set(without) - {*BUILT_IN, *(task.name for task in added_tasks())}:
        raise ValueError(f"no built-in task is named {', '.join(sorted(unknown))}")
    there = reached(containers, engines)
    return [*without, *(name for name, is_there in there.items() if not is_there)]


def require_sense(
    bound: Mapping[str, Sequence[str]], without: Sequence[str], app: Scheduler | None
) -> None:
    """Raises ValueError if a task cannot have queues of its own."""
    for name, queues in bound.items():
        if name not in BUILT_IN:
            raise ValueError(f"no built-in task is named {name}")
        if name in WANTED and name in without:
            raise ValueError(WANTED[name])
        if name in without:
            raise ValueError(f"{name} is switched off and has queues: leave out one of the two")
        if app is not None and name in app.tasks:
            raise ValueError(f"the application has a {name} of its own, which names its queue")
        if not queues or isinstance(queues, str):
            raise ValueError(f"the queues of {name} are a list of at least one name")


def queues_of(app: Scheduler | None) -> list[str]:
    """Which a worker serves that is told none."""
    if app is None:
        return ["default"]
    named = {str(task.options["queue"]) for task in app.tasks.values() if "queue" in task.options}
    return sorted(named | app.queues | {"default"})


@asynccontextmanager
async def beside(worker: Worker, others: Sequence[Worker]) -> AsyncIterator[None]:
    """`others` serve as long as the body runs. One that cannot stops `worker`, and its exception
    is the end of both."""
    failures: list[Exception] = []

    async def serve(other: Worker) -> None:
        try:
            await other.run()
        except Exception as error:
            failures.append(error)
            worker.stop()

    tasks = [asyncio.create_task(serve(other)) for other in others]
    try:
        yield
    finally:
        for other in others:
            other.stop()
        if tasks:
            await asyncio.wait(tasks)
    if failures:
        raise failures[0]


def what_strangers_may(workers: Iterable[Worker]) -> list[str]:
    """A sentence for each built-in task that does something to this machine or from it."""
    said = []
    for worker in workers:
        for name, (what, flags) in RISKS.items():
            if worker.runs_built_in(name):
                held = "; they have no network and write temporary files only"
                images = " or ".join(worker.containers.images)
                told = what.format(user=os.getuid(), images=images, engines=worker.engines)
                said.append(
                    f"whoever may submit to {', '.join(worker.queues)} can {told}"
                    + (held if name == "command" and worker.sandbox else f"; {flags} bound it")
                )
    return said


def tell_tasks(worker: Worker) -> None:
    """What it runs: nothing, if the modules with the tasks were never imported."""
    if worker.app is None:
        return
    names, built_in = sorted(worker.app.tasks), [n for n in BUILT_IN if worker.runs_built_in(n)]
    if names:
        more = f" and {len(names) - TOLD_MAX} more" if len(names) > TOLD_MAX else ""
        told = f"runs {', '.join(names[:TOLD_MAX])}{more} from {', '.join(worker.queues)}"
        logger.info("%s", told)
        return
    logger.warning(
        "%s has no tasks, so this worker runs %s: import the modules that declare them where the "
        "Scheduler is made",
        worker.app.name or f"the Scheduler of {worker.app.module}",
        f"none but the built-in {', '.join(built_in)}" if built_in else "nothing",
    )


def unconfined(worker: Worker) -> list[str]:
    """Tasks that no sandbox holds, because they have no process of their own."""
    tasks = worker.app.tasks.values() if worker.app is not None else ()
    plain = "process" if worker.processes else "thread"
    return sorted(
        task.name
        for task in tasks
        if (plain if task.is_plain else task.kind) in ("async", "thread")
    )


async def require_engines(containers: ContainerRules, engines: Engines) -> None:
    """Raises QuorateError if an engine is configured and cannot be used."""
    if any(reached(containers, engines).values()):
        await extend.hook("engines.require")(containers, engines)


async def end_leftovers(
    executors: Collection[Executor], nodes: list[str], credentials: Credentials
) -> None:
    """While the worker runs, removes work at external engines that no job waits for any more."""
    if any(getattr(each, "looks_after", False) for each in executors):
        await extend.hook("engines.end_leftovers")(executors, nodes, credentials)
