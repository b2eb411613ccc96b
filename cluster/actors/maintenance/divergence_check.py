"""Detects divergence between nodes: each log entry must produce the same digest on every node.

A node remembers the digests after some entries, and exchanges the latest with its clock readings. A
difference means a bug or a hardware fault, but does not show which of two nodes is wrong. A node
has *diverged* if a majority of the voters has one digest for an entry, and this node has another.

A diverged node still stores the log and votes, because its log is correct. It may even win an
election, which the cluster needs if only this node has the latest entries. It then opens no epoch,
and transfers its leadership. A file in its data folder keeps the verdict through a restart.
"""

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.consensus import Role, TransferError
from cluster.consensus.read_only_views import member_health_of
from cluster.utils.node_warning import NodeWarning
from quorate.system.disk_sync import sync_file
from quorate.wire import decoders
lazy from cluster.raft_state import RaftState

log = logging.getLogger("quorate.agreement")

DIGEST_INTERVAL = 64  # entries
DIGESTS_REPORTED = 16  # The number of latest digests that are sent to other members.
DIGESTS_KEPT = 1_024  # Digests kept, because members are at different indexes when they compare.
VERDICT_FILE = "diverged.json"


class Verdict(msgspec.Struct):
    """The content of VERDICT_FILE."""

    index: int
    majority: set[str]


