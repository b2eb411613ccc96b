"""Response types for the report of finished jobs and their cost, per day, week or month."""

from typing import Literal

from .base import Answer, Time

By = Literal["task", "queue", "tag", "tenant"]
Span = Literal["day", "week", "month"]
Order = Literal["jobs", "failed", "slowest", "busy", "cost", "waste"]


class ReportRow(Answer):
    """The statistics of one group of jobs. A null `name` collects the groups beyond the limit.

    A job counts each time that it ends, so a replayed job keeps its failure. `success_rate` counts
    only completions and failures. `worker_seconds` is the time in which the attempts held a slot,
    without sleeps and waits. The other durations are those of the last attempt.

    Money is in millionths, or null if no worker has a price. The `priced` jobs cost `cost_micros`,
    of which failed or lost attempts cost `waste_micros`. Savings are relative to regular prices.

    `cpu_seconds` sums the measured attempts, and `memory_bytes` is the highest peak of an attempt's
    process. Both are null if not reported.
    """

    name: str | None = None
    completed: int = 0
    failed: int = 0
    cancelled: int = 0
    skipped: int = 0
    success_rate: float | None = None
    worker_seconds: float = 0
    median_seconds: float | None = None
    p95_seconds: float | None = None
    longest_seconds: float | None = None
    wait_seconds: float | None = None
    priced: int = 0
    cost_micros: int | None = None
    waste_micros: int | None = None
    million_jobs_micros: int | None = None
    saved_off_peak_micros: int | None = None
    saved_preemptible_micros: int | None = None
    cpu_seconds: float | None = None
    memory_bytes: int | None = None


class ReportAnswer(Answer):
    since: Time | None = None
    items: list[ReportRow] = []
    notes: list[str] = []
    next_cursor: str | None = None
