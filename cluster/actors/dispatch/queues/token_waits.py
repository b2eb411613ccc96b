"""Tells the steps that wait for a rate's token when to ask again.

The state machine grants tokens. This table is only in the leader's memory, and makes the waiting
cheap and fair: the steps of one rate form a *line*, in which they come back one interval apart.
A step that comes back in vain *claims* the next token. If a job's start takes that token too, the
one after it is *kept* for the step. So steps and a backlog of new jobs share the rate.
A step that leaves the line early *frees* its turn for the next step that needs one.

If a rate is raised or removed, a waiting step notices within two minutes, or later if more than
1,200 functions wait.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import NamedTuple

from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.stored.limits.rows import MS_NS, LimitSubject, Rate
from cluster.machine.stored.limits.tables.limits import LATENESS_MS

SECOND_NS = 1_000 * MS_NS
CLAIM_NS = 2 * SECOND_NS  # A claim lapses if its step is this late.
FORGET_NS = 600 * SECOND_NS  # A step that is this late loses its place in the line.
# A step with a distant turn also asks in between, because the limit may have been raised. That
# costs a replay, so all such steps together ask about ten times a second.
RECHECK_MIN_NS = 120 * SECOND_NS  # longer than an idle function stays on its worker
RECHECK_PER_JOB_NS = 100 * MS_NS
SWEEP_MIN_NS = SECOND_NS  # between two sweeps
SWEEP_PER_ENTRY_NS = MS_NS


class StepId(NamedTuple):
    job_id: int
    name: bytes


class _Claim(NamedTuple):
    lapses_ns: int
    is_kept: bool


class _Line:
    def __init__(self, rate: Rate) -> None:
        self.rate = rate
        self.last_turn_ns = 0
        self.claims: dict[StepId, _Claim] = {}
        self.free_turns: list[int] = []  # a heap

    @property
    def spacing_ns(self) -> int:
        """A low rate adds a margin to each period: see `RateLimiterState.next_ns`."""
        margin_ns = LATENESS_MS * MS_NS // self.rate.count if self.rate.is_single else 0
        return self.rate.interval_ns + margin_ns

    def first_free_turn(self, due_ns: int) -> int:
        """Return the earliest turn from `due_ns` on that no step has."""
        while self.free_turns and self.free_turns[0] < due_ns:
            heappop(self.free_turns)
        if self.free_turns:
            return self.free_turns[0]
        return max(due_ns, self.last_turn_ns + self.spacing_ns)

    def take_turn(self, due_ns: int) -> int:
        turn_ns = self.first_free_turn(due_ns)
        if self.free_turns:
            heappop(self.free_turns)
        return turn_ns

    def has_room_for_claim(self, now_ns: int) -> bool:
        """Half of a burst can be claimed, and the other half stays for new jobs."""
        self.claims = {step: each for step, each in self.claims.items() if each.lapses_ns > now_ns}
        return len(self.claims) < max(self.rate.tolerance_ns // self.rate.interval_ns // 2, 1)


class _Wait(NamedTuple):
    subject: LimitSubject
    line: _Line
    turn_ns: int


class TokenWaits:
    def __init__(self) -> None:
        self.lines: dict[LimitSubject, _Line] = {}
        self._waits: dict[int, dict[bytes, _Wait]] = {}  # by job and step
        self._next_sweep_ns = 0

    def kept(self, subject: LimitSubject, now_ns: int, asker: StepId | None = None) -> int:
        """Return how many of a rate's next tokens are kept for steps other than `asker`."""
        line = self.lines.get(subject)
        if line is None or asker in line.claims:
            return 0
        return sum(each.is_kept and each.lapses_ns > now_ns for each in line.claims.values())

    def add(self, step: StepId, check: LimitCheck, due_ns: int, now_ns: int) -> int:
        """Note that a step has found no token, and that the next is due at `due_ns`. Return when
        the step should ask again."""
        line = self.lines.get(check.subject)
        if line is None or line.rate != check.limit.rate:
            line = self.lines[check.subject] = _Line(check.limit.rate)
        wait = self._waits.get(step.job_id, {}).get(step.name)
        is_in_line = wait is not None and wait.line is line
        is_due = wait is not None and is_in_line and wait.turn_ns <= now_ns
        if wait is None or not is_in_line or is_due or line.first_free_turn(due_ns) < wait.turn_ns:
            is_next = is_due or line.last_turn_ns <= now_ns
            has_claimed = step in line.claims
            self.remove(step, now_ns)
            if has_claimed or (is_next and line.has_room_for_claim(now_ns)):
                line.claims[step] = _Claim(due_ns + CLAIM_NS, is_kept=has_claimed)
            else:
                due_ns = line.take_turn(due_ns)
            line.last_turn_ns = max(line.last_turn_ns, due_ns)
            wait = _Wait(check.subject, line, due_ns)
            self._waits.setdefault(step.job_id, {})[step.name] = wait
        recheck_ns = max(len(self._waits) * RECHECK_PER_JOB_NS, RECHECK_MIN_NS)
        return min(wait.turn_ns, now_ns + recheck_ns)

    def remove(self, step: StepId, now_ns: int) -> None:
        waits = self._waits.get(step.job_id, {})
        if (wait := waits.pop(step.name, None)) is not None:
            has_claimed = wait.line.claims.pop(step, None) is not None
            if wait.turn_ns > now_ns and not has_claimed:
                heappush(wait.line.free_turns, wait.turn_ns)
            if not waits:
                del self._waits[step.job_id]

    def turns_of(self, job_id: int, now_ms: int) -> dict[LimitSubject, int]:
        """Return the time of a job's turn under each rate that one of its steps waits for."""
        return {
            wait.subject: wait.turn_ns // MS_NS
            for wait in self._waits.get(job_id, {}).values()
            if wait.turn_ns + CLAIM_NS > now_ms * MS_NS
        }

    def sweep(self, now_ns: int, needs_tokens: Callable[[int], bool]) -> None:
        """Now and then, forget the steps that have not come back, and those whose job no longer
        `needs_tokens`, for example because it was cancelled."""
        if now_ns < self._next_sweep_ns:
            return
        before_ns = now_ns - FORGET_NS
        for job_id, waits in [*self._waits.items()]:
            is_gone = not needs_tokens(job_id)
            for name, wait in [*waits.items()]:
                if is_gone or wait.turn_ns < before_ns:
                    self.remove(StepId(job_id, name), now_ns)
        self.lines = {
            subject: line for subject, line in self.lines.items() if line.last_turn_ns >= before_ns
        }
        entries = len(self._waits) + len(self.lines)
        self._next_sweep_ns = now_ns + max(entries * SWEEP_PER_ENTRY_NS, SWEEP_MIN_NS)
