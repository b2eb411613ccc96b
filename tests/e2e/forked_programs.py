"""Starts Python programs as forks of a server that has imported Quorate.

Imports are most of the cost of a short-lived process. In a module that uses the fixture `forked`,
`subprocess` and `asyncio` start `sys.executable` as a fork, whether the test or the code under test
asks for it. Such a fork is a real child of the test's process, so pipes, signals and exit codes
work as usual. Its own children start as new interpreters, except those of the few programs that
`starts_many_children` lists, such as `quorate dev`. A program that needs other interpreter options
or another release of Quorate also starts as a new interpreter.

A fork has the server's modules, hash seed and entries in /proc. Do not use the fixture to test what
a program imports, how much memory it needs, or a variable that it reads during its imports.

Forks of `node.py` skip the long wait for their first election; `quick_elections.py` explains how.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from chaos.live.processes import ROOT
from tests.e2e.fork_client import Forks
from tests.lanes import is_real
from tests.lanes.guard import unguarded

SERVERS = pytest.StashKey[dict[tuple[str, ...], Forks]]()


def start_server(config: pytest.Config, modules: tuple[str, ...]) -> Forks:
    """Starts a server that lasts until pytest exits, and waits for its imports."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    argv = [sys.executable, "-m", "tests.e2e.preloaded_interpreter", *modules]
    with theirs:
        server = subprocess.Popen(argv, stdin=theirs, cwd=ROOT, env=os.environ | {"PYTHONPATH": ""})
    config.add_cleanup(server.wait)
    config.add_cleanup(server.kill)
    config.add_cleanup(ours.close)
    assert ours.recv(32) == b"ready"
    return Forks(ours)


@contextmanager
def forking(request: pytest.FixtureRequest, *modules: str) -> Iterator[None]:
    """Starts Python programs as forks of a server that has also imported `modules`."""
    selected = (item for item in request.session.items if item.path == request.path)
    if sys.platform != "linux" or not any(map(is_real, selected)):
        yield
        return
    servers = request.config.stash.setdefault(SERVERS, {})
    if modules not in servers:
        with unguarded():  # The module's first test may be hermetic.
            servers[modules] = start_server(request.config, modules)
    with servers[modules].replace_new_interpreters():
        yield


@pytest.fixture(scope="module")
def forked(quick_starts: None, request: pytest.FixtureRequest) -> Iterator[None]:
    """Starts Python programs as forks, until the last test of the module has ended."""
    with forking(request):
        yield
