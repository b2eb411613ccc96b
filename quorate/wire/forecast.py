"""Response types for the forecast of queue lengths and of scheduled runs."""

from typing import Annotated

from .base import Answer, Time, choice

HOURS_MIN, HOURS_MAX = 0.02, 72.0
WORKERS_MAX = 1_000_000


class QueueForecast(Answer):
    """The forecast for one queue. `empty_at` is when its backlog, or else its expected work, is
    done. `growth_per_hour` is set if the queue does not drain, and `more_slots` would drain it.
    `held_by` names what keeps its jobs from free workers. `unsure` lists the uncertainties."""

    queue: str
    waiting_jobs: int = 0
    empty_at: Time | None = None
    most_jobs: int = 0
    most_at: Time | None = None
    jobs_at_end: int = 0
    growth_per_hour: float | None = None
    held_by: str | None = None
    more_slots: int | None = None
    unsure: list[str] = []


class RunForecast(Answer):
    """The forecast for a schedule's next or first late run, or for the last of `workflows`
    workflows with one name. `ends_at` is the likely end, and `ends_by` the 90th percentile.
    `due_at` is the deadline or the next run's start. `more_slots` would let the run finish in
    time."""

    kind: Annotated[str, choice("schedule", "workflow")]
    name: str = ""
    starts_at: Time | None = None
    ends_at: Time | None = None
    due_at: Time | None = None
    in_time: bool | None = None
    more_slots: int | None = None
    unsure: list[str] = []
    ends_by: Time | None = None
    workflows: int | None = None


class ForecastPool(Answer):
    pool: str
    workers: int = 0
    slots: int = 0


class ForecastAnswer(Answer):
    """The cluster's forecast. `waiting` is the number of pending jobs, due or not, at equal
    intervals from `at` to `until`. Sleeping functions do not count. `assumed` lists the
    assumptions."""

    at: Time | None = None
    until: Time | None = None
    queues: list[QueueForecast] = []
    runs: list[RunForecast] = []
    pools: list[ForecastPool] = []
    waiting: list[int] = []
    assumed: list[str] = []
