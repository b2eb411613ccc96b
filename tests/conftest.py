"""The hooks and fixtures that apply to all tests."""

import inspect
import logging
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import web_app
from rich.console import Console

from chaos.live import processes
from quorate import pytest_plugin
from quorate.clients.connection import default_retry_duration
from quorate.clients.sync import LoopThread
from tests.databases import mariadb, mariadb_server, postgresql, postgresql_server
from tests.e2e.forked_programs import forked
from tests.lanes import is_real
from tests.lanes.allowed_skips import pytest_make_collect_report, pytest_runtest_makereport
from tests.stopped_clock import StoppedClock, clock_without_pauses

# pytest finds these fixtures and hooks through the names that this module imports.
__all__ = [
    "forked", "mariadb", "mariadb_server", "postgresql", "postgresql_server",
    "pytest_make_collect_report", "pytest_runtest_makereport",
]  # fmt: skip

pytest_plugins = [
    "tests.lanes.costs",
    "tests.lanes.plugin",
    "tests.lanes.results",
    "tests.lanes.selection",
    "tests.lanes.shards",
]

# Compiling all tests takes longer than running those of one subject, so bytecode is written even if
# PYTHONDONTWRITEBYTECODE is set.
sys.dont_write_bytecode = False

# Under nohup, the processes that tests start would ignore SIGHUP too. A handler is not inherited.
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_runtest_teardown() -> None:
    """Clears a cache in aiohttp that would keep up to a thousand applications alive."""
    # It is private there and may be gone one day.
    if (cached := getattr(web_app, "_cached_build_middleware", None)) is not None:
        cached.cache_clear()


@pytest.fixture(autouse=True, scope="session")
def quick_starts() -> Iterator[None]:
    """Makes child processes start faster: they write bytecode, and skip loading the system's CA
    certificates."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
        patch.setenv("SSL_CERT_FILE", os.devnull)
        patch.setenv("SSL_CERT_DIR", os.devnull)
        yield


@pytest.fixture(autouse=True, scope="session")
def wide_plain_terminal() -> Iterator[None]:
    """Makes the output of commands independent of the terminal in which the tests run."""
    from quorate.cli import terminal

    def wide_console(**options: Any) -> Console:
        return Console(**options, width=int(os.environ.get("COLUMNS", "200")))

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NO_COLOR", "1")
        patch.delenv("COLUMNS", raising=False)  # A test may set it.
        patch.setattr(terminal, "Console", wide_console)
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config) -> None:
    """Makes Hypothesis try the same examples in every run with the profile "ci". Even with a fixed
    seed, it would parse all imported modules and mix in their constants. That also takes seconds.

    After a failure, Hypothesis would run git to find the project's folder. A hermetic test would
    then report that process instead of its own failure."""
    if hypothesis := sys.modules.get("hypothesis"):
        with suppress(ImportError):  # Hypothesis may change these internals.
            from hypothesis.internal import branches

            branches._git_repo_root = lambda: config.rootpath  # type: ignore[assignment]
    if hypothesis and hypothesis.settings().derandomize:
        with suppress(ImportError):  # Hypothesis may change these internals.
            from hypothesis.internal.conjecture import providers
            from hypothesis.internal.constants_ast import Constants

            providers._get_local_constants = Constants
            providers._get_imported_constants = lambda modules: Constants()  # type: ignore[assignment]


@pytest.fixture(autouse=True, scope="session")
def own_ports() -> None:
    """Leaves the ports from 16,000 on to `quorate.testing.free_port`, which does not know the
    reservations of `chaos.live.processes`."""
    processes.taken.update(range(16_000, 65_536))


@pytest.fixture(scope="module")
def quorate_node(
    tmp_path_factory: pytest.TempPathFactory, _quorate_thread: LoopThread
) -> Iterator[str]:
    """The plugin's node, but for one module only. A node that ran on would log into later tests,
    call what they have patched, and give them jobs that other modules have left."""
    yield from inspect.unwrap(pytest_plugin.quorate_node)(tmp_path_factory, _quorate_thread)


@pytest.fixture(autouse=True)
def restore_environment() -> Iterator[None]:
    """The command line exports flags such as `--cell` as variables. If a test calls it in this
    process, they would apply to all later tests."""

    def variables() -> dict[str, str]:
        return {name: os.environ[name] for name in os.environ if name.startswith("QUORATE_")}

    before = variables()
    yield
    for name in variables().keys() - before.keys():
        del os.environ[name]
    os.environ.update(before)


@cache
def _mentions(path: Path, *words: str) -> bool:
    text = path.read_text(encoding="utf-8").lower()
    return any(word in text for word in words)


@pytest.fixture(autouse=True)
def outside_web_servers() -> Iterator[None]:
    """Once a test has imported a web server, every later client of the process would give up after
    two seconds, as in a web request. So no module counts as a web server unless a test says so."""
    with patch.object(default_retry_duration, "WEB_SERVERS", ()):
        yield


@pytest.fixture(autouse=True)
def without_django(request: pytest.FixtureRequest) -> Iterator[None]:
    """Once a test has set up Django, every later worker of the process would check Django's
    connections after its jobs, in another thread. Only tests about Django get that."""
    if "django.conf" not in sys.modules or _mentions(request.path, "django"):
        yield
        return
    with patch("quorate.utils.django_connections.is_django_in_use", lambda: False):
        yield


@pytest.fixture
async def no_pauses(request: pytest.FixtureRequest) -> AsyncIterator[StoppedClock | None]:
    """A clock for a real test whose short timeout also applies to a party that must not time out.
    Virtual time has no pauses anyway."""
    with clock_without_pauses() if is_real(request.node) else nullcontext() as clock:
        yield clock


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """pytest's `caplog`, without the records that libraries log in threads of earlier tests."""
    earlier = set(threading.enumerate()) - {threading.current_thread()}

    def is_of_this_test(record: logging.LogRecord) -> bool:
        return record.name.startswith("quorate") or threading.current_thread() not in earlier

    with caplog.filtering(is_of_this_test):
        yield caplog


@pytest.fixture
def may_share_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets two applications have one task in one queue, as after an upgrade from 0.7.0."""
    check = "cluster.services.applications.deploying.require_no_new_sharing"
    monkeypatch.setattr(check, lambda *arguments: None)
