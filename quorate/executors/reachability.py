"""Finds out whether the application still refers to an object after an attempt has failed.

Reference counts cannot tell. The exception keeps the attempt's variables for error reporters, and
a thread that reads a program's output keeps that program. So this follows the references from the
modules, and leaves out exceptions and running code.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from contextlib import suppress
from types import CoroutineType, FrameType

OBJECTS_AT_ONCE = 5_000  # The event loop runs between these batches.


async def reachable(owners: dict[int, int], root: object, ignored: type) -> set[int]:
    """Returns the owners of the objects that a module, the event loop or `root` leads to.

    `owners` maps the `id` of each object to its owner. References from instances of `ignored` do
    not count. The search may visit the whole heap, and cannot be cancelled.
    """
    skipped = (BaseException, FrameType, CoroutineType, ignored)
    seen = {id(vars(threading))}  # That module lists the running threads.
    queue = [sys.modules, asyncio.get_running_loop(), root]
    missing = {*owners.values()}
    position = 0
    while missing and (batch := queue[position : position + OBJECTS_AT_ONCE]):
        position += len(batch)
        for each in filter(gc.is_tracked, gc.get_referents(*batch)):
            # `isinstance` would evaluate lazy proxies.
            if id(each) not in seen and not issubclass(type(each), skipped):
                seen.add(id(each))
                queue.append(each)
        missing -= {owner for key, owner in owners.items() if key in seen}
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
    return {*owners.values()} - missing
