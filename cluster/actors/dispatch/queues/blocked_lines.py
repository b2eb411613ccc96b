"""Sets aside the lines that a pause, a time window, an overload or a limit blocks.

A line is checked when its turn has come. A blocked line leaves the dispatcher's order, and waits at
a `Gate`. When the gate opens, a few lines simply return. If the gate has many lines, they get
orders of their own, which count only while the gate is open. So a limit that opens for one job at a
time does not move all of its lines each time, and turns and shares still choose that job. If
another limit then blocks such a line, it moves once, to a gate for both limits.
"""

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Any

from cluster.actors.dispatch.queues.keyed_lane import BudgetLine, KeyLine
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.limit_waitlists import LimitOrders, Party
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.stored.jobs.tables.limit_keys import KeyUsage, SubjectCosts
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.locks.tables.lock_holders import retained_subject
lazy from cluster.actors.dispatch.queues.ready_queues import ReadyQueues

FEW_LINES = 4
WINDOW_CHECK_MS = 600_000
SWEEP_THRESHOLD_MIN = 1_000

# A cause is a `LimitSubject`, or one of the following.
Cause = tuple[str, ...]
OVERLOAD = ("overload",)
PAUSE = "pause"  # Followed by the queue and the task.
WINDOW = "window"  # Followed by the queue and the task.
KEPT = "kept"  # Followed by a queue, a priority and a subject. See `keep_place_from`.
BUDGET = "budget"  # Followed by the subject of a key value.
RESUMING = "resuming"  # Followed by a subject. Its rate does not count resuming functions.


class Gate:
    """The lines that the same `causes` have blocked. The `OrderIndex` keeps the `orders`, which
    lack the `unordered` lines."""

    __slots__ = ("causes", "closed_by", "is_open", "lines", "orders", "unordered")

    def __init__(self, causes: frozenset[Cause]) -> None:
        self.causes = causes
        self.is_open = False
        self.closed_by: Cause = ()
        self.lines: dict[Line, None] = {}
        self.unordered: dict[Line, None] = {}
        self.orders: dict[Any, Any] = {}


