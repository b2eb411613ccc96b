"""Tells a listener in the background from a wait for an event or a message that holds up the code.

Only the second kind releases the function's locks.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator
from typing import Any

lazy from .open_call import OpenCall
lazy from .task_scope import Branch, TaskScope


def only_listens(scope: TaskScope, open_calls: Collection[OpenCall]) -> bool:
    """Returns whether a wait for a sender is open, while the code awaits only other calls."""
    root = scope.root
    if root is None or not any(call.awaits_sender for call in open_calls):
        return False
    awaited = [*_awaited_calls(scope, open_calls, root)]
    return bool(awaited) and not any(call.awaits_sender for call in awaited)


def _awaited_calls(
    scope: TaskScope, open_calls: Collection[OpenCall], root: Branch
) -> Iterator[OpenCall]:
    """Yields the open calls that the main task awaits, directly or through other tasks."""
    calls = {call.task: call for call in open_calls}
    others = (each for each in scope.branches if each is not root)
    unvisited: dict[Any, Branch] = {each.task: each for each in others if each.task is not None}
    graph = None
    branches = [root]
    for branch in branches:
        if branch.task is not None and branch.task in calls:
            yield calls[branch.task]
            continue
        if (tasks := _named_tasks(branch)) is None:
            graph = _call_graph(unvisited) if graph is None else graph
            tasks = graph.get(branch.task, [])
        branches += [unvisited.pop(task) for task in tasks if task in unvisited]


def _named_tasks(waiter: Branch) -> Iterable[object] | None:
    """Returns the task or the gathered tasks that a branch awaits, or None for anything else."""
    if isinstance(waiter.awaited, asyncio.Task):
        return (waiter.awaited,)
    return getattr(waiter.awaited, "_children", None)


def _call_graph(tasks: Iterable[asyncio.Task[Any]]) -> dict[object, list[object]]:
    """Returns these tasks by the tasks that await them. In asyncio's call graph, a `TaskGroup`
    awaits its tasks even while its body awaits something else. So that graph is only for what names
    no task, such as `asyncio.wait`."""
    awaited: dict[object, list[object]] = {}
    for task in tasks:
        graph = asyncio.capture_call_graph(task, limit=0)
        for waiter in graph.awaited_by if graph is not None else ():
            awaited.setdefault(waiter.future, []).append(task)
    return awaited
