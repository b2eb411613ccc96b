"""Patches `time`, `datetime.now` and names imported from them, so that simulated code reads virtual
time. Other threads of the process still see real time."""

import ctypes
import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, tzinfo
from functools import wraps
from typing import Any

from .monkeypatching import patch_attribute
lazy from .deterministic_threads import ThreadScheduler
lazy from .node_clock import WorldClock

# Only these standard modules import clock functions by name. Test runners are not patched.
OWN_NAMES = ("threading", "queue")
# These functions read the clock when they are given no time.
OF_NOW = ("localtime", "gmtime", "ctime", "asctime", "strftime")
RUNNERS = ("_pytest", "pytest", "pluggy", "xdist", "execnet", "hypothesis", "coverage")


def patch_clock_functions(stack: ExitStack, clock: WorldClock, turns: ThreadScheduler) -> None:
    """Patches the clock functions, and the names that modules have imported from them, until
    `stack` closes."""
    patched_by_id = patch_time_module(stack, clock, turns)
    for module, name, value in [*_imported_clock_functions(patched_by_id)]:
        patch_attribute(stack, module, name, patched_by_id[id(value)])


def patch_time_module(
    stack: ExitStack, clock: WorldClock, turns: ThreadScheduler
) -> dict[int, Callable[..., Any]]:
    """Patches `time` and `datetime` until `stack` closes. Returns the new functions of `time`, by
    the id of their originals."""
    loop, real = turns.loop, {name: getattr(time, name) for name in OF_NOW}

    def now_s() -> float:
        return clock.now_ms() / 1000

    def local_now() -> time.struct_time:
        local: time.struct_time = real["localtime"](now_s())
        return local

    def sleep(seconds: float) -> None:
        if turns.is_stepped():
            turns.pause(seconds)
        else:
            loop.clock.awake_s += seconds  # Sleeping in the loop's thread blocks everything else.

    virtual: dict[str, Callable[..., Any]] = {
        "time": now_s,
        "time_ns": lambda: clock.now_ms() * 1_000_000,
        "monotonic": loop.time,
        "monotonic_ns": lambda: int(loop.time() * 1e9),
        "perf_counter": loop.time,
        "perf_counter_ns": lambda: int(loop.time() * 1e9),
        "sleep": sleep,
        "localtime": lambda at=None: real["localtime"](now_s() if at is None else at),
        "gmtime": lambda at=None: real["gmtime"](now_s() if at is None else at),
        "ctime": lambda at=None: real["ctime"](now_s() if at is None else at),
        "asctime": lambda at=None: real["asctime"](local_now() if at is None else at),
        "strftime": lambda text, at=None: real["strftime"](text, local_now() if at is None else at),
    }
    patched_by_id: dict[int, Callable[..., Any]] = {}
    for name, call in virtual.items():
        original = getattr(time, name)
        patched_by_id[id(original)] = _patched(stack, turns, call, original)
        patch_attribute(stack, time, name, patched_by_id[id(original)])
    _replace_now(stack, turns, now_s)
    return patched_by_id


def _patched(
    stack: ExitStack,
    scheduler: ThreadScheduler,
    virtual: Callable[..., Any],
    real: Callable[..., Any],
) -> Callable[..., Any]:
    """Returns a function that is virtual until `stack` closes, and real afterwards. A module that
    is first imported during the simulation may keep that function."""

    @wraps(real)
    def call(*args: Any) -> Any:
        return virtual(*args) if scheduler.is_simulated_thread() else real(*args)

    # A step's annotations are resolved in the module of the wrapped function, which has no `Any`.
    call.__annotations__ = {}

    @stack.callback
    def become_real() -> None:
        nonlocal virtual
        virtual = real

    return call


def _imported_clock_functions(patched_by_id: dict[int, Any]) -> Iterator[tuple[Any, str, Any]]:
    """Finds the module attributes that imports such as `from time import sleep` have created."""
    for module_name, module in sys.modules.copy().items():
        package = module_name.partition(".")[0]
        if package in RUNNERS or (
            package in sys.stdlib_module_names and module_name not in OWN_NAMES
        ):
            continue
        table = getattr(module, "__dict__", None)
        # Few modules have a match, and this first check runs in C.
        if type(table) is dict and not patched_by_id.keys().isdisjoint(map(id, [*table.values()])):
            for name, value in table.copy().items():
                if id(value) in patched_by_id:
                    yield module, name, value


def _replace_now(stack: ExitStack, scheduler: ThreadScheduler, now_s: Callable[[], float]) -> None:
    """Patches `datetime.now` and `utcnow` in place, because code holds references to the class.
    `today` calls `time.time`, so it needs no patch."""
    # A class written in C rejects `setattr`, but the garbage collector exposes its dict.
    table = next((each for each in gc.get_referents(vars(datetime)) if type(each) is dict), None)
    if table is None or not hasattr(ctypes, "pythonapi"):
        return
    real_now, real_utcnow = table["now"], table["utcnow"]

    def now(cls: type[datetime], tz: tzinfo | None = None) -> Any:
        if scheduler.is_simulated_thread():
            return cls.fromtimestamp(now_s(), tz)
        return real_now.__get__(None, cls)(tz)

    def utcnow(cls: type[datetime]) -> Any:
        if scheduler.is_simulated_thread():
            return cls.fromtimestamp(now_s(), UTC).replace(tzinfo=None)
        return real_utcnow.__get__(None, cls)()

    for name, call in (("now", now), ("utcnow", utcnow)):
        stack.callback(_set_method, table, name, table[name])
        _set_method(table, name, classmethod(call))


def _set_method(table: dict[str, Any], name: str, method: Any) -> None:
    table[name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime))
