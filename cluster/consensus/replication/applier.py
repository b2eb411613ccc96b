"""Applies what is committed, in slices: heartbeats, reads and requests get their turn in between.

A slice ends between two entries or, where the machine lets others run, inside of a long one.
"""

from __future__ import annotations

import logging
from collections.abc import Generator
from contextlib import suppress

from cluster.consensus.counters import Counters
from cluster.consensus.engine import Engine
from cluster.consensus.guards import Guards
from cluster.consensus.interface import AppliesInSteps, ReplicatedMachine
from cluster.consensus.library import now
from cluster.consensus.log.journal import NO_OP, Journal
from cluster.consensus.members.members import CONFIG

from .proposals import Proposals

logger = logging.getLogger("quorate.consensus.core")

COMMAND = b"\x00"  # the library's command type 0
SLICE_S = 0.01  # longer work is continued in the next run

Steps = Generator[None, None, object]


class Applier:
    """Ends the proposals that an applied entry answers."""

    def __init__(
        self,
        machine: ReplicatedMachine,
        engine: Engine,
        journal: Journal,
        proposals: Proposals,
        counters: Counters,
        guards: Guards,
    ) -> None:
        self._machine = machine
        self._lets_others_run = machine if isinstance(machine, AppliesInSteps) else None
        self._engine = engine
        self._journal = journal
        self._proposals = proposals
        self._counters = counters
        self._guards = guards
        self._in_slices = guards.on("apply_slice")
        self._begun: tuple[int, Steps] | None = None  # the entry that is being applied

    @property
    def is_midway(self) -> bool:
        """Whether the state is that of no index, as a part of the next entry is in it."""
        return self._begun is not None

    def close(self) -> None:
        """The node ends, or a snapshot has passed the entry by: it will never be whole."""
        if self._begun is not None:
            with suppress(ValueError):  # it is the entry itself that ends the node
                self._begun[1].close()

    def apply(self, commit: int) -> None:
        """Goes on up to the entry `commit`, or until the slice is over."""
        engine = self._engine
        if self._begun is not None and self._begun[0] <= engine.applied_index:
            self.close()
            self._begun = None
        engine.commit_index = max(commit, engine.applied_index)
        index = engine.applied_index
        if index >= commit:
            return
        # Whoever waits for the end of an entry that was begun has his turn before the next one.
        limit, is_resumed = now() + SLICE_S, self._begun is not None
        while index < commit and self._journal.is_at_hand(index + 1):
            command, index, term = self._journal.entry_at(index + 1)
            if self._begun is None:
                self._begun = index, self._steps(command, index)
            steps = self._begun[1]
            try:
                while True:
                    next(steps)
                    if now() > limit and self._in_slices:
                        return
            except StopIteration as done:
                self._begun = None
                engine.applied_index = index
                self._proposals.applied(index, term, done.value)
            if (is_resumed or now() > limit) and self._in_slices:
                return

    def _steps(self, command: bytes, index: int) -> Steps:
        """A11, C1: nothing an entry does can stop the log; other command types do not exist."""
        if command[:1] != COMMAND:
            if command != NO_OP and command[:1] != CONFIG:
                self._counters.errors["unknown_command"] += 1
            return None
        self._counters.entries_applied += 1
        try:
            if self._lets_others_run is not None:
                return (yield from self._lets_others_run.apply_in_steps(command[1:], index))
            return self._machine.apply(command[1:], index)
        except MemoryError:
            raise  # this node's trouble alone: going on would make it differ from the others
        except Exception as error:
            if not self._guards.on("c1_total_apply"):
                raise
            self._counters.errors["machine_raised"] += 1
            logger.exception("the machine raised at entry %d", index)
            return error
