"""Locks and late imports that keep working in a forked child.

A child has only the thread that forked. A lock that another thread held at that moment stays locked
for ever, and that includes Python's lock for a module that the thread was importing.
"""

from __future__ import annotations

import _thread
import importlib
import logging  # noqa: F401
import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

FORK_WAIT_SECONDS = 10.0  # The limit prevents a deadlock if an import waits for the forking thread.

_imports: set[_thread.RLock] = set()  # Each import in progress holds one of these locks.


class ProcessLock:
    """A reentrant lock that is unlocked in a forked child, even if no fork hook ran, as in uWSGI.

    It is a lock of the operating system under gevent too, so do no network I/O while you hold it.
    Write `with lock():`. No Python code then runs between acquiring the lock and entering the
    block, so an exception from a signal handler cannot leave it locked.
    """

    def __init__(self) -> None:
        self._by_process: dict[int, _thread.RLock] = {}

    def __call__(self) -> _thread.RLock:
        pid = os.getpid()
        return self._by_process.get(pid) or self._by_process.setdefault(pid, _thread.RLock())


# Held during a fork. Hold it for short work that a child must not inherit half done.
fork_lock = ProcessLock()
# `Popen` waits until every copy of a pipe is closed. If another thread forked meanwhile, it would
# wait for as long as that fork lives. So a worker holds this lock for both, before any other lock.
spawn_lock = ProcessLock()


@contextmanager
def without_forks() -> Iterator[None]:
    """Keeps other threads from forking while the worker starts a program."""
    with spawn_lock(), fork_lock():  # A fork that bypasses the worker's hooks takes the second.
        yield


@contextmanager
def late_import() -> Iterator[None]:
    """Makes a fork in another thread wait for the import statements in the block."""
    in_progress = _thread.RLock()
    with in_progress:
        try:
            with fork_lock():
                _imports.add(in_progress)
            yield
        finally:
            _imports.discard(in_progress)


def import_module(name: str, package: str | None = None) -> ModuleType:
    """Calls `importlib.import_module` inside `late_import`."""
    with late_import():
        return importlib.import_module(name, package)


def _before_fork() -> None:
    awaited: set[_thread.RLock] = set()
    while fork_lock().acquire() and (pending := _imports - awaited):
        fork_lock().release()  # An import may need it.
        for in_progress in pending:
            if in_progress.acquire(timeout=FORK_WAIT_SECONDS):
                in_progress.release()
        awaited |= pending


# Hooks run in reverse order. This one must run before that of `logging`, whose lock imports need.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=lambda: fork_lock().release(),
        after_in_child=_imports.clear,
    )
