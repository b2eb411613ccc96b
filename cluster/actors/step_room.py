"""Decides when durable functions must wait because their step results might not fit.

The state machine refuses a record only at its hard limit, when the step has already run. The
leader therefore holds functions back earlier, at two marks:

* At the first mark, new functions wait. The room above it lets the others finish.
* At the second mark, every function waits before its next step. The room above it takes the
  results of the steps that are running.

Nothing here is replicated. Workers learn the decision from the answers to their own requests.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.machine.durable import table
from cluster.machine.durable.table import SHARE
from cluster.machine.state import State

NEW_FUNCTIONS_MARK = 13 / 16  # of the limit
ALL_STEPS_MARK = 15 / 16
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 5.0, 300.0
ATTEMPTS_PER_SECOND = 100  # that all waiting functions together spend on asking for room
ADVICE = "Room returns when functions finish or are cancelled, or when dead letters are purged"


class StepRoom:
    """Reads the state of one node."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state

    @property
    def limit_bytes(self) -> int:
        return table.BYTES_MAX

    def fill(self, tenant: str | None = None) -> float:
        """The part of its limit that a tenant has used; without a name, of the fullest tenant. A
        tenant's limit is SHARE times the room that is still free."""
        functions = self._state().tables.functions
        by_tenant = functions.bytes_of
        own = max(by_tenant.values(), default=0) if tenant is None else by_tenant[tenant]
        return (own / SHARE + functions.size_bytes) / self.limit_bytes

    @property
    def is_ample(self) -> bool:
        """A quick check that no tenant can have reached a mark."""
        used = self._state().tables.functions.size_bytes
        return used + used / SHARE < NEW_FUNCTIONS_MARK * self.limit_bytes

    def pause_seconds(self, job_id: int) -> float:
        """How long this job's function must wait before it asks again. 0: it may start a step."""
        if self.is_ample:
            return 0.0
        tables = self._state().tables
        row, job = tables.functions.find(job_id), tables.jobs.get(job_id)
        if job is None:
            return 0.0
        if row is None or not row.records:
            mark, tenant = NEW_FUNCTIONS_MARK, table.tenant_of(job)
            waiting = len(tables.jobs) - len(tables.functions)
        else:
            mark, tenant, waiting = ALL_STEPS_MARK, row.tenant, len(tables.jobs)
        if self.fill(tenant) < mark:
            return 0.0
        return min(max(waiting / ATTEMPTS_PER_SECOND, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX)

    def warnings(self) -> list[str]:
        """One sentence while functions wait. It names nobody, so anybody may read it."""
        fill = 0.0 if self.is_ample else self.fill()
        if fill < NEW_FUNCTIONS_MARK:
            return []
        who = "new durable functions wait" if fill < ALL_STEPS_MARK else "no further step starts"
        return [f"Step results are near their limit for at least one tenant, so {who}. {ADVICE}."]

    def gauges(self) -> dict[str, float]:
        return {
            "quorate_step_results_bytes": self._state().tables.functions.size_bytes,
            "quorate_step_results_fill_ratio": self.fill() / NEW_FUNCTIONS_MARK,
        }
