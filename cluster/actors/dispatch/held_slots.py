"""Holds a busy worker's free slot for an urgent job that waits for a limit key.

Such a job needs a slot and the key at the same moment. If other jobs refilled each slot at once,
the key would stay idle until the next slot is free, or go to less urgent jobs on other workers.

A held slot is deducted from the worker's credit. Each pass returns it and decides again. Both the
key and the worker have a cooldown after a hold has expired unused, or after holds have delayed one
job for too long.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_waitlists import COOLDOWN_AFTER_EXPIRY_MS, KEEP_MAX_MS
from cluster.actors.dispatch.shared_limits import SharedLimits
from cluster.actors.dispatch.start_order import Found
from cluster.actors.workers.connection_types import WorkerSink
from cluster.actors.workers.session import Session
from cluster.machine.limits.table import LimitSubject
from cluster.raft_state import RaftState

SLOTS_PER_HOLD = 4
DELAY_MAX_MS = 5_000
DELAYED_JOBS_MAX = 64


class Hold(NamedTuple):
    session: Session
    sink: WorkerSink | None  # Credit belongs to a connection.
    expires_ms: int  # The job that has the key may be waiting for a job that needs this slot.
    began_ms: int
    delayed_job_id: int


class HeldSlots:
    def __init__(self, raft: RaftState, pools: DispatchPools, limits: SharedLimits) -> None:
        self._raft = raft
        self._pools = pools
        self._limits = limits
        self._holds: dict[LimitSubject, Hold] = {}
        self._previous: dict[LimitSubject, Hold] = {}  # Those of the previous pass.
        self._cooldown_ends_ms: dict[LimitSubject | Session, int] = {}
        self._delays_ms: dict[int, int] = {}  # How long each job has waited beside a held slot.
        self.expires_ms = 0  # When the first hold expires, or 0.

    def release(self) -> None:
        for subject, hold in self._holds.items():
            delay_ms = self._add_delay(hold)
            if hold.expires_ms <= self._raft.now_ms or delay_ms >= DELAY_MAX_MS:
                self._start_cooldown(subject, hold.session)
            if hold.session.sink is hold.sink:
                hold.session.refund(1)
        self._previous = self._holds
        self._holds = {}
        self.expires_ms = 0

    def _add_delay(self, hold: Hold) -> int:
        """Return how long this hold and earlier ones have delayed the same job."""
        delays = self._delays_ms
        delay_ms = delays.pop(hold.delayed_job_id, 0) + self._raft.now_ms - hold.began_ms
        delays[hold.delayed_job_id] = delay_ms
        if len(delays) > DELAYED_JOBS_MAX:
            del delays[next(iter(delays))]
        return delay_ms

    def _start_cooldown(self, *parties: LimitSubject | Session) -> None:
        ends = self._cooldown_ends_ms
        for party in [each for each in ends if not self._has_cooldown(each)]:
            del ends[party]
        ends.update(dict.fromkeys(parties, self._raft.now_ms + COOLDOWN_AFTER_EXPIRY_MS))

    def _has_cooldown(self, party: LimitSubject | Session) -> bool:
        return self._raft.now_ms < self._cooldown_ends_ms.get(party, 0)

    def hold_from(self, found: Found, session: Session) -> bool:
        """Hold a slot if this job would take it from an urgent job. Return whether it is held."""
        if session.polls or self._has_cooldown(session):
            return False
        now_ms = self._raft.now_ms
        for subject in list(self._limits.overtaken):
            if subject in self._holds or self._has_cooldown(subject):
                continue
            previous = self._previous.get(subject)
            expires_ms = now_ms + KEEP_MAX_MS if previous is None else previous.expires_ms
            line = self._limits.urgent_line(subject, found, expires_ms)
            if line is not None and self._may_hold(line, found[1], session):
                session.credit -= 1
                job_id = found[0][2]
                self._holds[subject] = Hold(session, session.sink, expires_ms, now_ms, job_id)
                self.expires_ms = min(expires_ms, self.expires_ms or expires_ms)
                return True
        return False

    def _may_hold(self, line: Line, rival: Line, session: Session) -> bool:
        """Return whether the line needs this worker, and the line's workers can spare a slot."""
        pools = self._pools
        workers = pools.suitable(line.wants, pools.serving(line.key, line.wants))
        free = pools.fitting(line.wants, workers)
        if not free & session.bit or free & ~pools.serving(rival.key, rival.wants):
            return False
        held = sum(1 for each in self._holds.values() if each.session.bit & workers)
        needed = SLOTS_PER_HOLD * (held + 1)
        worker_ids = [each.worker_id for each in islice(pools.sessions(workers), needed)]
        rows = map(self._raft.state.tables.workers.get, worker_ids)
        return sum(row.spec.slots for row in rows if row is not None) >= needed
