"""Records which durable calls were cancelled and which timers expired, so that a replay takes the
same branches. Such a record is a *decision*.

A result alone does not tell which way a function went. The call may have been cancelled before the
result reached the code, or a timer may have let the code go on without it. Each such decision is
saved as an ordinary completed step with a reserved name, so every cluster stores decisions, and
workers of earlier releases ignore them.

A decision is saved only when the function builds on it, that is, before it starts anything new or
leaves its worker. So if the `TimeoutError` of an `asyncio.timeout` fails the attempt at once, the
retry of the job runs the step again, as one expects of a retry.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ...wire.durable import CUT_OFF, StepView, decision_name
from .step_store_interface import DurableRequest

TIMED_OUT = "(still waiting)"  # A timer expired, but the call went on.
JOB_CANCELLED = "(job cancelled)"  # The function learnt here that its job was cancelled.
TOOK_OVER = "(took over)"  # The wait got the event that a cancelled wait had received.
# The call began although no result had just arrived, so a timer or I/O of the code has caused it.
BEGAN_AFTER_TIMER = "(began after a timer)"
KINDS = (CUT_OFF, TIMED_OUT, JOB_CANCELLED, TOOK_OVER, BEGAN_AFTER_TIMER)
# The name of a failed step that stands for an error which no replay would raise again. It is saved
# before clean-up steps run for that error, so that the cluster refuses a retry that skips them.
ERROR_OUTSIDE_STEPS = "(error outside steps)"


class SavedInterruption(msgspec.Struct, omit_defaults=True):
    """A saved cancellation, timeout or takeover of one durable call.

    `of` is the name of the call. `timers` are the positions of the expired timers among those of
    the call's task, from the innermost, and `outer_timers` among those of the tasks that await that
    task. `is_late` means that the call had just ended. `source` is the name of the wait whose event
    was taken over. `after` is the number of the last result that the code had received.

    `seconds` is set if a timer that is not recorded may have led to the decision. It is the age of
    the attempt, so a replay waits at most that long for the same timer.
    """

    kind: str
    of: Any
    timers: list[int] = []
    outer_timers: list[int] = []
    is_late: bool = False
    source: Any = None
    seconds: float = 0.0
    after: int = 0
    number: int = 0

    @property
    def place(self) -> float:
        """The sort key that says when a replay applies this decision: after the result with the
        number `after`, and after the sleeps that ended just after that result."""
        return self.after + 0.6 + self.number / 1e6

    @property
    def wait_seconds(self) -> float:
        """How long a replay waits for the unrecorded timer that may have caused this decision, or
        0. It has a margin, because the timer may have started just before the first durable
        call."""
        return self.seconds * 1.1 + 1.0 if self.seconds else 0.0

    def as_move(self) -> DurableRequest:
        name = decision_name(msgspec.json.encode(self.of), self.kind)
        value = msgspec.json.encode(replace(self, after=0, number=0))
        return DurableRequest("completed", name, Raw(value), self.after)


def interruption_of(item: StepView) -> SavedInterruption | None:
    """Returns the decision that a journal record holds, or None for any other record."""
    name = item.name
    if item.kind != "step" or not isinstance(name, list) or not name or name[-1] not in KINDS:
        return None
    try:
        decision = msgspec.json.decode(item.result, type=SavedInterruption)
    except msgspec.DecodeError:  # A user's step happens to have such a name.
        return None
    decision.after, decision.number = item.began, item.number
    return decision
