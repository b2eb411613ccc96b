"""Tests that the guard fails exactly the unmarked tests that are not hermetic."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lanes.guard import STARTS_PROCESS, TICKS, USES_SOCKET, WAITS
from tests.lanes.results import Results, read_results

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[2]
HEADER = """
import asyncio, multiprocessing, os, queue, socket, subprocess, sys, threading, time
from contextlib import suppress
from time import sleep
import pytest
from quorate.testing import local_node

@pytest.fixture(scope="module")
def shared_process():
    subprocess.run(["true"])

def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()

async def time_out():
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.2)
"""
# Each test's kind, the rest of its source, and what the guard says about it.
OFFENDERS = {
    "subprocess": ("def", "(): subprocess.run(['true'])", STARTS_PROCESS),
    "fork": ("def", "(): os.fork() or os._exit(0)", STARTS_PROCESS),
    "spawn": ("def", "(): multiprocessing.get_context('spawn').Process().start()", STARTS_PROCESS),
    "fixture": ("def", "(shared_process): pass", STARTS_PROCESS),
    "async_process": ("async def", "(): await asyncio.create_subprocess_shell('')", STARTS_PROCESS),
    "caught": ("def", "():\n with suppress(BaseException): os.system('true')", STARTS_PROCESS),
    "bind": ("def", "(): socket.socket().bind(('127.0.0.1', 0))", USES_SOCKET),
    "listen": ("async def", "(): socket.create_server(('127.0.0.1', 0))", USES_SOCKET),
    "connect": ("async def", "(): socket.socket(socket.AF_UNIX).connect('missing')", USES_SOCKET),
    "reader": ("async def", "(): asyncio.get_running_loop().add_reader(0, print)", USES_SOCKET),
    "sleep": ("def", "(): time.sleep(0.01)", WAITS),
    "imported_sleep": ("def", "(): sleep(0.01)", WAITS),
    "sleep_in_thread": ("def", "(): in_thread(time.sleep, 0.01)", WAITS),
    "event": ("def", "(): threading.Event().wait(0.01)", WAITS),
    "queue": ("def", "():\n with suppress(queue.Empty): queue.Queue().get(timeout=0.01)", WAITS),
    "real_loop": ("def", "(): asyncio.run(asyncio.sleep(0.01))", WAITS),
    "real_timeout": ("def", "(): asyncio.run(time_out())", WAITS),
    "ticks": ("async def", "():\n async with local_node(): await asyncio.sleep(3600)", TICKS),
}
ALLOWED = """
@pytest.mark.real
async def test_marked():
    subprocess.run(["true"])
    await asyncio.sleep(0.001)

def test_library_that_probes_at_import(tmp_path, monkeypatch):
    (tmp_path / "probing.py").write_text("import os; os.system('true')")
    monkeypatch.syspath_prepend(tmp_path)
    import probing

def test_thread_that_never_waits():
    in_thread(print)

async def test_virtual_sleep():
    async with local_node():
        await asyncio.sleep(100)
    await asyncio.sleep(86_400)
"""


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    folder = tmp_path_factory.mktemp("guard")
    tests = [f"{kind} test_{name}{rest}" for name, (kind, rest, _) in OFFENDERS.items()]
    (folder / "test_samples.py").write_text("\n".join([HEADER, *tests, ALLOWED]))
    plugins = ["-ppytest_asyncio.plugin", "-ptests.lanes.plugin", "-ptests.lanes.results"]
    options = ["--asyncio-mode=auto", "--tb=native", "--results=results.json"]
    subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *options],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        check=False,
    )
    return read_results(folder / "results.json")


@pytest.mark.parametrize("name", OFFENDERS)
def test_an_unmarked_test_that_is_not_hermetic_fails(results: Results, name: str) -> None:
    reports = {failure.test: failure.report for failure in results.failures}
    assert f"This hermetic test {OFFENDERS[name][2]}" in reports[f"test_samples.py::test_{name}"]


def test_hermetic_and_marked_tests_pass(results: Results) -> None:
    assert (results.passed, len(results.failures)) == (4, len(OFFENDERS))
