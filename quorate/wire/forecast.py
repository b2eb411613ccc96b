"""The forecast: what becomes of what waits, and whether what runs regularly ends in time."""

from __future__ import annotations

from typing import Annotated

from .base import Answer, Time, choice

HOURS_MIN, HOURS_MAX = 0.02, 72.0
WORKERS_MAX = 1_000_000


class QueueForecast(Answer):
    """`empty_at`: when no job waits any more, or if none does now, when what comes is done.
    `growth_per_hour`: of a queue that is not empty at the end. `held_by`: what keeps its jobs from
    free workers. `more_slots` would empty it. `unsure` says what nobody can know, and why, or that
    a time rests on few runs."""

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
    """The next run of a schedule, or the first that is late; or of so many `workflows` of one name
    the last to end. `ends_at` is likely, and in nine of ten cases it has ended by `ends_by`.
    `due_at`: its deadline, or when the next run begins. `more_slots` would let it end in time."""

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
    """`waiting`: how many jobs wait, also those that are not due, at even steps from `at` to
    `until`. `assumed` says what all of this rests on."""

    at: Time | None = None
    until: Time | None = None
    queues: list[QueueForecast] = []
    runs: list[RunForecast] = []
    pools: list[ForecastPool] = []
    waiting: list[int] = []
    assumed: list[str] = []
