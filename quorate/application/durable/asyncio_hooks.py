"""Makes asyncio report the tasks, timers and primitives that a function creates to its `TaskScope`.

All changes that Quorate makes to asyncio are in this module. They are installed when the first
async task with a context runs, and pass every call from other code through unchanged.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import Context as Variables
from contextvars import copy_context
from functools import cache, partial, wraps
from typing import Any
from weakref import ref

from .step_threads import STEP
from .task_scope import SCOPE, Branch, TaskScope, Timer, owner
lazy from ..context import Context

WAITING_METHODS: dict[type, tuple[str, ...]] = {
    asyncio.Event: ("wait",),
    asyncio.Lock: ("acquire",),
    asyncio.Semaphore: ("acquire",),
    asyncio.Condition: ("wait",),
    asyncio.Queue: ("get", "put"),
}
LOOP_METHODS = ("create_task", "create_future", "call_at", "call_later")


async def observed(context: Context, work: Awaitable[Any]) -> Any:
    """Awaits the coroutine of a task as the root branch, and tracks what it creates."""
    scope, loop = context.task_scope(), asyncio.get_running_loop()
    if scope.current is not None or not hasattr(loop, "__dict__"):
        return await work
    hooks_of(loop)
    coroutine = work if hasattr(work, "send") else work.__await__()
    root = scope.root = Branch(scope, coroutine, asyncio.current_task(loop))
    scope.branches[root] = None
    scope.loop, scope.is_closed, scope.ambient = loop, False, sys.exception()
    token = SCOPE.set(scope)
    try:
        return await root
    finally:
        if scope.sequencer is None:  # Otherwise `Function.finish` closes it.
            scope.close()
        if not isinstance(sys.exception(), GeneratorExit) and SCOPE.get() is scope:
            SCOPE.reset(token)


def hooks_of(loop: asyncio.AbstractEventLoop) -> LoopHooks:
    hooks: LoopHooks | None = getattr(loop, "quorate_hooks", None)
    return hooks or LoopHooks(loop)


class LoopHooks:
    """Wraps the public scheduling methods of one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._watchers = 0
        attributes = vars(loop)
        self._earlier = {n: attributes[n] for n in (*LOOP_METHODS, "call_soon") if n in attributes}
        TaskScope.gathering = type(asyncio.gather(loop.create_future()))
        attributes.update({name: getattr(self, name) for name in LOOP_METHODS}, quorate_hooks=self)
        _hook_classes()

    def _original(self, name: str) -> Any:
        """It is looked up each time, because a simulation changes the class of the loop."""
        return self._earlier.get(name) or getattr(type(self._loop), name).__get__(self._loop)

    def create_future(self) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        if (scope := SCOPE.get()) and (branch := scope.current) and branch.call is None:
            branch.futures = (*branch.futures[-16:], future)
        return future

    def create_task(self, coro: Any, **options: Any) -> Any:
        scope, parent = SCOPE.get(), _owner_in(options.get("context"))
        if scope and options.get("context") is None and not asyncio.current_task(self._loop):
            parent = None if STEP.get() else scope.root  # A callback of the function starts it.
        if parent is None or parent.scope.loop is not self._loop or not asyncio.iscoroutine(coro):
            return self._original("create_task")(coro, **options)
        branch = parent.child(coro)
        task = self._original("create_task")(branch, **options)
        if not task.done():  # An eager task may have ended.
            branch.task, parent.scope.tasks[task] = task, branch
            parent.scope.joins.add(task)
            task.add_done_callback = partial(_add_done_callback, task.add_done_callback)
        return task

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        if (branch := _owner_in(context)) is None:
            return self._original("call_later")(delay, callback, *args, context=context)
        return Timer(branch, delay, callback, args, context or copy_context())

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        if (branch := _owner_in(context)) is None:
            return self._original("call_at")(when, callback, *args, context=context)
        return Timer(branch, when - self._loop.time(), callback, args, context or copy_context())

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        variables = copy_context() if context is None else context
        if (scope := variables.get(SCOPE)) is not None and variables.get(STEP) is None:
            scope.is_stirred = True
        return self._original("call_soon")(callback, *args, context=context)

    def watch_callbacks(self, more: int) -> None:
        """Counts the functions that need `is_stirred` (+1 or -1). `call_soon` is the loop's hottest
        method, so it is wrapped only meanwhile."""
        self._watchers += more
        if method := self.call_soon if self._watchers else self._earlier.get("call_soon"):
            vars(self._loop)["call_soon"] = method
        else:
            del vars(self._loop)["call_soon"]


