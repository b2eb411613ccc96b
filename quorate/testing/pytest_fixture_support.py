"""Implements the pytest fixtures, which apply the test kit to all applications of a program at
once."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from ..application.app import MADE, ON_MADE, Scheduler
from ..application.find_scheduler_in_app import FrameworkScheduler
from ..worker import Worker
from . import faked
from .eager_cluster import FakeCluster, SubmittedJobs
from .other_clients import warning_of_other_clients
lazy from ..clients.sync import LoopThread


@contextmanager
def _for_each_app(enter: Callable[[Scheduler, ExitStack], None]) -> Iterator[None]:
    """Calls `enter` for every existing application, and for each one created inside the block."""
    with ExitStack() as stack:

        def begin(app: Scheduler) -> None:
            enter(app, stack)

        for app in list(MADE):
            begin(app)
        ON_MADE.append(begin)
        try:
            yield
        finally:
            ON_MADE.remove(begin)


@contextmanager
def _fake_all_apps(*, runs: bool) -> Iterator[SubmittedJobs]:
    jobs = SubmittedJobs()

    def enter(app: Scheduler, stack: ExitStack) -> None:
        stack.enter_context(faked(app, FakeCluster(app, {}, runs=runs, jobs=jobs)))

    with _for_each_app(enter):
        yield jobs


def submitted() -> AbstractContextManager[SubmittedJobs]:
    """Applies `quorate.testing.submitted` to all applications."""
    return _fake_all_apps(runs=False)


def eager() -> AbstractContextManager[SubmittedJobs]:
    """Applies `quorate.testing.eager` to all applications."""
    return _fake_all_apps(runs=True)


@contextmanager
def running_workers(url: str, thread: LoopThread) -> Iterator[None]:
    """Connects all applications to the node at `url`. Each application that has tasks gets a
    worker, which runs on the event loop of `thread`."""

    def enter(app: Scheduler, stack: ExitStack) -> None:
        stack.callback(app.use_nodes, app.nodes)
        app.use_nodes(url)
        stack.callback(lambda client: thread.run(client.close()), app.client)
        if isinstance(app, FrameworkScheduler):
            app.load_tasks()
        if not app.tasks:
            return

        async def begin() -> Worker:
            worker = await Worker(app, grace=0).__aenter__()
            await worker.registered.wait()
            return worker

        worker = thread.run(begin())
        stack.callback(lambda: thread.run(worker.__aexit__(None, None, None)))

    with warning_of_other_clients(), _for_each_app(enter):
        yield
