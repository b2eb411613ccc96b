"""Keeps a write to a named resource, such as an alert, from overwriting what it has not seen.

Only the leader handles writes, and it has applied the entries of all earlier leaders. So a lock in
its memory is enough to make a check and the following command atomic.
"""

import asyncio
from weakref import WeakValueDictionary

from cluster.actors.node_parts import NodeParts
from cluster.services.base.errors import ProblemError


class _Locks(WeakValueDictionary[tuple[str, ...], asyncio.Lock]):
    """One lock for each resource that is being written."""


def write_lock(node: NodeParts, kind: str, *names: str) -> asyncio.Lock:
    """Returns the lock of the resource with these stored names."""
    return node.singletons.of(_Locks).setdefault((kind, *names), asyncio.Lock())


def refuse_overwrite(may_only_create: bool, subject: str) -> None:
    """Raises ProblemError if the request may only create. Call it if `subject` exists."""
    if may_only_create:
        raise ProblemError("version_mismatch", f"{subject} already exists; nothing was changed")