class DivergenceCheck:
    """Compares the digests of this node's entries with those of the other members."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._digests: OrderedDict[int, int] = OrderedDict()
        # A quiet cluster may not reach the next interval for hours, so the last entry counts too.
        self._last_index = 0
        self._last_digest = 0
        self._agreeing: set[str] = set()  # the members that agree since this node has diverged
        self._diverged_index = 0  # an entry at which this node had already diverged
        self._differing: dict[str, int] = {}  # by member, the first entry known to differ
        # By member, the digests of its latest report that differ from this node's.
        self._mismatches: dict[str, dict[int, int]] = {}
        self._majority: set[str] = set()  # the voters that have shown that this node has diverged
        self._file: Path | None = None
        raft.on_entry(self._record_digest)
        raft.on_restored(lambda state: self._forget_own_state())
        raft.epoch_opener.hold(lambda: not raft.has_diverged)

    def recall(self, data_folder: Path) -> None:
        """Adopt the verdict from before a restart. Call this after loading the own snapshot."""
        self._file = data_folder / VERDICT_FILE
        try:
            verdict = decoders.decode(self._file.read_bytes(), type=Verdict)
        except FileNotFoundError:
            return
        except OSError, msgspec.DecodeError:  # A crash or a full disk has cut the file short.
            verdict = Verdict(
                self._raft.commit_index, {*self._raft.voters()} - {self._raft.node_id}
            )
        self._adopt(verdict)

    def _adopt(self, verdict: Verdict) -> None:
        self._majority = verdict.majority
        self._diverged_index = verdict.index
        self._agreeing.clear()
        log.critical("%s", self._divergence_warning())
        self._raft.mark_diverged()

    def _store(self, verdict: Verdict) -> None:
        if self._file is None:
            return
        try:
            with self._file.open("wb", buffering=0) as file:
                file.write(msgspec.json.encode(verdict))
                sync_file(file.fileno())
        except OSError as error:
            log.error("a restart may make this node forget that it has diverged: %s", error)

    def _acquit(self) -> None:
        if self._raft.has_diverged and self._file is not None:
            with suppress(OSError):  # The next start then waits for a comparison.
                self._file.unlink()
        self._raft.has_diverged = False

    def _record_digest(self, index: int, digest: int, entry: bytes) -> None:
        if self._raft.state.is_split_off:
            return  # The members of a new cell keep the data that the other members delete.
        self._last_index = index
        self._last_digest = digest
        if index % DIGEST_INTERVAL == 0:
            self._digests[index] = digest
            if len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)

    def _forget_own_state(self) -> None:
        """Begin again, because a snapshot has replaced the state that was compared."""
        self._digests.clear()
        self._last_index = 0
        self.keep(())
        self._acquit()

    def _own_digest(self, index: int) -> int | None:
        return self._last_digest if 0 < index == self._last_index else self._digests.get(index)

    def latest(self) -> dict[str, int]:
        """Return this node's latest digests by log index, for other members to compare."""
        latest = list(self._digests.items())[-DIGESTS_REPORTED:]
        if self._last_index:
            latest.append((self._last_index, self._last_digest))
        return {str(index): digest for index, digest in latest}

    def compare(self, member: str, digests: Mapping[str, int]) -> None:
        """Compare another member's digests with this node's. Only indexes known to both count."""
        common = {
            int(index): digest
            for index, digest in digests.items()
            if index.isdecimal() and self._own_digest(int(index)) is not None
        }
        mismatches = {
            index: digest for index, digest in common.items() if digest != self._own_digest(index)
        }
        if mismatches:
            self._note_mismatches(member, mismatches)
        elif common and max(common) >= self._differing.get(member, 0):
            # Equal digests of earlier entries say nothing about a difference that began later.
            self._note_agreement(member, max(common))

    def _note_mismatches(self, member: str, mismatches: dict[int, int]) -> None:
        self._agreeing.discard(member)
        self._mismatches[member] = mismatches
        if member not in self._differing:
            self._differing[member] = min(mismatches)
            log.error("%s", self._difference_warning())
        if not self._raft.has_diverged and (majority := self._opposing_majority()):
            verdict = Verdict(max(mismatches), majority)
            self._adopt(verdict)
            self._store(verdict)

    def _note_agreement(self, member: str, index: int) -> None:
        if index >= self._diverged_index:
            self._agreeing.add(member)
        self._mismatches.pop(member, None)
        if self._differing.pop(member, None) is not None:
            log.warning("the state of %s matches this node's state again", member)

    def _opposing_majority(self) -> set[str]:
        """Return a majority of the voters that shares a digest which this node lacks, if any."""
        holders: dict[tuple[int, int], set[str]] = defaultdict(set)
        for member, mismatches in self._mismatches.items():
            for index_and_digest in mismatches.items():
                holders[index_and_digest].add(member)
        return next(filter(self._is_majority, holders.values()), set())

    def _is_majority(self, members: set[str]) -> bool:
        voters = self._raft.voters()
        return 2 * len(members.intersection(voters)) > len(voters)

    def keep(self, members: Iterable[str]) -> None:
        """Forget all nodes that are not in `members`."""
        kept = set(members)
        self._agreeing &= kept
        for gone in self._differing.keys() - kept:
            del self._differing[gone]
            del self._mismatches[gone]

    async def act(self) -> None:
        """On a diverged node, transfer the leadership if the node was elected. The node recovers
        only if a majority has its state, as after an operator has rebuilt the others from it."""
        raft = self._raft
        if not raft.has_diverged:
            return
        if self._is_majority({raft.node_id, *self._agreeing}):
            self._acquit()
            log.warning("a majority of the voters has this node's state again, so it may lead")
        elif raft.consensus.role is Role.LEADER:
            try:
                await raft.transfer(self._successor())
            except TransferError as error:
                log.warning("this node has diverged, and cannot hand over leadership: %s", error)

    def _successor(self) -> str | None:
        """Prefer a voter of the majority, because another voter may have diverged too."""
        voters = self._majority.intersection(self._raft.voters())
        peers = [each for each in self._raft.consensus.peers() if each.connected]
        candidates = [each.id for each in peers if each.id in voters]
        health = member_health_of(self._raft.consensus)
        return max(candidates, key=health.rank, default=None) if health else None

    def warnings(self) -> list[NodeWarning]:
        """Return a warning while any member's state differs from this node's."""
        if self._raft.has_diverged:
            return [NodeWarning("divergence", self._divergence_warning())]
        return [NodeWarning("divergence", self._difference_warning())] if self._differing else []

    def _difference_warning(self) -> str:
        return (
            "the state of this node differs from that of "
            f"{', '.join(sorted(self._differing))}, since log entry "
            f"{min(self._differing.values())} at the latest: rebuild the node that "
            "differs from the majority "
            "(see `quorate manual docs/run/runbooks.md#nodes-that-differ`)"
        )

    def _divergence_warning(self) -> str:
        return (
            "the state of this node differs from that of a majority "
            f"({', '.join(sorted(self._majority))}), so this node is not ready and does not lead: "
            "rebuild it (see `quorate manual docs/run/runbooks.md#nodes-that-differ`)"
        )

    @property
    def diverged_count(self) -> int:
        """The number of members whose state differs from this node's."""
        return len(self._differing)
