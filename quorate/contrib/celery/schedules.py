"""Celery's schedule classes, and their translation into the options of cluster schedules."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, NamedTuple, NoReturn

from .exceptions import ImproperlyConfigured
from .utils.time import remaining

Field = str | int | Iterable[int]
_NAME = re.compile(r"[a-z]{3,}", re.IGNORECASE)
ROUND = "2000-01-01T00:00:00Z"  # The origin of intervals that are `relative`.


def _field_text(value: Field) -> str:
    if isinstance(value, int):
        return str(value)
    text = value if isinstance(value, str) else ",".join(str(each) for each in value)
    return _NAME.sub(lambda name: name[0][:3].lower(), text.replace(" ", ""))


class schedstate(NamedTuple):
    """The result of `is_due`. `next` is the number of seconds until the next check."""

    is_due: bool
    next: float


class BaseSchedule:
    """The base class of custom schedules. A beat process calls their `is_due`."""

    def __init__(self, nowfun: Any = None, app: Any = None) -> None:
        self.nowfun = nowfun
        self._app = app

    @property
    def app(self) -> Any:
        from .app import current_application

        return self._app or current_application()

    @app.setter
    def app(self, app: Any) -> None:
        self._app = app

    @property
    def tz(self) -> tzinfo:
        zone: tzinfo = self.app.timezone
        return zone

    def now(self) -> datetime:
        now: datetime = (self.nowfun or self.app.now)()
        return now

    def maybe_make_aware(self, dt: datetime, naive_as_utc: bool = True) -> datetime:
        if dt.tzinfo is not None:
            return dt
        return dt.replace(tzinfo=UTC if naive_as_utc else self.tz).astimezone(self.tz)

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        raise NotImplementedError

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        raise NotImplementedError


class crontab:
    """Runs at the times that match all five fields, in the application's time zone."""

    def __init__(
        self,
        minute: Field = "*",
        hour: Field = "*",
        day_of_week: Field = "*",
        day_of_month: Field = "*",
        month_of_year: Field = "*",
        **more: Any,
    ) -> None:
        if unknown := more.keys() - {"app"}:
            raise ImproperlyConfigured(
                f"Celery's crontab() does not support the argument {', '.join(sorted(unknown))} "
                "on Quorate. Remove it"
            )
        fields = map(_field_text, (minute, hour, day_of_month, month_of_year, day_of_week))
        self.fields = tuple(fields)

    @classmethod
    def from_string(cls, text: str) -> crontab:
        """Parses a cron expression with five fields."""
        minute, hour, day, month, weekday = text.split()
        return cls(minute, hour, weekday, day, month)

    @property
    def line(self) -> str:
        """The cron expression. Celery requires both day fields to match, which `+` expresses."""
        minute, hour, day, month, weekday = self.fields
        and_marker = "+" if weekday[0] != "*" and day[0] != "*" else ""
        return f"{minute} {hour} {day} {month} {and_marker}{weekday}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, crontab) and other.fields == self.fields

    def __hash__(self) -> int:
        return hash(self.fields)

    def __repr__(self) -> str:
        return f"<crontab: {' '.join(self.fields)} (m/h/dM/MY/d)>"


class schedule(BaseSchedule):
    """Runs at a fixed interval."""

    def __init__(
        self, run_every: float | timedelta, relative: bool = False, nowfun: Any = None, **more: Any
    ) -> None:
        super().__init__(nowfun, more.get("app"))
        is_timedelta = isinstance(run_every, timedelta)
        self.seconds = run_every.total_seconds() if is_timedelta else float(run_every)  # type: ignore
        self.relative = relative

    @property
    def run_every(self) -> timedelta:
        return timedelta(seconds=self.seconds)

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        start, now = self.maybe_make_aware(last_run_at), self.maybe_make_aware(self.now())
        return remaining(start, self.run_every, now, self.relative)

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        remaining_seconds = self.remaining_estimate(last_run_at).total_seconds()
        return (
            schedstate(True, self.seconds)
            if remaining_seconds <= 0
            else schedstate(False, remaining_seconds)
        )

    def __repr__(self) -> str:
        return f"<freq: {self.seconds:.2f} seconds>"


class solar:
    """A placeholder for Celery's solar schedules. Creating one raises ImproperlyConfigured."""

    def __init__(self, *args: Any, **more: Any) -> NoReturn:
        raise ImproperlyConfigured(
            "solar schedules are not supported. Run a task once a day with "
            "crontab(hour=0, minute=0), and let it send the other task with eta="
        )


def maybe_schedule(value: Any, relative: bool = False, app: Any = None) -> Any:
    """Converts a number of seconds or a timedelta to a `schedule`."""
    if isinstance(value, (int, float, timedelta)):
        return schedule(value, relative)
    return value


def is_custom(value: Any) -> bool:
    """Returns whether the application's own code decides when this schedule is due."""
    return isinstance(value, BaseSchedule) and any(
        getattr(type(value), method) is not getattr(schedule, method)
        for method in ("is_due", "remaining_estimate")
    )


def timing_of(value: Any, timezone: str | None, *, relative: bool = False) -> dict[str, Any]:
    """Returns the options of a schedule. Raises ImproperlyConfigured."""
    value = maybe_schedule(value, relative)
    if isinstance(value, schedule):
        return {"every": value.seconds, **({"anchor": ROUND} if value.relative else {})}
    if not isinstance(value, crontab):
        raise ImproperlyConfigured(
            f"{value!r} is not a schedule: use crontab(...) from "
            "quorate.celery.schedules, a timedelta or a number of seconds"
        )
    if hasattr(value, "is_due") or hasattr(value, "remaining_estimate"):
        raise ImproperlyConfigured(
            f"{type(value).__name__} overrides a method of crontab, which the cluster cannot call. "
            "Use a plain crontab and check the condition in the task, or subclass BaseSchedule"
        )
    if timezone is None:
        raise ImproperlyConfigured(
            "with enable_utc=False, a crontab needs a time zone. Set one, such as "
            "timezone='Europe/Berlin'"
        )
    timing: dict[str, Any] = {"schedule": value.line, "timezone": timezone}
    if timezone not in ("UTC", "Etc/UTC"):  # Celery's rule for daylight saving time changes.
        timing["dst"] = {"gap": "shift", "overlap": "first"}
    return timing
