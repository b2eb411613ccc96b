"""Recognises the background tasks of libraries among the branches of a durable function.

Such a task, like the cleaner of a connection pool, may serve other jobs and never ends. Without
`strict`, it does not keep the function on its worker.
"""

from __future__ import annotations

import asyncio
import inspect
import sysconfig
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from .clean_up_blocks import chain
from .task_scope import Branch, TaskScope

PACKAGE = str(Path(__file__).parents[2])
LIBRARIES = tuple({sysconfig.get_paths()[name] for name in ("stdlib", "purelib", "platlib")})
CONTAINERS = (list, tuple, set, frozenset, deque)


def without_library_tasks(scope: TaskScope) -> list[Branch]:
    """Returns the branches that run the function's code, or that this code holds or awaits."""
    own = [branch for branch in scope.branches if not _runs_library_code(branch)]
    for branch in own:  # The list grows, because a held task may await others.
        held = {id(each) for each in _held_by(branch)}
        own += [each for each in scope.branches if id(each.task) in held and each not in own]
    return own


def _runs_library_code(branch: Branch) -> bool:
    code = getattr(branch.work, "cr_code", None)
    if code is None or branch.parent is None or branch.is_durable:
        return False
    return bool(code.co_filename.startswith(LIBRARIES) and not code.co_filename.startswith(PACKAGE))


def _held_by(branch: Branch) -> Iterator[object]:
    """Yields what the branch awaits, and the values of its variables with their items."""
    values = [value for _, frame in chain(branch.work) for value in frame.f_locals.values()]
    for value in (branch.awaited, *values):
        yield value
        if isinstance(value, dict):
            yield from (*value, *value.values())
        elif isinstance(value, CONTAINERS):
            yield from value
        elif isinstance(value, asyncio.TaskGroup):
            yield from vars(value)["_tasks"]
        elif isinstance(value, asyncio.Future):
            yield from _inner_futures(value)


def _inner_futures(future: object) -> Iterator[object]:
    """Yields the futures behind the result of `asyncio.gather` or `asyncio.shield`."""
    for child in getattr(future, "_children", ()):
        yield child
        yield from _inner_futures(child)
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__name__", "") == "_outer_done_callback":
            yield inspect.getclosurevars(callback).nonlocals["inner"]