class BlockedLines:
    def __init__(self, ready: ReadyQueues) -> None:
        self._ready = ready
        self.gates: dict[frozenset[Cause], Gate] = {}
        self.limit_orders = LimitOrders()
        # By subject, the closed KEPT causes, each with the cause at whose gates its lines wait.
        self._kept: dict[Cause, dict[Cause, Cause]] = {}
        self._closed: dict[Cause, dict[Gate, None]] = {}
        self._reopen_times_ms: dict[Cause, int] = {}  # The latest entries of `_reopen_heap`.
        self.opened: list[Gate] = []  # The `OrderIndex` empties this list.
        self.moved_jobs = 0  # Counts the work of setting jobs aside.
        # The closed gates of queues, tasks and tenants, with the arguments of `lane_reopens_ms`.
        self._lane_limits: dict[Cause, tuple[tuple[str, str], LimitSubject, bool]] = {}
        self._tracker: Headroom | None = None  # Set while the state records freed lanes.
        self._to_check: dict[Cause, None] = {}
        self._reopen_heap: list[tuple[int, Cause]] = []
        self._sweep_threshold = SWEEP_THRESHOLD_MIN

    def room(self, line: Line, head: HeadKey) -> int:
        """Return how many jobs of the line may start now. If its first job, `head`, may not, set
        that job or the whole line aside."""
        ready, limits = self._ready, self._ready.headroom
        if ready.held_from_priority and head[0] >= ready.held_from_priority:
            return self._block(line, OVERLOAD)
        if not ready.may_start(*line.key):
            return self._block(line, (PAUSE, *line.key))
        if ready.windowed and (opens_ms := ready.line_opens_ms(line)):
            return self._block(line, (WINDOW, *line.key), self._window_check_ms(opens_ms))
        if limits is None:
            return COUNT_MAX
        is_entered = head[0] % 1 > 0
        if line.exemptions is not None:
            is_entered = line.exemptions.from_rates
            room, subject, opens_ms = limits.for_exempt(line.key, line.exemptions)
        else:
            room, subject, opens_ms = limits.for_lane(line.key, is_entered=is_entered)
        if subject is not None:
            cause: Cause = (RESUMING, *subject) if is_entered else subject
            self._lane_limits[cause] = line.key, subject, is_entered
            limits.track_freed()
            self._tracker = limits
            self._wait_for(subject, line, head, limits)
            return self._block(line, cause, opens_ms)
        if isinstance(line, KeyLine):
            if limits.has_budgets and self._moves_to_budget_line(line, limits):
                return 0
            room = min(room, self.room_for_keys(line, head))
            if room and self._kept and (cause := self._kept_cause(line, head, limits)):
                self._wait_for(LimitSubject._make(cause[3:]), line, head, limits)
                self._block_as_kept(line, cause, self._kept[cause[3:]][cause])
                return 0
            return room
        moved = line.keyed.set_aside(limits) if line.keyed is not None else 0
        self.moved_jobs += moved
        return 0 if moved else room

    def _window_check_ms(self, opens_ms: int) -> int:
        """The clock may be corrected during the hours until an opening."""
        return min(opens_ms, self._ready.context.now_ms + WINDOW_CHECK_MS)

    def _moves_to_budget_line(self, line: KeyLine, limits: Headroom) -> bool:
        moved = 0 if isinstance(line, BudgetLine) else line.keyed.move_over_budget(line, limits)
        self.moved_jobs += moved
        if not line:
            self.leave(line)
        return moved > 0

    def room_for_keys(self, line: KeyLine, head: HeadKey) -> int:
        """Do what `room` does, but only for the limits of the line's keys."""
        limits = self._ready.headroom
        if limits is None or line.row is None:
            return COUNT_MAX
        if type(line) is BudgetLine and (spent := limits.holding_budget(line.key, head[2])):
            return self._block(line, (BUDGET, *spent))
        if line.exemptions is not None:
            room, subject, opens_ms = limits.for_exempt(line.key, line.exemptions, line.row.asks)
        else:
            room, subject, opens_ms = limits.for_row(line.key, line.row)
        if subject is None:
            return room
        for usage in limits.places(line.key, line.row):
            usage.is_awaited = True
        self._wait_for(subject, line, head, limits)
        is_resuming = line.exemptions is not None and line.exemptions.from_rates
        is_exempt = is_resuming and subject.kind == "key"
        return self._block(line, (RESUMING, *subject) if is_exempt else subject, opens_ms)

    def _wait_for(self, subject: LimitSubject, line: Line, head: HeadKey, limits: Headroom) -> None:
        party = Party(limits.tenant_of(line.key[0]), head[0], line.key[0])
        self.limit_orders.add(subject, line, party)
        self._ready.claims.note_blocked(subject, line, head, party)

    def note_start(self, line: Line) -> None:
        """Note that a line at an open gate has started a job."""
        if not line:
            self.leave(line)
        elif line.gate is not None:
            self._claim(line, line.gate.causes)

    def _claim(self, line: Line, causes: frozenset[Cause]) -> None:
        """List a line at these limits. A gate can close without checking each of its lines."""
        limits = self._ready.headroom
        if limits is None or (head := line.head()) is None:
            return
        party = Party(limits.tenant_of(line.key[0]), head[0], line.key[0])
        for cause in sorted(causes):
            if isinstance(cause, LimitSubject):
                self._ready.claims.note_blocked(cause, line, head, party)

    def keep_place_from(
        self,
        found: tuple[HeadKey, Line],
        subject: LimitSubject,
        until_ms: int,
        *,
        is_from_all: bool,
    ) -> None:
        """Set the job aside, because a limit's last place is kept for another job. The job returns
        early if the use of the limit changes. With `is_from_all`, the limit's own gate closes, so
        that its other lines need not move."""
        head, line = found
        limits = self._ready.headroom
        assert limits is not None
        if subject.kind != "key":
            limits.track_freed()
            self._tracker = limits
        elif isinstance(line, KeyLine):
            for usage in limits.places(line.key, line.row) if line.row is not None else ():
                usage.is_awaited = True
        elif line.keyed is not None:
            line.keyed.set_first_aside(head)  # The jobs behind it may have other keys.
            return
        cause = (KEPT, line.queue, str(head[0]), *subject)
        self._wait_for(subject, line, head, limits)
        self._block_as_kept(line, cause, subject if is_from_all else cause)
        if cause in self._closed:
            self._check_at(cause, until_ms)

    def _block_as_kept(self, line: Line, cause: Cause, gate_cause: Cause) -> None:
        gate = self._join(line, gate_cause)
        if not gate.closed_by:
            self._close(gate, cause)
            self._kept.setdefault(cause[3:], {})[cause] = gate_cause

    def _kept_cause(self, line: Line, head: HeadKey, limits: Headroom) -> Cause:
        """Return the cause under which a limit already keeps its place from similar lines."""
        if line.claim is None or not line.claim.has_kept:
            for check in limits.checks(line.key, head):
                cause = (KEPT, line.queue, str(head[0]), *check.subject)
                if cause in self._closed and check.cost:
                    return cause
        return ()

    def kept_from(self, line: Line) -> LimitSubject | None:
        """Return the limit that keeps its place from this line."""
        if line.gate is not None and line.gate.closed_by[:1] == (KEPT,):
            return LimitSubject._make(line.gate.closed_by[3:])
        return None

    def exempt(self, line: Line, subject: LimitSubject) -> None:
        """Take a line from its gate if that would close when this limit keeps a place for it."""
        gate = line.gate
        if gate is not None and gate.is_open and any(each[-3:] == subject for each in gate.causes):
            self.leave(line)
            self._ready.context.changed.append(line)

    def _block(self, line: Line, cause: Cause, opens_ms: int = 0) -> int:
        gate = self._join(line, cause)
        if gate.closed_by != cause:
            self._close(gate, cause)
        self._check_at(cause, opens_ms)
        if len(self.gates) >= self._sweep_threshold:
            self._sweep()
        return 0

    def _join(self, line: Line, cause: Cause) -> Gate:
        """Move the line to the gate of its earlier causes and this one."""
        causes = frozenset([cause, *(line.gate.causes if line.gate is not None else ())])
        gate = self.gates.get(causes)
        if gate is None:
            gate = self.gates[causes] = Gate(causes)
        if line.gate is not gate:
            self.leave(line)
            line.gate = gate
            line.stamp += 1
            gate.lines[line] = gate.unordered[line] = None
        return gate

    def _close(self, gate: Gate, cause: Cause) -> None:
        self._stop_waiting(gate)
        gate.is_open = False
        gate.closed_by = cause
        self._closed.setdefault(cause, {})[gate] = None

    def _stop_waiting(self, gate: Gate) -> None:
        cause, gate.closed_by = gate.closed_by, ()
        if cause:
            del self._closed[cause][gate]
            if not self._closed[cause]:
                del self._closed[cause]
                self._lane_limits.pop(cause, None)
                self._reopen_times_ms.pop(cause, None)
                if cause[0] == KEPT:
                    subject = cause[3:]
                    del self._kept[subject][cause]
                    if not self._kept[subject]:
                        del self._kept[subject]

    def _check_at(self, cause: Cause, opens_ms: int) -> None:
        is_known = self._reopen_times_ms.get(cause) == opens_ms > self._ready.context.now_ms
        if opens_ms and not is_known:
            self._reopen_times_ms[cause] = opens_ms
            heappush(self._reopen_heap, (opens_ms, cause))

    def _sweep(self) -> None:
        """Drop the gates whose jobs have all been cancelled."""
        for gate in [each for each in self.gates.values() if not any(each.lines)]:
            self._dissolve(gate)
        self._sweep_threshold = 2 * len(self.gates) + SWEEP_THRESHOLD_MIN

    def leave(self, line: Line) -> None:
        """Detach the line from its gate, and invalidate its entries in the gate's orders."""
        gate, line.gate = line.gate, None
        if gate is None:
            return
        line.stamp += 1
        gate.lines.pop(line, None)
        gate.unordered.pop(line, None)
        if not gate.lines and self.gates.get(gate.causes) is gate:
            del self.gates[gate.causes]
            self._stop_waiting(gate)
            gate.is_open = False
            gate.orders.clear()

    def _dissolve(self, gate: Gate) -> None:
        for line in list(gate.lines):
            self.leave(line)
            self._ready.context.changed.append(line)

    def _is_full(self, cause: Cause) -> bool:
        return cause in self._closed and self._reopens_ms(cause) is not None

    def _open(self, cause: Cause) -> None:
        for gate in list(self._closed[cause]):
            if full := [each for each in gate.causes - {cause} if self._is_full(each)]:
                self._close(gate, min(full))
                self._claim(next(iter(gate.lines)), gate.causes)
                continue
            self._stop_waiting(gate)
            if len(gate.lines) <= FEW_LINES:
                self._dissolve(gate)
            else:
                gate.is_open = True
                self.opened.append(gate)

    def waits_for(self, asks: SubjectCosts) -> bool:
        """Return whether a line waits for the limit or the breaker of one of these keys."""
        gates = self._closed
        return bool(gates) and any(
            subject in gates
            or subject in self._kept
            or subject._replace(kind="breaker") in gates
            or retained_subject(subject) in gates
            or (RESUMING, *subject) in gates
            for subject, _ in asks
        )

    @property
    def waits_for_job_end(self) -> bool:
        """Whether the end of any job may open a gate, although it frees no key."""
        return bool(self._lane_limits or self._kept)

    @property
    def has_changes(self) -> bool:
        """Whether the next pass may open a gate."""
        return bool(self._to_check)

    @property
    def opens_ms(self) -> int:
        """When the next rate limit reopens, or 0."""
        while self._reopen_heap and self._reopen_heap[0][1] not in self._closed:
            heappop(self._reopen_heap)
        return self._reopen_heap[0][0] if self._reopen_heap else 0

    # -- what may open a gate --------------------------------------------------------------------

    def check_pauses(self) -> None:
        self._check_retained_places()
        self._to_check.update({each: None for each in self._closed if each[0] == WINDOW})
        for cause in [each for each in self._closed if each[0] == PAUSE]:
            if self._ready.may_start(*cause[1:]):
                self._open(cause)

    def _check_retained_places(self) -> None:
        """A pause or an open breaker may have stalled the holder: see `place_holders`."""
        for cause, (_, subject, _) in self._lane_limits.items():
            if subject.kind == "retained":
                self._to_check[cause] = None

    def note_limit(self, limit: Limit) -> None:
        """Note that a limit was set or removed."""
        self._to_check.update(dict.fromkeys(self._lane_limits))
        for cause in self._closed if limit.kind in ("key", "tenant") else ():
            is_limit = isinstance(cause, LimitSubject) or cause[0] == RESUMING
            is_changed = is_limit and (limit.kind == "tenant" or cause[-2] == limit.name)
            if is_changed or (cause[0] == BUDGET and limit.value in ("", cause[-1])):
                self._to_check[cause] = None

    def note_freed(self, usages: Iterable[KeyUsage | LimitSubject]) -> None:
        """Note that these limits may have capacity again."""
        for usage in [each for each in usages if each.is_awaited] if self._closed else ():
            subject = usage if isinstance(usage, LimitSubject) else usage.subject
            if subject.kind == "breaker":
                self._check_retained_places()
            if subject is usage and (BUDGET, *subject) in self._closed:
                self._to_check[BUDGET, *subject] = None
            if subject.kind != "key" or (RESUMING, *subject) in self._closed:
                causes = filter(self._closed.__contains__, (subject, (RESUMING, *subject)))
                self._to_check.update(dict.fromkeys(causes))
                self._to_check.update(dict.fromkeys(self._kept.get(subject, ())))
            elif subject in self._closed or subject in self._kept:
                self._to_check[subject] = None
                self._to_check.update(dict.fromkeys(self._kept.get(subject, ())))
            elif isinstance(usage, KeyUsage):
                usage.is_awaited = False

    def begin_pass(self, now_ms: int) -> None:
        """Open the gates that no longer block their lines."""
        if self._tracker is not None:
            self.note_freed(self._tracker.take_freed())
            if self.waits_for_job_end:
                self._tracker.track_freed()
            else:
                self._tracker = None
        if not self._ready.held_from_priority and OVERLOAD in self._closed:
            self._open(OVERLOAD)
        while self._reopen_heap and self._reopen_heap[0][0] <= now_ms:
            self._to_check[heappop(self._reopen_heap)[1]] = None
        while self._to_check:
            cause, _ = self._to_check.popitem()
            if cause not in self._closed:
                continue
            opens_ms = self._reopens_ms(cause)
            if opens_ms is None:
                self._open(cause)
            else:
                self._check_at(cause, opens_ms)

    def _reopens_ms(self, cause: Cause) -> int | None:
        limits = self._ready.headroom
        if cause[0] == WINDOW:
            return self._window_check_ms(self._ready.lane_opens_ms((cause[1], cause[2]))) or None
        if limits is not None and cause in self._lane_limits:
            return limits.lane_reopens_ms(*self._lane_limits[cause])
        if limits is not None and isinstance(cause, LimitSubject):
            return limits.reopens_ms(cause)
        if limits is not None and cause[0] == RESUMING:
            return limits.reopens_ms(LimitSubject._make(cause[1:]), cost=0)
        return None