def _owner_in(variables: Variables | None) -> Branch | None:
    """Work that is given a fresh `contextvars.Context` does not belong to the function."""
    return owner() if variables is None or variables.get(SCOPE) is SCOPE.get() else None


def _add_done_callback(add: Callable[..., None], callback: Any, /, **options: Any) -> None:
    """`wait`, `wait_for` and `shield` create a future, and then have the task complete it."""
    add(callback, **options)
    if (branch := owner()) is not None and branch.futures:
        function = getattr(callback, "func", callback)
        is_asyncio = getattr(function, "__module__", "") == "asyncio.tasks"
        if is_asyncio and not function.__qualname__.startswith("gather"):
            branch.scope.joins.add(joined := branch.futures[-1])
            if function.__qualname__.startswith("shield"):  # The code may pass it to `wait_for`.
                hook = partial(_add_done_callback, joined.add_done_callback)
                joined.add_done_callback = hook  # type: ignore[method-assign]


@cache
def _hook_classes() -> None:
    for kind, methods in WAITING_METHODS.items():
        _hook_constructor(kind, methods)
    exit_group = asyncio.TaskGroup.__aexit__

    @wraps(exit_group)
    def on_exit(group: asyncio.TaskGroup, *error: Any) -> Awaitable[Any]:
        if (branch := owner()) is None:
            return exit_group(group, *error)
        return _wait_on(ref(branch.scope), group, exit_group, *error)

    asyncio.TaskGroup.__aexit__ = on_exit  # type: ignore[assignment]
    vars(asyncio.tasks)["set"] = vars(asyncio.taskgroups)["set"] = _new_set


def _hook_constructor(kind: Any, methods: tuple[str, ...]) -> None:
    """Only a primitive that the function has created is known to depend on its branches alone."""
    construct = kind.__init__

    @wraps(construct)
    def on_init(primitive: Any, *args: Any, **options: Any) -> None:
        construct(primitive, *args, **options)
        if (branch := owner()) is not None:
            for name in methods:
                if (method := getattr(type(primitive), name)) is getattr(kind, name):
                    vars(primitive)[name] = partial(_wait_on, ref(branch.scope), primitive, method)

    kind.__init__ = on_init


async def _wait_on(
    scope: ref[TaskScope], primitive: object, method: Any, /, *args: Any, **options: Any
) -> Any:
    if (branch := owner()) is None or branch.scope is not scope():
        return await method(primitive, *args, **options)
    outer, branch.primitive = branch.primitive, primitive
    try:
        return await method(primitive, *args, **options)
    finally:
        branch.primitive = outer


def _new_set(items: Iterable[Any] = ()) -> set[Any]:
    """Stands for `set` in `as_completed`, `wait` and `TaskGroup`. They start, return and cancel
    tasks in the order of a set, which depends on memory addresses and so differs in a replay."""
    if (branch := owner()) is None:
        return set(items)
    ordered = _OrderedSet(items)
    futures = (each for each in ordered if asyncio.isfuture(each))
    foreign = (each for each in futures if each not in branch.scope.joins)
    branch.futures += tuple(each for each in foreign if type(each) is not TaskScope.gathering)
    return ordered


class _OrderedSet(set[Any]):
    """Yields tasks in the order of their creation, and other items in the order first given."""

    def __init__(self, items: Iterable[Any] = ()) -> None:
        given = [*items]
        self._ranks = {id(each): rank for rank, each in enumerate(given)}
        super().__init__(given)

    def _rank(self, item: Any) -> tuple[int, int]:
        work = item.get_coro() if isinstance(item, asyncio.Task) else None
        return work.number if isinstance(work, Branch) else 0, self._ranks.get(id(item), 0)

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=self._rank))

    def pop(self) -> Any:
        first = min(super().__iter__(), key=self._rank, default="pop from an empty set")
        self.remove(first)
        return first
