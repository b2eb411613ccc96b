"""Sockets and file locks that a forked child must not keep.

A service that embeds a node may fork, for example to start a process pool. The child would keep
the node's ports, connections and locks after the node has stopped, and no other node could start.

Hold `fork_lock` while you open and register a descriptor, so that no thread forks in between.
"""

import os
from typing import Protocol
from weakref import WeakSet


class HasDescriptor(Protocol):
    def fileno(self) -> int:
        """Returns the descriptor, or -1 once it is closed."""


PARENT_ONLY_SOCKETS: WeakSet[HasDescriptor] = WeakSet()
PARENT_ONLY_LOCKS: set[int] = set()  # Remove a descriptor before you close it.


def _drop_in_child() -> None:
    """Points the descriptors at the null device. If they were closed instead, their objects could
    later close other files that have got the same numbers."""
    descriptors = {each.fileno() for each in PARENT_ONLY_SOCKETS} - {-1}
    descriptors |= PARENT_ONLY_LOCKS
    PARENT_ONLY_SOCKETS.clear()
    PARENT_ONLY_LOCKS.clear()
    if descriptors:
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in descriptors:
            os.dup2(null, descriptor, inheritable=False)
        os.close(null)


os.register_at_fork(after_in_child=_drop_in_child)
