"""Applies committed entries in time slices, so that heartbeats and requests run in between.

A slice ends between two entries, or inside a large entry if the state machine yields.
"""

import logging
from collections.abc import Generator
from contextlib import suppress

from cluster.consensus.counters import RaftCounters
from cluster.consensus.log.journal import NO_OP, Journal
from cluster.consensus.members.member_list import CONFIG_PREFIX
from cluster.consensus.public_types import AppliesIncrementally, FatalError, ReplicatedMachine
from cluster.consensus.pysyncobj_adapter import RaftEngine
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import SafetyGuards
from cluster.utils.local_errors import LOCAL_ERRORS

from .proposals import Proposals

logger = logging.getLogger("quorate.consensus.core")

COMMAND_PREFIX = b"\x00"  # the library's command type 0
SLICE_S = 0.01  # longer work is continued in the next run

ApplyGenerator = Generator[None, None, object]


class Applier:
    """Applies committed entries to the state machine and completes their proposals."""

    def __init__(
        self,
        machine: ReplicatedMachine,
        engine: RaftEngine,
        journal: Journal,
        proposals: Proposals,
        counters: RaftCounters,
        guards: SafetyGuards,
    ) -> None:
        self._machine = machine
        self._stepwise_machine = machine if isinstance(machine, AppliesIncrementally) else None
        self._engine = engine
        self._journal = journal
        self._proposals = proposals
        self._counters = counters
        self._guards = guards
        self.spent_s = 0.0  # The time that applying has taken since this node started.
        self.is_paused = False  # No further entry begins.
        self._pauses = 0  # The history and a snapshot may pause at the same time.
        self.backlog_end = 0  # The commit index after the latest pause, until that is applied.
        self._in_slices = guards.on("apply_slice")
        self._in_progress: tuple[int, ApplyGenerator] | None = (
            None  # the entry that is being applied
        )

    @property
    def is_mid_entry(self) -> bool:
        """True while an entry is partly applied."""
        return self._in_progress is not None

    def pause(self) -> None:
        self._pauses += 1
        self.is_paused, self.backlog_end = True, self._engine.commit_index

    def resume(self) -> None:
        self._pauses -= 1
        self.is_paused, self.backlog_end = self._pauses > 0, self._engine.commit_index

    def is_behind(self) -> bool:
        """Return whether applying is paused, or has not caught up since."""
        if not self.is_paused and self._engine.applied_index >= self.backlog_end:
            self.backlog_end = 0
        return bool(self.backlog_end)

    def close(self) -> None:
        """Abandon a partly applied entry, because the node stops or a snapshot has superseded
        it."""
        if self._in_progress is not None:
            # The generator is running if the entry itself is stopping the node.
            with suppress(ValueError):
                self._in_progress[1].close()

    def apply(self, commit: int) -> None:
        """Apply entries up to the index `commit`, or until the time slice ends."""
        engine = self._engine
        if self._in_progress is not None and self._in_progress[0] <= engine.applied_index:
            self.close()
            self._in_progress = None
        engine.commit_index = max(commit, engine.applied_index)
        index = engine.applied_index
        if index >= commit:
            return
        # Return after finishing a resumed entry, so that tasks waiting for it run before the next.
        is_resumed = self._in_progress is not None
        began_at = now()
        spent_before_s = self.spent_s
        while index < commit and self._journal.is_entry_in_memory(index + 1):
            command, index, term = self._journal.entry_at(index + 1)
            if self._in_progress is None:
                if self.is_paused:
                    return
                self._in_progress = index, self._apply_entry(command, index)
            steps = self._in_progress[1]
            try:
                while True:
                    next(steps)
                    if (elapsed_s := now() - began_at) > SLICE_S and self._in_slices:
                        self.spent_s = spent_before_s + elapsed_s
                        return
            except StopIteration as done:
                self._in_progress = None
                engine.applied_index = index
                self._proposals.on_applied(index, term, done.value)
            elapsed_s = now() - began_at
            self.spent_s = spent_before_s + elapsed_s
            if (is_resumed or elapsed_s > SLICE_S) and self._in_slices:
                return

    def _apply_entry(self, command: bytes, index: int) -> ApplyGenerator:
        """Apply one entry, skipping no-ops and configurations. An exception from the state machine
        becomes the result and does not stop the log (A11, C1), unless it is a local error."""
        if command[:1] != COMMAND_PREFIX:
            if command != NO_OP and command[:1] != CONFIG_PREFIX:
                self._counters.errors["unknown_command"] += 1
            return None
        self._counters.entries_applied += 1
        try:
            if self._stepwise_machine is not None:
                return (yield from self._stepwise_machine.apply_in_steps(command[1:], index))
            return self._machine.apply(command[1:], index)
        except LOCAL_ERRORS as error:
            logger.exception("a local error has interrupted log entry %d", index)
            raise FatalError(
                f"log entry {index} could not be applied on this node: {error!r}. The other nodes "
                "are not affected. Correct the cause and restart this node, which then applies the "
                "entry again"
            ) from error
        except Exception as error:
            if not self._guards.on("c1_total_apply"):
                raise
            self._counters.errors["machine_raised"] += 1
            logger.exception("the state machine raised an exception at entry %d", index)
            return error
