"""The pytest hooks that apply the rules of its lane to each test."""

import os
import re
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from pytest_asyncio import is_async_test

from quorate.testing.simulation.monkeypatching import patch_attribute
from tests.lanes import is_real
from tests.lanes.cheap_nodes import make_nodes_cheap
from tests.lanes.guard import REAL_SLEEP, Guard
from tests.lanes.virtual_time import virtual_time

GUARD = pytest.StashKey[Guard]()
FILE_MARKERS = re.compile(r"^pytestmark = (?:\[[^\]]*|.*)", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Does not import a file if `-m` excludes a marker that the whole file has."""
    selection = config.option.markexpr
    if not collection_path.match("test_*.py") or " or " in selection:
        return None
    excluded = re.findall(r"\bnot (\w+)", selection.partition("(")[0])
    markers = FILE_MARKERS.search(collection_path.read_text("utf-8")) if excluded else None
    if markers and set(excluded) & set(re.findall(r"pytest\.mark\.(\w+)", markers[0])):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if _asks_for_mariadb(item):
            item.add_marker(pytest.mark.needs_program("mariadb"))


def _asks_for_mariadb(item: pytest.Item) -> bool:
    """A test names the fixture as an argument, or as the value of a parameter."""
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    names = [*item.fixturenames, *(each for each in values if isinstance(each, str))]
    return "mariadb" in names or "mariadb_server" in names


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    """Starts the guard before any fixture, so that it also sees those of a module or a session."""
    if not is_real(item):
        item.stash[GUARD] = Guard()
        item.stash[GUARD].start()
    return (yield)


def _sleep(seconds: float) -> None:
    """Calls what `time.sleep` is at this moment: guarded, or virtual."""
    time.sleep(seconds)


@pytest.fixture(autouse=True)
def _lane(request: pytest.FixtureRequest) -> Iterator[None]:
    """Surrounds the test and its own fixtures. The guard stops here, because the fixtures that end
    later may belong to real tests."""
    guard = request.node.stash.get(GUARD, None)
    if guard is None:
        yield
        return
    with ExitStack() as stack:
        stack.callback(guard.stop)
        make_nodes_cheap(stack)
        if getattr(request.module, "sleep", None) is REAL_SLEEP:  # from time import sleep
            patch_attribute(stack, request.module, "sleep", _sleep)
        if is_async_test(request.node):
            is_nightly = request.node.get_closest_marker("nightly") or os.environ.get("FULL_SIZE")
            stack.enter_context(virtual_time(guard, limits_ticking=not is_nightly))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fails a test that has caught the guard's exception."""
    report = yield
    guard = item.stash.get(GUARD, None)
    if guard is None:
        return report
    if guard.violation:
        if not report.failed:
            report.outcome = "failed"
            report.longrepr = guard.violation
        report.sections.append(("guard", guard.violation))
        guard.violation = ""
    if report.when == "teardown":
        guard.stop()  # The fixture has not done this if the test was skipped or its setup failed.
        del item.stash[GUARD]
    return report
