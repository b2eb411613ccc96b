"""Requests and answers about check-ins: work that runs elsewhere and tells when it has run."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .parsing.job_fields import YEAR_SECONDS
from .rules import Rules, exactly_one

GRACE_SECONDS = 300.0

State = Annotated[str, choice("new", "running", "ok", "failed", "late", "overrunning")]
Seconds = Annotated[float, Meta(ge=1, le=YEAR_SECONDS)]


class CheckinRequest(Request):
    """When it is expected: exactly one of `schedule` and `every_seconds`."""

    RULES = Rules(exactly_one("schedule", "every_seconds"))

    schedule: (
        Annotated[str, Meta(max_length=500, description="The cron line by which it runs.")] | None
    ) = None
    every_seconds: Annotated[Seconds, Meta(description="It is heard of so often.")] | None = None
    timezone: Annotated[str, Meta(max_length=100, description="Of the cron line.")] = "UTC"
    grace_seconds: Annotated[
        Seconds, Meta(description="It is late when it was expected so long ago (5min).")
    ] = GRACE_SECONDS
    longest_seconds: Annotated[Seconds, Meta(description="A run may take so long.")] | None = None
    note: Annotated[str, Meta(max_length=2_000, description="What it is, and what to do.")] = ""


class CheckinView(Answer):
    """`path` is where it tells, at any node: null for who may not change it. `took_seconds` is of
    the last run that told its start, and `message` what the last one has sent. It is empty for a
    key that may not see payloads."""

    name: str
    state: State = ""
    expected_at: Time | None = None
    heard_at: Time | None = None
    path: str | None = None
    schedule: str | None = None
    every_seconds: float | None = None
    timezone: str = "UTC"
    grace_seconds: float = GRACE_SECONDS
    longest_seconds: float | None = None
    note: str = ""
    began_at: Time | None = None
    took_seconds: float | None = None
    message: str = ""
    version: int = 0
    changed_at: Time | None = None
