"""Tells a listener in the background from a wait for an event or a message that holds up the code.

Only the second kind releases the function's locks.
"""

import asyncio
from collections.abc import Iterator

lazy from .function_attempt import Function
lazy from .open_call import OpenCall
lazy from .task_scope import Branch


def only_listens(function: Function) -> bool:
    """Returns whether a wait for a sender is open, while the code awaits only other calls."""
    root = function.scope.root
    if root is None or not any(call.awaits_sender for call in function.open):
        return False
    awaited = [*_awaited_calls(function, root)]
    return bool(awaited) and not any(call.awaits_sender for call in awaited)


def _awaited_calls(function: Function, root: Branch) -> Iterator[OpenCall]:
    """Yields the open calls that the main task awaits, directly or through other tasks."""
    calls = {call.task: call for call in function.open}
    branches = [root]
    for branch in branches:
        if branch.task is not None and branch.task in calls:
            yield calls[branch.task]
            continue
        others = (each for each in function.scope.branches if each not in branches)
        branches += [each for each in others if _awaits(branch, each)]


def _awaits(waiter: Branch, other: Branch) -> bool:
    """In asyncio's call graph, a `TaskGroup` awaits its tasks even while its body awaits something
    else. So that graph is only for what names no task, such as `asyncio.wait`."""
    if other.task is None:
        return False
    if isinstance(waiter.awaited, asyncio.Task):
        return waiter.awaited is other.task
    if (gathered := getattr(waiter.awaited, "_children", None)) is not None:
        return other.task in gathered
    graph = asyncio.capture_call_graph(other.task, limit=0)
    return graph is not None and any(each.future is waiter.task for each in graph.awaited_by)
