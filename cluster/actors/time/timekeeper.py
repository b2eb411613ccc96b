"""A leader duty that advances the replicated time, by proposing an empty batch when a timer is due.

An idle cluster without due timers writes nothing.
"""

from collections.abc import Callable
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.proposals.proposer import Proposer
from cluster.clock import Clock
from cluster.machine.effects import Effects
from cluster.raft_state import RaftState

SLEEP_MS_MAX = 1_000  # Wake at least this often, in case the wall clock is stepped.
RETRY_S = 0.2
NOT_PLANNED = -1


class Timekeeper(Actor):
    """The actor that sleeps until the state's earliest timer is due."""

    name = "timekeeper"

    def __init__(
        self,
        raft: RaftState,
        proposer: Proposer,
        clock: Clock,
        with_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """Set up the timekeeper. `with_tick` proposes further commands for the entry that advances
        the time."""
        super().__init__()
        self._with_tick = with_tick
        self._raft = raft
        self._proposer = proposer
        self._clock = clock
        self._planned_ms = 0
        raft.on_effects(self._on_effects, leader_only=True)

    async def on_start(self) -> None:
        self._schedule_wakeup()

    async def receive(self, message: Any) -> None:
        self._cancel_timer()
        self._schedule_wakeup()

    def _on_effects(self, effects: Effects, index: int) -> None:
        if self._active:
            self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        due_ms = self._raft.state.timers.wheel.next_due_ms()
        if due_ms is None:
            return
        if self._timer is not None:
            # The planned timer may have been removed, for example because its job ended. One
            # needless wake-up is cheaper than rescheduling each time.
            if NOT_PLANNED < self._planned_ms <= due_ms and due_ms > self._raft.state.now_ms:
                return
            self._cancel_timer()
        # A timer that the replicated time has passed is due now, whatever the local clock says. Any
        # other timer waits for the local clock.
        wait_ms = due_ms - self._clock.now_ms() if due_ms > self._raft.state.now_ms else 0
        self._planned_ms = due_ms
        self._call_in(min(max(wait_ms, 0), SLEEP_MS_MAX) / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        due_ms = self._raft.state.timers.wheel.next_due_ms()
        if due_ms is None or due_ms > max(self._clock.now_ms(), self._raft.state.now_ms):
            self._schedule_wakeup()
            return
        self._proposer.tick()
        # Applying the entry schedules the next wake-up. Check again in case the proposal fails.
        self._planned_ms = NOT_PLANNED
        self._call_in(RETRY_S, self._on_timer)
        self._with_tick()
