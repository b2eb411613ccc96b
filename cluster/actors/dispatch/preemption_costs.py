"""Estimates what a job loses if its worker is preempted, and so which workers it prefers."""

from collections.abc import Callable
from typing import Protocol

from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobGroup
from cluster.machine.tables import Job
from cluster.policy.dispatch.spot_worker_preference import (
    PreemptionCost,
    overtake_window_ms,
    prefers_preemptible,
)
from quorate.wire.parsing.worker_price_label import PREEMPTIBLE_LABEL
lazy from cluster.machine.state import State

LaneKey = tuple[str, str]


class RunTimeSource(Protocol):
    def known_s(self, queue: str, name: str) -> float | None: ...
    def reload_if_due(self) -> object:
        """Refresh the run times in the background if they are out of date."""


class PreemptionCosts:
    """Estimates each job's stake: how much is lost if its worker is preempted. `run_times` is None
    if no run times are available."""

    def __init__(self, state: Callable[[], State] | None) -> None:
        self._state = state
        self.run_times: RunTimeSource | None = None

    def reload_if_due(self) -> None:
        if self.run_times is not None:
            self.run_times.reload_if_due()

    def overtake_window_ms(self, lane: LaneKey, priority: float) -> int:
        return overtake_window_ms(self._run_time_s(lane), priority)

    def prefer_new(self, group: JobGroup) -> bool | None:
        """Return whether new jobs should prefer preemptible workers, or None for no preference."""
        self.reload_if_due()
        spec = group.spec
        run_time_s = self._run_time_s((spec.queue, spec.name))
        cost = PreemptionCost(run_time_s, spec.priority, spec.max_retries, group.deadline_ms > 0)
        return prefers_preemptible(cost.cost_s)

    def prefer_waiting(self, job: Job, wants: Wants | None) -> bool | None:
        """Do what `prefer_new` does, for a waiting job. If the job itself names the preemptible
        label, that takes precedence."""
        wants = wants or Wants()
        self.reload_if_due()
        if (PREEMPTIBLE_LABEL, "false") in wants.prefers:
            return False  # Stable workers lack the label, so label matching would not find them.
        if any(
            name == PREEMPTIBLE_LABEL
            for name, _ in (*wants.requires, *wants.avoids, *wants.prefers)
        ):
            return None
        return prefers_preemptible(self.cost_of(job))

    def cost_of(self, job: Job) -> float:
        spec, extra = job.spec_row.spec, job.extra
        return PreemptionCost(
            self._run_time_s(job.spec_row.lane),
            spec.priority,
            spec.max_retries - job.failures,
            extra is not None and extra.deadline_ms > 0,
            self._is_awaited(job.id),
        ).cost_s

    def _run_time_s(self, lane: LaneKey) -> float | None:
        return self.run_times.known_s(*lane) if self.run_times is not None else None

    def _is_awaited(self, job_id: int) -> bool:
        if self._state is None or not self._state().tables.watched:
            return False
        return bool(self._state().tables.dependents.queued_behind(job_id))
