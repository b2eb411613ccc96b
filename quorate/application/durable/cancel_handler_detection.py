"""Finds out from the source of a function whether it runs durable calls when it is cancelled.

Cancelling a job normally ends it at once. Only a function that has clean-up steps needs to go on,
and to be woken if it has left its worker. So the worker tells the cluster about such a function
before it starts the first call that the clean-up may have to undo.

Where the source leaves it open, code counts as clean-up. A wrong "yes" costs one replay when the
job is cancelled, whereas a wrong "no" skips a compensation.
"""

from __future__ import annotations

import ast
import builtins
import dis
import inspect
import os
import textwrap
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

from .idle_detection import LIBRARIES, PACKAGE

CANCELLATIONS = frozenset({"BaseException", "CancelledError", "ThreadStopped"})
CONTEXTS = frozenset({"ctx", "context"})
HARMLESS_METHODS = frozenset({"close", "log", "progress", "append", "set", "cancel"})
ENTERS = ("__aenter__", "__enter__")
EXITS = ("__aexit__", "__exit__")
STDLIB = ("asyncio", "concurrent", "contextlib.py", "runpy.py", "threading.py")
NOT_USERS = (PACKAGE + os.sep, *(str(Path(ast.__file__).with_name(name)) for name in STDLIB))
CODES_MAX = 10_000
UNKNOWN = object()  # The value of an expression that cannot be looked up without running it.

Names = Mapping[str, Any]


@dataclass
class WithItem:
    """One context manager of a `with` statement in the user's code, with the lines of its block.
    When the block first makes a durable call, the manager's exit code is checked for clean-up."""

    lines: range
    expression: ast.expr
    has_clean_up: bool | None = None


class CleanUpAnalysis(NamedTuple):
    """The result of analysing a function's source for clean-up code: `finally` blocks, exception
    handlers and context managers that may make durable calls after a cancellation or an error."""

    exists: bool = False  # The code has clean-up that may make durable calls.
    lines: tuple[range, ...] = ()  # The lines of that clean-up, if they are known.
    # Handlers of other errors that raise again. They are clean-up only while they run.
    compensations: tuple[range, ...] = ()
    managers: tuple[WithItem, ...] = ()


NONE = CleanUpAnalysis()
# The results of `of_code`, by the id of the code, because hashing a code object visits all its
# constants. The values keep the ids from being reused.
_analysis_cache: dict[int, tuple[CodeType, CleanUpAnalysis]] = {}


def stack_clean_up(frame: FrameType | None, last: FrameType | None = None) -> tuple[bool, bool]:
    """Returns whether any frame from `frame` down to `last` has clean-up code, and whether any is
    running that code now."""
    exists = is_running = False
    while frame is not None:
        cached = _analysis_cache.get(id(frame.f_code))
        if cached is None or cached[1] is not NONE:
            has_clean_up, runs_clean_up = frame_clean_up(frame)
            exists, is_running = exists or has_clean_up, is_running or runs_clean_up
        if frame is last:
            break
        frame = frame.f_back
    return exists, is_running


def frame_clean_up(frame: FrameType) -> tuple[bool, bool]:
    """Returns whether the frame's function has clean-up code, and whether the frame is running that
    code now. The frame may be suspended."""
    analysis, line = of_code(frame.f_code, frame.f_globals), frame.f_lineno
    if any(line in lines for lines in (*analysis.lines, *analysis.compensations)):
        return True, True
    if analysis is not NONE and frame.f_code.co_name in EXITS:
        return analysis.exists, True
    enclosing = (manager for manager in analysis.managers if line in manager.lines)
    return analysis.exists or any(
        _exit_has_clean_up(manager, frame) for manager in enclosing
    ), False


def of_code(code: CodeType, names: Names | None = None) -> CleanUpAnalysis:
    """Returns the cached analysis of the code's clean-up blocks. `names` are the globals of the
    code."""
    if (cached := _analysis_cache.get(id(code))) is None:
        if len(_analysis_cache) >= CODES_MAX:
            _analysis_cache.clear()
        cached = _analysis_cache[id(code)] = code, _inspect(code, names or {})
    return cached[1]


def _inspect(code: CodeType, global_names: Names) -> CleanUpAnalysis:
    if code.co_filename.startswith(NOT_USERS):
        # An exit stack runs the user's callbacks, and a `contextmanager` the user's generator.
        runs_users_code = code.co_name in EXITS and code.co_filename.endswith("contextlib.py")
        return CleanUpAnalysis() if runs_users_code else NONE
    if code.co_name in ENTERS or {"AsyncExitStack", "ExitStack"} & {*code.co_names}:
        return CleanUpAnalysis(exists=True)
    empty_result = (
        CleanUpAnalysis() if code.co_name in EXITS else NONE
    )  # Only NONE is skipped on a stack.
    if not code.co_exceptiontable or code.co_name == "<module>":
        return empty_result
    if (source := _parse(code)) is None:  # Without the source, every handler may be clean-up.
        return CleanUpAnalysis(
            any(each.opname == "PUSH_EXC_INFO" for each in dis.get_instructions(code))
        )
    scope = _scope(code, global_names)
    lines, compensations, managers = list[range](), list[range](), list[WithItem]()
    for node in _own_nodes(source):
        if isinstance(node, ast.With | ast.AsyncWith):
            managers += (WithItem(_lines(node.body), item.context_expr) for item in node.items)
        elif isinstance(node, ast.Try | ast.TryStar):
            if _may_call_durably(node.finalbody, code, scope):
                lines.append(_lines(node.finalbody))
        elif isinstance(node, ast.ExceptHandler) and _may_call_durably(node.body, code, scope):
            if _may_catch_cancellation(node.type, scope):
                lines.append(_lines(node.body))
            elif isinstance(node.body[-1], ast.Raise):
                compensations.append(_lines(node.body))
    if not (lines or compensations or managers):
        return empty_result
    return CleanUpAnalysis(bool(lines), tuple(lines), tuple(compensations), tuple(managers))


