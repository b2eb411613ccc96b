"""Looks whether any alert has reached its limit, and has people told. A leader duty.

What becomes of an incident is one log entry, with the jobs that tell of it: whoever leads next sees
what was told. While there are no alerts this costs nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import islice
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.alerts.measures import Measures, note_step_ms
from cluster.actors.alerts.rankings import Rankings
from cluster.actors.alerts.rules import EACH, WATCHES, is_about, is_for_each, is_reached, next_move
from cluster.actors.alerts.telling import Turn, moves
from cluster.actors.alerts.unheard import expect_unheard
from cluster.actors.dispatch.queues.ready import ReadyQueues
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.services import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.slices import Slices
from cluster.clock import Clock
from cluster.machine.alerts.table import Alert, NoteSuccess
from cluster.machine.base.shares import prefix_owner
from cluster.machine.levels import ISOLATION
from cluster.machine.queues import MESSAGES
from cluster.projections.outcomes import Outcomes
from cluster.raft_state import RaftState

LOOK_S = 5.0
OVERLAP_MS = 1_000  # an entry is applied a moment after the time that it carries
REST, REST_S_MAX = 50, 60.0  # times what a look took: thousands of schedules take a while

OF_TENANT_MAX = 100  # open incidents
# How many there may be for an alert about each of many to begin another: others need places, too.
FULL_FOR_ALL, FULL_FOR_TENANT = 500, 800


class AlertWatch(Actor):
    name = "alerts"

    def __init__(
        self,
        raft: RaftState,
        proposer: Proposer,
        clock: Clock,
        ready: ReadyQueues,
        ended: Outcomes,
    ) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        self._clock = clock
        self._ready = ready
        self._ended = ended
        self._calm: dict[int, int] = {}  # incident -> since when its limit is not reached
        self._looked_ms = self._led_since_ms = 0

    async def on_start(self) -> None:
        self._calm.clear()
        self._looked_ms = self._led_since_ms = self._now_ms()
        self._rest(LOOK_S)

    def _rest(self, seconds: float) -> None:
        self._call_in(seconds, self.tell, "look")

    async def receive(self, message: Any) -> None:
        start_s = time.thread_time()
        try:
            await expect_unheard(self._raft, self._proposer, self._clock)
            if len(self._raft.state.tables.alerts):
                await self.look()
        except (NotLeader, OutcomeUnknown, Overloaded):
            pass  # the next look sees what became of it
        finally:
            took_s = time.thread_time() - start_s
            self._rest(max(LOOK_S, min(REST * took_s, REST_S_MAX)))

    async def look(self) -> None:
        """Once at every alert."""
        now_ms, slices = self._now_ms(), Slices(self._clock)
        before_ms, self._looked_ms = self._looked_ms - OVERLAP_MS, now_ms
        measures = Measures(self._raft.state, self._ready, self._ended, now_ms, before_ms)
        measures.led_since_ms = self._led_since_ms
        rankings = Rankings(measures, slices)
        # The subjects of incidents: their alert may have been about others then.
        going_on: dict[str, dict[str, None]] = {}
        for name, subject in self._raft.state.tables.incidents.open:
            going_on.setdefault(name, {})[subject] = None
        alerts = list(self._raft.state.tables.alerts.rows())
        if any(alert.watch == "oldest" for alert in alerts):
            measures.due_ms = await asyncio.to_thread(self._ready.oldest())
        for alert in alerts:
            await slices.step()
            if alert.watch not in WATCHES:
                continue  # of a later release
            if alert.watch == "silence":
                await self._note_success(alert, measures.succeeded_ms(alert))
            known = going_on.get(alert.name, {})
            new = [alert.subject]
            if is_for_each(alert.subject):
                reached = (name for name in await rankings.reached(alert) if name not in known)
                new = [*islice(reached, self._room(alert))]
            turns = []
            for subject in dict.fromkeys((*new, *known)):
                turns += self._judge(alert, subject, measures)
                await slices.step()
            # Nobody reads reminders of the time for which all messages were held.
            is_held = any(self._raft.state.tables.controls.pauses(*MESSAGES))
            for to in ("pending", "firing", *(() if is_held else ("reminder",)), "over"):
                await self._turn(alert, [turn for turn in turns if turn.to == to])

    def _room(self, alert: Alert) -> int:
        """For new incidents of an alert that may have thousands, so that none of another alert or
        tenant finds its place taken."""
        state = self._raft.state
        table = state.tables.incidents.open
        guaranteed = 0
        if state.level >= ISOLATION:
            used = state.tables.incidents.usage.of_tenant(state, prefix_owner(alert.name))
            guaranteed = max(OF_TENANT_MAX - used, 0)
        beginning = alert.subject.removesuffix(EACH)
        if not beginning:
            return max(FULL_FOR_ALL - len(table), guaranteed)
        taken = sum(name.startswith(beginning) for name, _ in table)
        return max(min(FULL_FOR_TENANT - len(table), OF_TENANT_MAX - taken), guaranteed)

    def _judge(self, alert: Alert, subject: str, measures: Measures) -> list[Turn]:
        """What becomes of it now, if anything does."""
        incident = self._raft.state.tables.incidents.find(alert.name, subject)
        if not is_about(alert, subject):
            return [Turn(subject, incident, "over", "this is not watched any more")]
        reading = measures.read(alert, subject)
        if reading is None:
            return []  # nobody knows, so nothing has changed
        reached, now_ms, calm_ms = is_reached(alert, reading), self._now_ms(), 0
        if incident is not None:
            if reached:
                self._calm.pop(incident.id, None)
            else:
                calm_ms = now_ms - self._calm.setdefault(incident.id, now_ms)
        move = next_move(alert, incident, reached=reached, calm_ms=calm_ms, now_ms=now_ms)
        return [] if move is None else [Turn(subject, incident, move, reading.text)]

    async def _turn(self, alert: Alert, turns: Sequence[Turn]) -> None:
        if turns:
            await self._proposer.propose_all(moves(self._raft.state, alert, turns))
        for turn in turns:
            if turn.to == "over" and turn.incident is not None:
                self._calm.pop(turn.incident.id, None)

    async def _note_success(self, alert: Alert, at_ms: int) -> None:
        if at_ms - alert.succeeded_ms >= note_step_ms(alert) or (at_ms and not alert.succeeded_ms):
            await self._proposer.propose(NoteSuccess(alert.name, at_ms))

    def _now_ms(self) -> int:
        return max(self._clock.now_ms(), self._raft.state.now_ms)
