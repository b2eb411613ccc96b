"""Tracks which finished jobs each full backup contains, for retention.

A node with an incomplete history also writes backups, so an old backup may hold jobs that newer
ones lack. Such a backup must not be deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import BinaryIO

from cluster.history.transfer.gaps import between, without

from .manifest import Manifest
from .open_compressed_backup import manifest_of

IndexRanges = list[tuple[int, int]]


class HistoryRangeCache:
    """Caches the history ranges of the backups in one location, which never change, by file
    name."""

    def __init__(self, open_it: Callable[[str], BinaryIO]) -> None:
        self._open = open_it
        self._known: dict[str, IndexRanges | None] = {}

    def of(self, name: str) -> IndexRanges | None:
        """Return the (first, last) log index ranges whose finished jobs a backup contains, or None
        if it has no history. Errors from `open_it` propagate."""
        if name not in self._known:
            with self._open(name) as file:
                try:
                    self._known[name] = held(manifest_of(file))
                except ValueError:  # A damaged backup is not worth keeping.
                    self._known[name] = []
        return self._known[name]

    def spared(self, names: Sequence[str], keep: int) -> set[str]:
        """Return the backups, other than the last `keep`, with finished jobs that no later one
        has."""
        gone, left = names[:-keep], names[-keep:]
        # If the newest backup has no history, the operator no longer wants old history either.
        if not gone or self.of(left[-1]) is None:
            return set()
        has = [stretch for name in left for stretch in self.of(name) or ()]
        found = set()
        for name in reversed(gone):
            own = self.of(name) or []
            if without(own, has):
                found.add(name)
                has += own
        return found


def held(manifest: Manifest) -> IndexRanges | None:
    """Return the log index ranges that a backup's history covers, or None if it has no history."""
    if not manifest.has_history:
        return None
    return [*between(manifest.index, manifest.history_lacks or ())]