def _parse(code: CodeType) -> ast.stmt | None:
    """Returns the definition of a function, with the line numbers of its file."""
    try:
        source, first_line = inspect.getsourcelines(code)
        tree = ast.parse(textwrap.dedent("".join(source)))
    except (OSError, SyntaxError):
        return None
    return ast.increment_lineno(tree, first_line - 1).body[0]


def _scope(code: CodeType, global_names: Names) -> Names:
    """Returns a mapping in which to look up the names that the code uses. Local variables hide
    globals and map to UNKNOWN."""
    variables = dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars), UNKNOWN)
    return ChainMap(variables, global_names, vars(builtins))  # type: ignore[arg-type]


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Yields the nodes of this function, without those of nested functions."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node
            yield from _own_nodes(node)


def _lines(block: list[ast.stmt]) -> range:
    return range(block[0].lineno, (block[-1].end_lineno or 0) + 1)


def _static_lookup(node: ast.expr, scope: Names) -> Any:
    """Looks up a name such as `a.b.c`, without running any code."""
    if isinstance(node, ast.Name):
        return scope.get(node.id, UNKNOWN)
    if (
        isinstance(node, ast.Attribute)
        and (owner := _static_lookup(node.value, scope)) is not UNKNOWN
    ):
        found = inspect.getattr_static(owner, node.attr, UNKNOWN)
        return UNKNOWN if inspect.isdatadescriptor(found) else getattr(found, "__func__", found)
    return UNKNOWN


def _may_catch_cancellation(caught: ast.expr | None, scope: Names) -> bool:
    if caught is None:
        return True
    if isinstance(caught, ast.Tuple):
        return any(_may_catch_cancellation(each, scope) for each in caught.elts)
    value = _static_lookup(caught, scope)
    if value is UNKNOWN:  # A class that the function has imported or defined is named like one.
        name = ast.unparse(caught).rpartition(".")[2]
        return name in CANCELLATIONS or not name[0].isupper() or name.isupper()
    kinds = value if isinstance(value, tuple) else (value,)
    return any(getattr(kind, "__name__", "BaseException") in CANCELLATIONS for kind in kinds)


def _may_call_durably(block: list[ast.stmt], code: CodeType, scope: Names) -> bool:
    """Returns whether the block may make a durable call. Async code has to await something. Plain
    code has to call something other than a library."""
    nodes = [node for statement in block for node in ast.walk(statement)]
    if code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return any(isinstance(node, ast.Await | ast.AsyncWith | ast.AsyncFor) for node in nodes)
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        if _passes_context(call):
            return True
        if isinstance(call.func, ast.Attribute) and call.func.attr in HARMLESS_METHODS:
            continue
        callee = _static_lookup(call.func, scope)
        is_error = isinstance(callee, type) and issubclass(callee, BaseException)
        if callee is UNKNOWN or not (is_error or _is_library_code(callee, scope)):
            return True
    return False


def _passes_context(call: ast.Call) -> bool:
    passed: Iterable[ast.expr] = (*call.args, *(each.value for each in call.keywords))
    return any(isinstance(each, ast.Name) and each.id in CONTEXTS for each in passed)


def _is_library_code(callee: Any, scope: Names) -> bool:
    """Returns whether a function or class is built in, or belongs to an installed package other
    than that of the code which uses it."""
    module = inspect.getmodule(callee)
    if module is None:
        return inspect.isbuiltin(callee) or inspect.ismethoddescriptor(callee)
    if module.__name__.partition(".")[0] == str(scope.get("__name__")).partition(".")[0]:
        return False
    file = getattr(module, "__file__", None)
    return file is None or file.startswith((*LIBRARIES, PACKAGE + os.sep))


def _exit_has_clean_up(manager: WithItem, frame: FrameType) -> bool:
    if manager.has_clean_up is None:
        scope = ChainMap(dict(frame.f_locals), frame.f_globals, vars(builtins))
        manager.has_clean_up = _inspect_manager(manager.expression, scope)
    return manager.has_clean_up


def _inspect_manager(expression: ast.expr, scope: Names) -> bool:
    if isinstance(expression, ast.Call):
        factory, has_context = _static_lookup(expression.func, scope), _passes_context(expression)
    elif (manager := _static_lookup(expression, scope)) is UNKNOWN:
        return False
    elif (
        generator := inspect.getattr_static(manager, "gen", None)
    ) is not None:  # `contextmanager`
        frame = getattr(generator, "ag_frame", None) or getattr(generator, "gi_frame", None)
        return frame is not None and frame_clean_up(frame)[0]
    else:
        factory, has_context = type(manager), False
    if factory is UNKNOWN:
        return has_context
    if _is_library_code(factory, scope) and not has_context:
        return False
    if isinstance(factory, type):
        exits = (getattr(factory, name, None) for name in EXITS)
        return any(_body_may_call(each) for each in exits if inspect.isfunction(each))
    function = inspect.unwrap(factory)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        return of_code(function.__code__, function.__globals__).exists
    return True  # A factory may return any manager.


def _body_may_call(function: Any) -> bool:
    code = function.__code__
    if code.co_filename.startswith(NOT_USERS):
        return False
    source = _parse(code)
    return source is None or _may_call_durably([source], code, _scope(code, function.__globals__))
