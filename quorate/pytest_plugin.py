"""Fixtures for tests of programs that use Quorate; pytest loads them by itself, and the product
only when a test asks for one.

They concern every `Scheduler` of the program, also one that is imported within the test, so nothing
has to be configured. All of them are plain functions: they serve async tests of any kind, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .clients.sync import LoopThread
    from .testing.fake_cluster import SubmittedJobs


@pytest.fixture
def quorate_submitted() -> Iterator[SubmittedJobs]:
    """The jobs that a test submits, in order; nothing runs."""
    from .testing.everywhere import submitted

    with submitted() as jobs:
        yield jobs


@pytest.fixture
def quorate_eager() -> Iterator[SubmittedJobs]:
    """The same, but each job runs where it is submitted, before `submit` returns."""
    from .testing.everywhere import eager

    with eager() as jobs:
        yield jobs


@pytest.fixture(scope="session")
def _quorate_thread() -> Iterator[LoopThread]:
    """Its event loop is of no concern to that of a test."""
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
    """The URL of a node that runs on a thread of its own, for tests with and without an event
    loop. Its jobs stay from test to test."""
    from .testing import local_node

    node = local_node(tmp_path_factory.mktemp("quorate"))
    yield _quorate_thread.run(node.__aenter__())
    _quorate_thread.run(node.__aexit__(None, None, None))


@pytest.fixture
def quorate_worker(quorate_node: str, _quorate_thread: LoopThread) -> Iterator[str]:
    """The URL of that node, to which the program submits during the test, with a worker for all
    tasks that are imported by then: what a test submits really runs."""
    from .testing.everywhere import working

    with working(quorate_node, _quorate_thread):
        yield quorate_node
