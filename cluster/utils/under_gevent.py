"""What an embedded node needs if gevent has patched its process.

The node's event loop then runs in a thread of its own, and the node's other "threads" are greenlets
in that same thread. A blocking call in any of them stops the loop. Without gevent, each function
here is the plain call.
"""

import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from quorate.system.fork_safety import allow_fork_with_threads

_is_forked_child = False


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a function of the standard library as it was before gevent replaced it."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return getattr(module, name)
    return monkey.get_original(module.__name__, name)


def _shares_loop_thread() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading") and not _is_forked_child


def call_blocking[T](function: Callable[..., T], *args: Any) -> T:
    """Call `function`, which must take none of gevent's locks, and let the loop run meanwhile."""
    if not _shares_loop_thread():
        return function(*args)

    def outcome() -> T | Exception:
        try:
            return function(*args)
        except Exception as error:  # The pool would print it.
            return error

    result: T | Exception = sys.modules["gevent"].get_hub().threadpool.apply(outcome)
    if isinstance(result, Exception):
        raise result
    return result


def let_loop_run() -> None:
    """Call this between the steps of long work in a thread."""
    if _shares_loop_thread():
        sys.modules["gevent"].sleep(0)


def fork() -> int:
    """Fork a child that never runs the parent's greenlets. gevent's own `fork` fails outside the
    main thread."""
    global _is_forked_child
    allow_fork_with_threads()
    pid: int = unpatched(os, "fork")()
    if pid == 0:
        _is_forked_child = True
        for name in ("fork", "waitpid", "close"):
            setattr(os, name, unpatched(os, name))
    return pid


def wait_for_child(pid: int) -> int | None:
    """Wait for a child of `fork`, and return its wait status. Return None if the host program has
    taken that status, as gevent does with all children once it has started one."""
    try:
        status: int = call_blocking(unpatched(os, "waitpid"), pid, 0)[1]
    except ChildProcessError:
        return None
    return status
