"""Tracks proposals until each ends exactly once: applied, refused (it never commits) or unknown.

The queued and the uncommitted proposals are bounded together. Callbacks are collected here, and
`RaftCore` calls them between two steps of the engine, where they cannot disturb it.
"""

import logging
from collections import deque
from dataclasses import dataclass

from cluster.consensus.counters import RaftCounters
from cluster.consensus.public_types import BUSY, ConsensusConfig, ProposalCallback, ProposalOutcome
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import SafetyGuards

logger = logging.getLogger("quorate.consensus.proposals")


@dataclass(slots=True)
class RaftProposal:
    entry: bytes
    callback: ProposalCallback
    started: float
    size: int = 0
    index: int = 0
    term: int = 0
    is_own: bool = False


class Proposals:
    """The leader's pending proposals. Use it only on the event loop."""

    def __init__(
        self, config: ConsensusConfig, guards: SafetyGuards, counters: RaftCounters
    ) -> None:
        self._config = config
        self._counters = counters
        self._defers_callbacks = guards.on("a11_callbacks_outside")
        self._enforces_timeout = guards.on("c6_deadline")
        self._is_bounded = guards.on("c8_bounds")
        self._queued: deque[RaftProposal] = deque()
        self._in_log: deque[RaftProposal] = deque()  # by index
        self._ended: deque[tuple[RaftProposal, ProposalOutcome, object]] = deque()
        self._bytes = 0
        # The leader's own configuration entries in `_in_log`; they count towards no limit.
        self._configuration_count = 0

    def __len__(self) -> int:
        return len(self._queued) + len(self._in_log) - self._configuration_count

    @property
    def queued(self) -> int:
        """The number of proposals that wait to enter the log."""
        return len(self._queued)

    @property
    def needs_run(self) -> bool:
        """True if a proposal waits to enter the log or for its callback."""
        return bool(self._queued or self._ended)

    def submit(self, entry: bytes, callback: ProposalCallback, refusal: str | None) -> None:
        """Queue an entry. Refuse it instead if `refusal` is set or a size or queue limit is
        exceeded."""
        proposal = RaftProposal(entry, callback, now(), len(entry))
        if refusal is None:
            refusal = self._capacity_error(len(entry))
        if refusal is not None:
            self._ended.append((proposal, ProposalOutcome.REFUSED, refusal))
            return
        self._counters.proposals += 1
        self._bytes += len(entry)
        self._queued.append(proposal)

    def next_queued(self) -> RaftProposal:
        return self._queued.popleft()

    def track_configuration(self, index: int, term: int, callback: ProposalCallback) -> None:
        """Track a configuration entry that the leader appended directly."""
        self._configuration_count += 1
        self._in_log.append(
            RaftProposal(
                entry=b"",
                callback=callback,
                started=now(),
                size=0,
                index=index,
                term=term,
                is_own=True,
            )
        )

    def entered(self, proposal: RaftProposal, index: int, term: int) -> None:
        proposal.index, proposal.term = index, term
        proposal.entry = b""  # the log has it now
        self._in_log.append(proposal)

    def on_applied(self, index: int, term: int, result: object) -> None:
        """Complete the proposal of an applied entry, and refuse proposals that it displaced."""
        if not self._in_log:
            return
        while self._in_log and self._in_log[0].index <= index:
            proposal = self._in_log.popleft()
            self._bytes -= proposal.size
            self._configuration_count -= proposal.is_own
            if (proposal.index, proposal.term) == (index, term):
                self._counters.commit.add(now() - proposal.started)
                self._ended.append((proposal, ProposalOutcome.APPLIED, result))
            else:
                self._ended.append(
                    (
                        proposal,
                        ProposalOutcome.REFUSED,
                        "a new leader replaced this log entry before it was committed",
                    )
                )
        if not self._defers_callbacks:
            while self._ended:  # what the library does
                proposal, outcome, answer = self._ended.popleft()
                proposal.callback(outcome, answer)

    def leadership_lost(self, reason: str) -> None:
        """End all proposals. Logged ones are unknown, as they may still commit; queued ones are
        refused."""
        while self._in_log:
            self._ended.append((self._in_log.popleft(), ProposalOutcome.UNKNOWN, reason))
        while self._queued:
            self._ended.append((self._queued.popleft(), ProposalOutcome.REFUSED, reason))
        self._bytes = self._configuration_count = 0

    def expire(self) -> None:
        """End the proposals that have timed out. Both queues are in submission order."""
        if not (self._queued or self._in_log) or not self._enforces_timeout:
            return
        cutoff = now() - self._config.proposal_timeout_ms / 1000
        while self._queued and self._queued[0].started < cutoff:
            proposal = self._queued.popleft()
            self._bytes -= proposal.size
            self._ended.append(
                (proposal, ProposalOutcome.REFUSED, f"{BUSY}: timed out before it was logged")
            )
        for proposal in self._in_log:
            if proposal.started >= cutoff:
                break
            if proposal.callback is not _already_ended:
                self._ended.append(
                    (
                        RaftProposal(b"", proposal.callback, 0.0),
                        ProposalOutcome.UNKNOWN,
                        "timed out",
                    )
                )
                proposal.callback = (
                    # It counts towards the limits until its entry commits or is lost.
                    _already_ended
                )

    def run_callbacks(self) -> None:
        """Call the callbacks of ended proposals. Exceptions are logged and counted."""
        while self._ended:
            proposal, outcome, result = self._ended.popleft()
            try:
                proposal.callback(outcome, result)
            except Exception:  # A bug in a callback must not stop the node.
                self._counters.errors["callback"] += 1
                logger.exception(
                    "a proposal's callback raised an exception: this is a bug, and the node "
                    "keeps running"
                )

    def _capacity_error(self, size: int) -> str | None:
        config = self._config
        if size > config.entry_bytes_max:
            return f"the entry has {size} bytes, the limit is {config.entry_bytes_max}"
        if not self._is_bounded:
            return None
        if len(self) >= config.uncommitted_entries_max:
            return f"{BUSY}: {len(self)} log entries are not yet committed by a majority"
        if self._bytes + size > config.uncommitted_bytes_max:
            return f"{BUSY}: {self._bytes} bytes of log entries are not yet committed by a majority"
        return None


def _already_ended(outcome: ProposalOutcome, result: object) -> None:
    """Stands in for the callback of a proposal that has already ended."""
