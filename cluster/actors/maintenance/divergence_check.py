"""Detects divergence between nodes: each log entry must produce the same digest on every node.

A node remembers the digests after some entries, and exchanges the latest with its clock readings. A
difference means a bug or a hardware fault, which would otherwise stay hidden until that node
becomes the leader.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.raft_state import RaftState

log = logging.getLogger("quorate.agreement")

DIGEST_INTERVAL = 64  # entries
DIGESTS_REPORTED = 16  # The number of latest digests that are sent to other members.
DIGESTS_KEPT = 1_024  # Digests kept, because members are at different indexes when they compare.


class DivergenceCheck:
    """Compares the digests of this node's entries with those of the other members."""

    def __init__(self, raft: RaftState) -> None:
        self._digests: OrderedDict[int, int] = OrderedDict()
        self._differing: dict[str, int] = {}  # by member, the first entry known to differ
        raft.on_entry(self._record_digest)

    def _record_digest(self, index: int, digest: int, entry: bytes) -> None:
        if index % DIGEST_INTERVAL == 0:
            self._digests[index] = digest
            if len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)

    def latest(self) -> dict[str, int]:
        """Return this node's latest digests by log index, for other members to compare."""
        latest = list(self._digests.items())[-DIGESTS_REPORTED:]
        return {str(index): digest for index, digest in latest}

    def compare(self, member: str, digests: Mapping[str, int]) -> None:
        """Compare another member's digests with this node's. Only indexes known to both count."""
        local_digests = {
            index: self._digests.get(int(index)) for index in digests if index.isdecimal()
        }
        common_indexes = [index for index, digest in local_digests.items() if digest is not None]
        mismatches = [
            int(index) for index in common_indexes if local_digests[index] != digests[index]
        ]
        if mismatches and member not in self._differing:
            self._differing[member] = min(mismatches)
            log.error("%s", self.warnings()[0])
        elif common_indexes and not mismatches and self._differing.pop(member, None) is not None:
            log.warning("the state of %s matches this node's state again", member)

    def keep(self, members: Iterable[str]) -> None:
        """Forget all nodes that are not in `members`."""
        for gone in self._differing.keys() - set(members):
            del self._differing[gone]

    def warnings(self) -> list[str]:
        """Return a warning while any member's state differs from this node's."""
        if not self._differing:
            return []
        return [
            "the state of this node differs from that of "
            f"{', '.join(sorted(self._differing))}, since log entry "
            f"{min(self._differing.values())} at the latest: rebuild the node that "
            "differs from the majority (runbook: nodes that differ)"
        ]

    @property
    def diverged_count(self) -> int:
        """The number of members whose state differs from this node's."""
        return len(self._differing)
