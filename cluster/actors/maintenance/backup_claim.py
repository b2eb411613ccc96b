"""Checks that a backup destination belongs to this cluster. See `cluster.backup.ownership`.

The destination's contents are compared with the entries that this node has applied, but the node
may be lagging. So before it refuses a destination, it catches up as for a linearizable read.
Backups that are still ahead of it then belong to another cluster.
"""

from __future__ import annotations

from typing import NamedTuple

from cluster.actors.daemon_threads import apart
from cluster.backup.ownership import FolderOwner, MarkedFolder, decode_life, encode_life, refusal
from cluster.consensus import ReadError
from cluster.raft_state import RaftState

CATCH_UP_MS = 2_000


class _Found(NamedTuple):
    mark: FolderOwner | None
    reach: int


class Claim:
    """This cluster's claim on one backup destination. Write or delete there only right after `look`
    has returned True.

    `refusal` explains why the destination belongs to another cluster, and is otherwise empty. A
    destination stays refused until it is emptied or its owner mark changes, even if this cluster's
    log grows past its backups.
    """

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._is_ours = False
        self._refused: _Found | None = None
        self.refusal = ""

    async def look(self, place: MarkedFolder) -> bool:
        """Return whether the destination is this cluster's. If so, update its owner mark where
        needed. Errors from the destination propagate."""
        found = await apart(lambda: self._find(place))
        if not await self._decide(found):
            self._is_ours = False
            return False
        self._is_ours, self._refused, self.refusal = True, None, ""
        own = self._own()
        if own.has_news_for(found.mark):
            await apart(lambda: place.put_mark(encode_life(own)))
        return True

    def _find(self, place: MarkedFolder) -> _Found:
        data = place.mark()
        mark = decode_life(data, place.where) if data is not None else None
        if self._is_ours and mark is not None:
            return _Found(mark, 0)
        return _Found(mark, place.reach(exact=mark is None))

    async def _decide(self, found: _Found) -> bool:
        if not self._own().folders:
            return False  # A new cluster does not know its members' data folders yet.
        if self._refused is not None and found.reach and found.mark == self._refused.mark:
            return False
        if not self._why_not(found):
            return True
        try:
            await self._raft.read_index(CATCH_UP_MS)
        except ReadError:
            return False  # Undecided for now.
        why_not = self._why_not(found)
        if why_not:
            self._refused, self.refusal = found, why_not
        return not why_not

    def _why_not(self, found: _Found) -> str:
        return refusal(found.mark, found.reach, self._own(), self._raft.applied_index)

    def _own(self) -> FolderOwner:
        epoch, folders = self._raft.folders()
        return FolderOwner(epoch, tuple(sorted(folders)))
