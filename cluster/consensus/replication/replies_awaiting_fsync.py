"""Holds back votes and acknowledgements until the state behind them is on disk.

A held message is dropped if its connection has been replaced. A reply to the leader of an
earlier term is also dropped, because the next leader may have truncated the entries that it
acknowledges.
"""

from collections import deque

from cluster.consensus.log.journal import Journal
from cluster.consensus.network.mesh import RaftNetwork
from cluster.consensus.network.message_format import EMPTY_BLOB, AppendReply, Blob, RaftMessage
from cluster.consensus.pysyncobj_safety_guards import SafetyGuards


class SendQueue:
    """Sends messages to peers, either immediately or once the journal is durable."""

    def __init__(self, network: RaftNetwork, journal: Journal, guards: SafetyGuards) -> None:
        self._network = network
        self._journal = journal
        self._waits_for_disk = guards.on("persist_then_speak")
        self._checks_epoch = guards.on("outbox_epoch")
        self._held: deque[tuple[int, str, int, RaftMessage]] = deque()

    def send(self, peer: str, message: RaftMessage, blob: Blob = EMPTY_BLOB) -> bool:
        """Send a message immediately. Use this only if it makes no claim about durable state."""
        return self._network.send(peer, message, blob)

    def send_when_durable(self, peer: str, message: RaftMessage) -> None:
        """Send a message once everything journaled so far is durable."""
        journal = self._journal
        if journal.is_durable or not self._waits_for_disk:
            self._network.send(peer, message)
            return
        self._held.append((journal.generation, peer, self._network.epoch(peer), message))

    def release(self) -> None:
        """Send the held messages whose journal generation is now durable."""
        while self._held and self._held[0][0] <= self._journal.durable_generation:
            _, peer, epoch, message = self._held.popleft()
            is_same_connection = epoch != 0 and epoch == self._network.epoch(peer)
            if isinstance(message, AppendReply) and message.term < self._journal.getCurrentTerm():
                continue
            if is_same_connection or not self._checks_epoch:
                self._network.send(peer, message)
