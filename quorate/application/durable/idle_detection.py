"""Detects whether a durable function is idle, which means that it has only durable waits.

An idle function can be suspended and resumed later. A function that is busy, or has an asyncio
timer running, must stay on its worker. asyncio does not expose what a task waits for, so this
module inspects the task's coroutines.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import sysconfig
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack
from contextvars import Context as Variables
from itertools import pairwise
from pathlib import Path
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from ..context import CURRENT, Context, GetContext

Task = asyncio.Task[Any]

SEEN_SECONDS = 1.0
BUSY, TIMED, WAITING = range(3)  # TIMED: waiting under an asyncio timer
HERE = str(Path(__file__).parent)  # Timers in this directory are durable, so they do not count.
PACKAGE = str(Path(__file__).parents[2])
LIBRARIES = tuple({sysconfig.get_paths()[name] for name in ("stdlib", "purelib", "platlib")})
WAIT: CodeType = asyncio.tasks._wait.__code__  # type: ignore[attr-defined]
GROUP_EXITS = {
    getattr(asyncio.TaskGroup, name).__code__
    for name in ("__aexit__", "_aexit")
    if hasattr(asyncio.TaskGroup, name)
}
EXITS = ("__exit__", "__aexit__")
PLAIN_AWAITS = frozenset({"FutureIter", "coroutine_wrapper", "NoneType"})
CONTAINERS = (list, tuple, set, frozenset, dict, deque)


# -- whose task it is ------------------------------------------------------------------------------


class _TaskSnapshot(NamedTuple):
    """A snapshot of a loop's tasks, by the id of the job context that started them. It is shared,
    so that a thousand waiting functions do not each scan all tasks."""

    loop: asyncio.AbstractEventLoop
    at: float
    tasks: dict[int, list[Task]]


_snapshots: list[_TaskSnapshot] = []  # the latest snapshot


def attempt_tasks(context: Context, since: float = math.inf) -> list[Task]:
    """Returns the asyncio tasks of this attempt, from a snapshot taken after `since` (loop time).

    Library tasks that the function neither holds nor awaits are left out. Such a task, like the
    cleaner of a connection pool, may serve other jobs and never ends.
    """
    loop = asyncio.get_running_loop()
    is_fresh = bool(_snapshots) and _snapshots[0].loop is loop and _snapshots[0].at >= since
    job_tasks = _snapshots[0].tasks.get(id(context), []) if is_fresh else []
    if not job_tasks or any(
        task.done() for task in job_tasks
    ):  # A finished task may have started others.
        _snapshots[:] = [_TaskSnapshot(loop, loop.time(), _tasks_by_context())]
        loop.call_later(SEEN_SECONDS, _drop_snapshot, _snapshots[0], context=Variables())
        job_tasks = _snapshots[0].tasks.get(id(context), [])
    user_tasks = [task for task in job_tasks if not _is_library_task(task)]
    if len(user_tasks) == len(job_tasks):
        return user_tasks
    held_ids = {id(each) for task in user_tasks for each in _held_by(task)}
    return [
        *user_tasks,
        *(task for task in job_tasks if id(task) in held_ids and task not in user_tasks),
    ]


def _drop_snapshot(snapshot: _TaskSnapshot) -> None:
    if snapshot in _snapshots:
        _snapshots.remove(snapshot)


def _tasks_by_context() -> dict[int, list[Task]]:
    tasks_by_context: dict[int, list[Task]] = {}
    for task in asyncio.all_tasks():
        if (context := _existing_context(_context_variables(task).get(CURRENT))) is not None:
            tasks_by_context.setdefault(id(context), []).append(task)
    return tasks_by_context


def _existing_context(get_context: GetContext | None) -> Context | None:
    """Returns the job's Context if it exists already, without creating one."""
    run = getattr(get_context, "__self__", None)
    if run is not None and hasattr(run, "created_context"):
        return run.created_context  # type: ignore[no-any-return]
    return None if get_context is None else get_context()


def _context_variables(task: Task) -> Variables:
    if hasattr(task, "get_context"):  # from Python 3.12 on
        found: Variables = task.get_context()
        return found
    held = (each for each in gc.get_referents(task) if isinstance(each, Variables))
    return next(held, Variables())


def _is_library_task(task: Task) -> bool:
    code = _code_of(task.get_coro())
    if code is None or code.co_filename.startswith(PACKAGE):
        return False
    return code.co_filename.startswith(LIBRARIES)


def _held_by(task: Task) -> Iterator[object]:
    """Yields the objects in the variables of the task's coroutines, including container items."""
    for coroutine in coroutine_chain(task):
        for value in _referents(coroutine):
            yield value
            if isinstance(value, CONTAINERS):
                yield from gc.get_referents(value)
            elif isinstance(value, MethodType):  # the exit method of an entered context manager
                yield from getattr(value.__self__, "_tasks", ())
    if (future := _awaited_future(task)) is not None:
        yield future
        yield from getattr(future, "_children", None) or ()


# -- what it does ----------------------------------------------------------------------------------


def idle_state(tasks: Collection[Task], waits: Iterable[Any]) -> int:
    """Classifies a durable function by what its asyncio tasks do. Returns WAITING if they only
    await `waits` or each other, TIMED if they do so under an asyncio timer, and otherwise BUSY."""
    known_futures = {*tasks, *waits}
    state = WAITING
    for task in tasks:
        state = min(state, _task_state(task, known_futures))
        if state == BUSY:
            break
    return state


