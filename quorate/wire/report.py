"""The report: what ended in a day, a week or a month, and what it cost."""

from __future__ import annotations

from typing import Literal

from .base import Answer, Time

By = Literal["task", "queue", "tag", "tenant"]
Span = Literal["day", "week", "month"]
Order = Literal["jobs", "failed", "slowest", "busy", "cost", "waste"]


class ReportRow(Answer):
    """`success_rate`: of those that completed or failed. Seconds are of the last attempt, but for
    `worker_seconds`, which are all. `name` null: too many names, counted together.

    Money is in whole millionths, null where no worker said a price: `priced` jobs paid
    `cost_micros` for all their attempts, `waste_micros` of it for those that failed or were lost.
    What is saved is what cheaper hours and preemptible workers cost less than regular ones.
    `cpu_seconds` are of all attempts that were measured, `memory_bytes` the most that one with a
    process held; null: nobody said it."""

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
