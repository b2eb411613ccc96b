"""pytest fixtures for programs that use Quorate. pytest loads this plugin automatically.

The fixtures apply to every `Scheduler`, even one imported during the test, and need no
configuration. They work in both sync and async tests. The SDK is imported only when a test uses
one.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:  # pytest reads every name of a plugin, which would run a lazy import.
    from .clients.sync import LoopThread
    from .testing.eager_cluster import SubmittedJobs


@pytest.fixture
def quorate_submitted() -> Iterator[SubmittedJobs]:
    """Records the jobs that the test submits, in order, without running them."""
    from .testing.pytest_fixture_support import submitted

    with submitted() as jobs:
        yield jobs


@pytest.fixture
def quorate_eager() -> Iterator[SubmittedJobs]:
    """Records the jobs that the test submits, and runs each one before `submit` returns."""
    from .testing.pytest_fixture_support import eager

    with eager() as jobs:
        yield jobs


@pytest.fixture(scope="session")
def _quorate_thread() -> Iterator[LoopThread]:
    """Provides a background event loop that is independent of the tests' loops."""
    from .clients.sync import LoopThread

    async def nothing() -> None: ...

    thread = LoopThread(nothing)
    try:
        yield thread
    finally:
        thread.stop()


@pytest.fixture(scope="session")
def quorate_node(
    tmp_path_factory: pytest.TempPathFactory, _quorate_thread: LoopThread
) -> Iterator[str]:
    """Starts a node in a background thread for the whole session, and provides its URL. Jobs
    persist from one test to the next."""
    from .testing import local_node

    node = local_node(tmp_path_factory.mktemp("quorate"))
    yield _quorate_thread.run(node.__aenter__())
    _quorate_thread.run(node.__aexit__(None, None, None))


@pytest.fixture
def quorate_worker(quorate_node: str, _quorate_thread: LoopThread) -> Iterator[str]:
    """Runs a worker for all tasks imported so far, and directs the program's submissions to
    `quorate_node`, so that jobs really run. Provides the node's URL."""
    from .testing.pytest_fixture_support import running_workers

    with running_workers(quorate_node, _quorate_thread):
        yield quorate_node