def _task_state(task: Task, known_futures: set[Any]) -> int:
    future, coroutines = _awaited_future(task), [*coroutine_chain(task)]
    if future is None or task.cancelling() or None in coroutines:
        return BUSY  # It is running, about to run, or opaque.
    dependencies = _dependencies(future, coroutines, known_futures)
    if not all(_depends_only_on(each, known_futures) for each in dependencies):
        return BUSY
    is_timed = any(
        has_timer(value) for coroutine in coroutines for value in variables_of(coroutine)
    )
    return TIMED if is_timed else WAITING


def _awaited_future(task: Task) -> Any:
    return getattr(task, "_fut_waiter", None)


def _depends_only_on(future: Any, known_futures: set[Any]) -> bool:
    """Returns whether only the futures in `known_futures` can complete this future."""
    if future in known_futures or future.done():
        return True
    children = getattr(future, "_children", None)  # of `asyncio.gather`
    if children is None:
        children = [*_shielded(future)]
    return bool(children) and all(_depends_only_on(child, known_futures) for child in children)


def _shielded(future: Any) -> Iterator[Any]:
    for callback, _ in getattr(future, "_callbacks", None) or ():
        # The inner future has a callback of that function, too, which knows the outer one.
        if getattr(callback, "__qualname__", "") == "shield.<locals>._outer_done_callback":
            yield _closure(callback)["inner"]


def _dependencies(future: Any, coroutines: list[Any], known_futures: set[Any]) -> Iterable[Any]:
    """Returns the futures on which this future depends, seeing through asyncio's helpers."""
    innermost = coroutines[-1]
    code = _code_of(innermost)
    if code is WAIT:
        return [*innermost.cr_frame.f_locals["fs"]]
    if code is asyncio.wait_for.__code__:  # before Python 3.12
        return [innermost.cr_frame.f_locals["fut"]]
    if code in GROUP_EXITS:
        return [*innermost.cr_frame.f_locals["self"]._tasks]
    caller = coroutines[-2] if len(coroutines) > 1 else None
    if caller is not None and _code_of(caller).co_name == "_wait_for_one":  # type: ignore
        return _as_completed_pending(innermost, caller, known_futures) or [future]
    return [future]


def _as_completed_pending(
    get_coroutine: Any, wait_coroutine: Any, known_futures: set[Any]
) -> list[Any]:
    """Returns the pending futures of an `asyncio.as_completed`, or [] if it has a timeout."""
    iterator = wait_coroutine.cr_frame.f_locals.get("self")
    if iterator is not None:  # from Python 3.13 on
        return [] if iterator._timeout_handle is not None else [*iterator._todo]
    queue = get_coroutine.cr_frame.f_locals.get("self")
    for future in known_futures:
        for callback, _ in getattr(future, "_callbacks", None) or ():
            if getattr(callback, "__name__", "") == "_on_completion":
                cells = _closure(callback)
                if cells.get("done") is queue:
                    return [] if cells.get("timeout_handle") is not None else [*cells["todo"]]
    return []


def _closure(function: Any) -> dict[str, Any]:
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells}


def coroutine_chain(task: Task) -> Iterator[Any]:
    """Yields the task's chain of coroutines, the outermost first. None marks an opaque
    awaitable."""
    awaited: Any = task.get_coro()
    while True:
        if inspect.iscoroutine(awaited):
            yield awaited
            awaited = awaited.cr_await
        elif inspect.isgenerator(awaited):
            yield awaited
            awaited = awaited.gi_yieldfrom
        elif inspect.isasyncgen(awaited):
            yield awaited
            awaited = awaited.ag_await
        else:
            inner = [each for each in gc.get_referents(awaited) if _code_of(each) is not None]
            if not inner:
                if type(awaited).__name__ not in PLAIN_AWAITS:
                    yield None
                return
            awaited = inner[0]  # a call of an asynchronous generator, or a wrapped coroutine


def _code_of(coroutine: Any) -> CodeType | None:
    for name in ("cr_code", "gi_code", "ag_code"):
        if (code := getattr(coroutine, name, None)) is not None:
            return code  # type: ignore[no-any-return]
    return None


def variables_of(step: Any) -> list[Any]:
    code = _code_of(step)
    if code is None or code.co_filename.startswith(HERE):
        return []
    return _referents(step)


def _referents(coroutine: Any) -> list[Any]:
    """Returns a coroutine's variables, and the bound exit method of each open `with` statement."""
    referents = gc.get_referents(coroutine)
    rebound_exits = (  # From Python 3.14 on, the function and its owner are stored separately.
        MethodType(exit_, owner)
        for exit_, owner in pairwise(referents)
        if isinstance(exit_, FunctionType) and exit_.__name__ in EXITS
    )
    return [*referents, *rebound_exits]


def has_timer(held: Any, depth: int = 3) -> bool:
    """Returns whether the object is a running timer, or an entered context manager that holds
    one."""
    owner: Any = held.__self__ if isinstance(held, MethodType) else held
    if type(owner).__name__ == "TimerHandle":  # of asyncio or uvloop
        return not owner.cancelled()
    if isinstance(owner, asyncio.Timeout):
        return owner.when() is not None
    if owner is held or not depth:
        return False
    if isinstance(owner, ExitStack | AsyncExitStack):
        inner = [exit_ for _, exit_ in owner._exit_callbacks]  # type: ignore[union-attr]
    elif _code_of(getattr(owner, "gen", None)) is not None:  # made by `contextmanager`
        inner = _referents(owner.gen)
    else:
        inner = [*gc.get_referents(owner), *getattr(owner, "__dict__", {}).values()]
    return any(has_timer(each, depth - 1) for each in inner)
