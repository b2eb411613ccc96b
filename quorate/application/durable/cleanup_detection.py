"""Finds out from the source of a function whether it runs durable calls when it is cancelled.

Cancelling a job normally ends it at once. Only a function that has clean-up steps needs to go on,
and to be woken if it has left its worker. So the worker tells the cluster about such a function
before it starts the first call that the clean-up may have to undo.
"""

from __future__ import annotations

import ast
import dis
import inspect
import os
import textwrap
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

from .idle_detection import PACKAGE

CANCELLATIONS = frozenset({"BaseException", "CancelledError", "ThreadStopped"})
CALLS = frozenset({"run", "call", "sleep", "event", "ask"})
CONTEXTS = frozenset({"ctx", "context"})
ENTERS = ("__aenter__", "__enter__")
EXITS = ("__aexit__", "__exit__")
STDLIB = ("asyncio", "concurrent", "contextlib.py", "runpy.py", "threading.py")
NOT_USERS = (PACKAGE + os.sep, *(str(Path(ast.__file__).with_name(name)) for name in STDLIB))


class CleanUp(NamedTuple):
    """`exists`: the code has clean-up that may make durable calls. `lines`: where, if known."""

    exists: bool = False
    lines: tuple[range, ...] = ()


NONE = CleanUp()
CODES_MAX = 10_000
# Code that `on_stack` can skip, by its id, because hashing a code object visits all its constants.
# The values keep the ids from being reused.
_irrelevant: dict[int, CodeType] = {}


def on_stack(frame: FrameType | None, last: FrameType | None = None) -> tuple[bool, bool]:
    """Returns whether any frame from `frame` down to `last` has clean-up code, and whether any is
    running that code now."""
    exists = is_running = False
    while frame is not None:
        if id(frame.f_code) not in _irrelevant:
            code = frame.f_code
            found = of_code(code)
            if found.exists:
                exists, line = True, frame.f_lineno
                is_running = is_running or any(line in lines for lines in found.lines)
            if code.co_name in EXITS:
                is_running = True
            elif not found.exists and len(_irrelevant) < CODES_MAX:
                _irrelevant[id(code)] = code
        if frame is last:
            break
        frame = frame.f_back
    return exists, is_running


@lru_cache(maxsize=CODES_MAX)
def of_code(code: CodeType) -> CleanUp:
    if code.co_filename.startswith(NOT_USERS):
        return NONE
    if code.co_name in ENTERS or {"AsyncExitStack", "ExitStack"} & {*code.co_names}:
        return CleanUp(exists=True)
    if not code.co_exceptiontable or code.co_name == "<module>":
        return NONE
    try:
        source, first = inspect.getsourcelines(code)
        tree = ast.parse(textwrap.dedent("".join(source)))
    except (OSError, SyntaxError):  # Without the source, every handler may be clean-up.
        return CleanUp(any(each.opname == "PUSH_EXC_INFO" for each in dis.get_instructions(code)))
    is_async = bool(code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR))
    lines = tuple(
        range(first + block[0].lineno - 1, first + (block[-1].end_lineno or 0))
        for block in _blocks(tree.body[0])
        if _may_call(block, is_async=is_async)
    )
    return CleanUp(bool(lines), lines)


def _blocks(parent: ast.AST) -> Iterator[list[ast.stmt]]:
    """Yields the blocks of this function that run on a cancellation, without nested functions."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            continue
        if isinstance(node, ast.Try | ast.TryStar):
            if node.finalbody:
                yield node.finalbody
            for handler in node.handlers:
                if handler.type is None or not CANCELLATIONS.isdisjoint(_names([handler.type])):
                    yield handler.body
        yield from _blocks(node)


def _may_call(block: list[ast.stmt], *, is_async: bool) -> bool:
    """Whether the block may make a durable call. Async code has to await something. Plain code has
    to name the call or pass its context on."""
    nodes = [node for statement in block for node in ast.walk(statement)]
    if is_async:
        return any(isinstance(node, ast.Await | ast.AsyncWith | ast.AsyncFor) for node in nodes)
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    if any(isinstance(call.func, ast.Attribute) and call.func.attr in CALLS for call in calls):
        return True
    passed = [each for call in calls for each in (*call.args, *(k.value for k in call.keywords))]
    return any(isinstance(each, ast.Name) and each.id in CONTEXTS for each in passed)


def _names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    for node in (each for top in nodes for each in ast.walk(top)):
        if isinstance(node, ast.Name | ast.Attribute):
            yield node.id if isinstance(node, ast.Name) else node.attr
