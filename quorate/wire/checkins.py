"""Request and response types for check-ins: heartbeat monitors for external work."""

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request, Time, choice
from .cross_field_rules import FieldRules, exactly_one
from .parsing.job_fields import YEAR_SECONDS

GRACE_SECONDS = 300.0

State = Annotated[str, choice("new", "running", "ok", "failed", "late", "overrunning")]
Seconds = Annotated[float, Meta(ge=1, le=YEAR_SECONDS)]


class CheckinRequest(Request):
    """A check-in's definition. Exactly one of `schedule` and `every_seconds` says when it is
    due."""

    RULES = FieldRules(exactly_one("schedule", "every_seconds"))

    schedule: (
        Annotated[str, Meta(max_length=500, description="The cron expression of its runs.")] | None
    ) = None
    every_seconds: Annotated[Seconds, Meta(description="The time between runs.")] | None = None
    timezone: Annotated[str, Meta(max_length=100, description="The zone of `schedule`.")] = "UTC"
    grace_seconds: Annotated[
        Seconds, Meta(description="How long after its due time a check-in is late. Default: 300.")
    ] = GRACE_SECONDS
    longest_seconds: Annotated[Seconds, Meta(description="The longest time for a run.")] | None = (
        None
    )
    note: Annotated[
        str, Meta(max_length=2_000, description="What is monitored, and what to do if it is late.")
    ] = ""


class CheckinView(Answer):
    """A check-in and its state. `path` is the URL path that the external work calls on any node; it
    is null for a key that may not change the check-in. `took_seconds` is the duration of the last
    run that reported its start. `message` is what the last run sent, or empty for a key that may
    not read payloads."""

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
