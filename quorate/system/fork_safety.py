"""Locks and late imports that keep working in a forked child.

A child has only the thread that forked. A lock that another thread held at that moment stays locked
for ever, and that includes Python's lock for a module that the thread was importing.
"""

import _thread
import importlib
import logging  # noqa: F401
import os
import time
import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import ModuleType

FORK_WAIT_SECONDS = 10.0  # The limit prevents a deadlock if an import waits for the forking thread.
# A fork that takes longer is stuck in a library's hook, which may wait for the waiting thread.
HOOK_WAIT_SECONDS = 1.0

_starts: dict[int, _thread.RLock] = {}  # Each program start holds one of these, by its thread's id.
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
# Calls that run the fork hooks of libraries take turns. Other program starts never wait for this.
_fork_turn = ProcessLock()


@contextmanager
def _held_if_possible(lock: _thread.RLock, seconds: float) -> Iterator[None]:
    is_held = lock.acquire(timeout=seconds)
    try:
        yield
    finally:
        if is_held:
            lock.release()


@contextmanager
def without_forks() -> Iterator[None]:
    """Makes a fork in another thread wait while the block starts a program.

    `Popen` waits until every copy of a pipe is closed. If another thread forked meanwhile, it would
    wait for as long as that fork lives. Program starts do not wait for each other.
    """
    thread = _thread.get_ident()
    if thread in _starts:
        yield
        return
    in_progress = _thread.RLock()
    with in_progress:
        try:
            with _held_if_possible(fork_lock(), HOOK_WAIT_SECONDS):
                _starts[thread] = in_progress
            yield
        finally:
            _starts.pop(thread, None)


def forking() -> AbstractContextManager[None]:
    """Surrounds a call that runs the fork hooks, such as `Popen` with a `preexec_fn`. Such a call
    cannot use `without_forks`, because the fork that would wait for it holds the hooks' locks."""
    if _thread.get_ident() in _starts:
        return nullcontext()
    return _held_if_possible(_fork_turn(), FORK_WAIT_SECONDS)


@contextmanager
def late_import() -> Iterator[None]:
    """Makes a fork in another thread wait for the import statements in the block."""
    in_progress = _thread.RLock()
    with in_progress:
        try:
            with _held_if_possible(fork_lock(), HOOK_WAIT_SECONDS):
                _imports.add(in_progress)
            yield
        finally:
            _imports.discard(in_progress)


def import_module(name: str, package: str | None = None) -> ModuleType:
    """Calls `importlib.import_module` inside `late_import`."""
    with late_import():
        return importlib.import_module(name, package)


def allow_fork_with_threads() -> None:
    """Call this before a deliberate fork. Python warns if the process has threads, and under
    `-W error` it raises that warning in the parent, which then never learns the child's id."""
    warnings.filterwarnings(
        "ignore", "This process .* is multi-threaded", DeprecationWarning, r"(cluster|quorate)\."
    )


def _before_fork() -> None:
    awaited: set[_thread.RLock] = set()
    while fork_lock().acquire() and (pending := _imports - awaited):
        fork_lock().release()  # An import may need it.
        for in_progress in pending:
            if in_progress.acquire(timeout=FORK_WAIT_SECONDS):
                in_progress.release()
        awaited |= pending
    if _thread.get_ident() not in _starts:  # Otherwise the child closes the pipes at its `exec`.
        _wait_for_starts()


def _wait_for_starts() -> None:
    deadline = time.monotonic() + FORK_WAIT_SECONDS
    while pending := [*_starts.values()]:
        seconds = deadline - time.monotonic()
        if seconds <= 0 or not pending[0].acquire(timeout=seconds):
            return
        pending[0].release()
        if pending[0] in [*_starts.values()]:  # It belongs to a greenlet of this thread.
            return


def _after_fork() -> None:
    _imports.clear()
    _starts.clear()


# Hooks run in reverse order. This one must run before that of `logging`, whose lock imports need.
os.register_at_fork(
    before=_before_fork,
    after_in_parent=lambda: fork_lock().release(),
    after_in_child=_after_fork,
)
