"""Schedules of Celery beat: an app's `beat_schedule`, beat's own file, and django-celery-beat.

The tasks keep their names, and the payload has the arguments in the form of `quorate.celery`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec.structs import replace

from ...clients.durations import to_rfc3339
from ...wire.parsing.cron.fields import DAY, HOUR, MINUTE, MONTH, WEEKDAY
from . import safe_pickle
from .cron_dialect_translation import SourceCronField, build_cron_expression, expand_cron_field
from .import_plan import (
    SWITCHED_OFF,
    UNANCHORED_NOTE,
    WEEK_SECONDS,
    ImportEntry,
    PlannedSchedule,
    RefusedEntry,
    UnsupportedEntry,
    description_tags,
    interval_timing,
    zoned_cron_timing,
)
from .read_scheduler_object_fields import (
    as_datetime,
    as_json_value,
    as_timedelta,
    class_name_of,
    has_dates,
    zone_name,
)
from .yaml_documents import line_of

SECONDS_PER_UNIT = {
    "days": 86_400.0, "hours": 3_600.0, "minutes": 60.0, "seconds": 1.0, "microseconds": 1e-6,
}  # fmt: skip
MODELS = "django_celery_beat."
Tables = Mapping[str, Mapping[Any, Mapping[str, Any]]]
# The attributes of a `crontab`, which are also the columns of django-celery-beat, in cron's order.
CRON_FIELDS = {
    MINUTE: "minute", HOUR: "hour", DAY: "day_of_month", MONTH: "month_of_year",
    WEEKDAY: "day_of_week",
}  # fmt: skip
CLEANUP = "celery.backend_cleanup"
DEFAULT_QUEUE = "celery"


def from_app(app: Any) -> list[ImportEntry]:
    """Reads the `beat_schedule` of an application in this process."""
    # Beat does both at its start. Task modules and signal receivers may add periodic tasks.
    app.loader.import_default_modules()
    app.finalize()
    timezone = zone_name(app.timezone)
    entries: list[ImportEntry] = []
    for name, beat_entry in (app.conf.beat_schedule or {}).items():
        task, schedule = str(beat_entry.get("task") or ""), beat_entry.get("schedule")
        if problem := _refusal_reason(task, schedule, timezone):
            entries.append(RefusedEntry(text=task, name=str(name), why=problem))
        else:
            call = {**beat_entry, "options": _routed_options(app, task, beat_entry)}
            entries.append(_entry(str(name), task, schedule, call, timezone or "UTC"))
    return entries


def _refusal_reason(task: str, schedule: Any, timezone: str | None) -> str:
    if not task or schedule is None:
        return "the entry needs both `task` and `schedule`"
    if class_name_of(schedule) == "crontab" and getattr(schedule, "nowfun", None):
        return "the crontab has its own clock (nowfun): remove it, and set the app's `timezone`"
    if class_name_of(schedule) == "crontab" and timezone is None:
        return "the app's time zone has no name: set `timezone`, for example to 'Europe/Berlin'"
    return ""


def _routed_options(app: Any, task: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the entry's options, with the queue that the task or `task_routes` selects."""
    options = dict(entry.get("options") or {})
    if not options.get("queue"):
        queue = getattr(app.tasks.get(task), "queue", None)
        if not queue:
            arguments = entry.get("args") or (), entry.get("kwargs") or {}
            queue = app.amqp.router.route({}, task, *arguments).get("queue")
        name = getattr(queue, "name", queue)
        options["queue"] = None if name == DEFAULT_QUEUE else name
    return options


def read_shelf(stored: Mapping[bytes, bytes], timezone: str = "UTC") -> list[ImportEntry]:
    """Reads the file `celerybeat-schedule`. Its pickles are read as data, and never executed.
    `timezone` applies if the file names none."""
    if b"tz" in stored:
        timezone = zone_name(safe_pickle.read(stored[b"tz"])) or timezone
    entries = []
    for name, beat_entry in safe_pickle.read(stored[b"entries"]).items():
        _, task, last_run_at, _, schedule, args, kwargs, options = beat_entry.args
        call = {"args": args, "kwargs": kwargs, "options": options, "last_run_at": last_run_at}
        entries.append(_entry(str(name), str(task), schedule, call, timezone))
    return [each for each in entries if each.name != CLEANUP]


def read_models(tables: Tables, timezone: str) -> list[ImportEntry]:
    """Reads the tables of django-celery-beat, given as rows by table name and primary key."""
    entries: list[ImportEntry] = []
    for row in tables.get("periodictask", {}).values():
        name, task = str(row["name"]), str(row["task"])
        if task == CLEANUP:
            continue
        try:
            entry = _entry(name, task, _model_of(row, tables), _call_of(row), timezone)
            entry = _with_model(entry, row) if isinstance(entry, PlannedSchedule) else entry
        except ValueError as error:
            entry = RefusedEntry(text=task, name=name, why=str(error))
        entries.append(replace(entry, line=line_of(row)))
    return entries


def _call_of(row: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the columns of a periodic task in the form of a `beat_schedule` entry."""
    decoded = {}
    for name in ("args", "kwargs", "headers"):
        try:
            decoded[name] = json.loads(row.get(name) or "null") or None
        except ValueError as error:
            raise UnsupportedEntry(
                f"the field `{name}` of the django-celery-beat task is not valid JSON: {error}"
            ) from None
    options = {name: row.get(name) or None for name in ("queue", "exchange", "routing_key")}
    options |= {"expires": row.get("expire_seconds"), "priority": row.get("priority")}
    options["headers"] = decoded.pop("headers")
    last_run_at = row.get("last_run_at") or row.get("start_time")
    return {
        **decoded,
        "options": options,
        "last_run_at": _aware_datetime(last_run_at) if last_run_at else None,
    }


def tables_of_fixture(rows: Sequence[Mapping[str, Any]]) -> dict[str, dict[Any, dict[str, Any]]]:
    """Reads the output of `manage.py dumpdata django_celery_beat`."""
    tables: dict[str, dict[Any, dict[str, Any]]] = {}
    for row in rows:
        if str(row["model"]).startswith(MODELS):
            name = row["model"].removeprefix(MODELS)
            tables.setdefault(name, {})[row.get("pk")] = row["fields"]
    return tables


def _model_of(row: Mapping[str, Any], tables: Tables) -> dict[str, Any]:
    """Returns the schedule row that a periodic task refers to, with its kind."""
    for name in ("crontab", "interval", "clocked", "solar"):
        key = row.get(name, row.get(f"{name}_id"))
        if key is not None:
            schedule_row = tables.get(f"{name}schedule", tables.get(name, {})).get(key)
            if schedule_row is None:
                raise UnsupportedEntry(
                    f"the {name} schedule {key} is missing from the export, but a periodic task "
                    "refers to it: export all tables of django_celery_beat"
                )
            return {"kind": name, **schedule_row}
    return {"kind": "none"}


def _with_model(entry: PlannedSchedule, row: Mapping[str, Any]) -> PlannedSchedule:
    body = dict(entry.body)
    if not row.get("enabled", True):
        body |= SWITCHED_OFF
    if row.get("one_off"):
        body["max_executions"] = 1
    for name, field in (("start_at", "start_time"), ("end_at", "expires")):
        if row.get(field):
            body[name] = to_rfc3339(_aware_datetime(row[field]))
    body["tags"] = description_tags(str(row.get("description") or ""))
    return replace(entry, body=body)


def _entry(
    name: str, task: str, schedule: Any, call: Mapping[str, Any], timezone: str
) -> PlannedSchedule | RefusedEntry:
    text = task
    try:
        fired_at = as_datetime(call.get("last_run_at"))
        timing = _timing(schedule, timezone, fired_at, is_relative=bool(call.get("relative")))
        text += f" {timing.get('schedule') or timing.get('every_seconds') or timing.get('at')}"
        args = as_json_value(call.get("args") or [], "an argument")
        kwargs = as_json_value(call.get("kwargs") or {}, "an argument")
        body: dict[str, Any] = {
            "name": task, "payload": {"args": args, "kwargs": kwargs}, **timing, "max_retries": 0,
            "overlap": "allow_all", "catchup": "one", "timeout_seconds": WEEK_SECONDS,
        }  # fmt: skip
        assumptions = [
            "tasks keep their names: import Celery from quorate.celery where they are defined"
        ]
        if "every_seconds" in timing and "anchor" not in timing:
            assumptions.append(UNANCHORED_NOTE)
        if has_dates([call.get("args"), call.get("kwargs")]):
            assumptions.append("dates in the arguments reach the task as ISO 8601 strings")
        _add_options(body, call.get("options") or {}, assumptions)
        return PlannedSchedule(text=text, name=name, body=body, assumptions=assumptions)
    except (UnsupportedEntry, KeyError, TypeError, ValueError) as error:
        return RefusedEntry(text=text, name=name, why=str(error))


def _add_options(body: dict[str, Any], options: Mapping[str, Any], assumptions: list[str]) -> None:
    for name in ("countdown", "eta"):
        if options.get(name):
            raise UnsupportedEntry(
                f"the Celery option {name} delays each run, and cannot be imported: put the delay "
                "into the schedule"
            )
    if queue := options.get("queue"):
        body["queue"] = str(getattr(queue, "name", queue))
    expires = as_timedelta(options.get("expires"))
    if expires:
        body["queue_timeout_seconds"] = expires.total_seconds()
    supported = ("queue", "expires") if expires else ("queue",)
    if dropped := [
        name for name, value in options.items() if value is not None and name not in supported
    ]:
        assumptions.append(f"these options are dropped: {', '.join(dropped)}")


def _timing(
    schedule: Any, timezone: str, fired_at: datetime | None = None, *, is_relative: bool = False
) -> dict[str, Any]:
    is_pickled = isinstance(schedule, safe_pickle.UnbuiltObject)
    if isinstance(schedule, Mapping):
        return _timing_of_model(schedule, timezone, fired_at)
    if class_name_of(schedule) == "crontab":
        if is_pickled:
            minute, hour, weekday, day, month = schedule.args
        else:
            _, (minute, hour, weekday, day, month), *_ = schedule.__reduce__()
        fields = []
        for (field_index, name), field_value in zip(
            CRON_FIELDS.items(), (minute, hour, day, month, weekday), strict=True
        ):
            # A live crontab has already expanded its fields, and may have consumed a generator.
            selected = getattr(schedule, name, None)
            fields.append(
                SourceCronField(_text(field_value), selected)
                if selected
                else _field(field_index, field_value)
            )
        return _cron(fields, timezone)
    every = schedule
    if class_name_of(schedule) == "schedule":
        every, is_relative = (
            schedule.args[:2] if is_pickled else (schedule.run_every, schedule.relative)
        )
    if span := as_timedelta(every):
        return (
            _relative_interval(span, timezone)
            if is_relative
            else interval_timing(span.total_seconds(), fired_at)
        )
    raise UnsupportedEntry(
        f"Celery's {class_name_of(schedule)} schedule has no equivalent and cannot be imported: "
        "use a crontab or an interval, or submit the job from another task"
    )


def _relative_interval(span: timedelta, timezone: str) -> dict[str, Any]:
    """Converts a `relative` interval, for which Celery rounds each run down to the interval's
    largest unit."""
    units = (timedelta(days=1), timedelta(hours=1), timedelta(minutes=1))
    unit = next((each for each in units if span >= each), span)
    if span == units[0]:
        return zoned_cron_timing("0 0 * * *", timezone, gap="shift", overlap="first")
    if span == units[1]:
        return {"schedule": "0 * * * *", "timezone": timezone}
    if unit >= units[1] and timezone != "UTC":
        raise UnsupportedEntry(
            "a `relative` interval of several hours or days is rounded to local time, and can be "
            f"imported only in UTC, not in {timezone}: use a crontab"
        )
    return interval_timing((span // unit * unit).total_seconds(), datetime(2000, 1, 1, tzinfo=UTC))


def _timing_of_model(
    row: Mapping[str, Any], timezone: str, fired_at: datetime | None
) -> dict[str, Any]:
    if row["kind"] == "crontab":
        fields = [_field(field_index, row[name]) for field_index, name in CRON_FIELDS.items()]
        return _cron(fields, row.get("timezone") or timezone)
    if row["kind"] == "interval":
        return interval_timing(row["every"] * SECONDS_PER_UNIT[row["period"]], fired_at)
    if row["kind"] == "clocked":
        return {"at": [to_rfc3339(_aware_datetime(row["clocked_time"]))]}
    raise UnsupportedEntry(
        "the entry has a solar schedule, which is not supported, or no schedule: give it a "
        "crontab or an interval"
    )


def _aware_datetime(value: Any) -> datetime:
    """Converts a stored time to a datetime with a time zone. Django stores a datetime without a
    time zone as UTC."""
    timestamp = value if isinstance(value, datetime) else datetime.fromisoformat(str(value))
    return timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)


def _cron(fields: Sequence[SourceCronField], timezone: str) -> dict[str, Any]:
    """Converts a Celery crontab, in which all five fields must match."""
    return zoned_cron_timing(
        build_cron_expression(fields, both_days=True), timezone, gap="shift", overlap="first"
    )


def _text(value: Any) -> str:
    """Returns a string or integer cron field as text, without spaces and brackets. Returns "" for
    any other value.
    """
    return re.sub(r"[\s\[\]]", "", str(value)) if isinstance(value, str | int) else ""


def _field(field_index: int, value: Any) -> SourceCronField:
    if text := _text(value):
        return SourceCronField(text, expand_cron_field(field_index, text, wraps=True))
    if isinstance(value, safe_pickle.UnbuiltObject) and class_name_of(value) in ("range", "xrange"):
        value = range(*value.args)[:100]  # No field has more values than this.
    elif isinstance(value, safe_pickle.UnbuiltObject) and class_name_of(value) in (
        "set",
        "frozenset",
    ):
        (value,) = value.args
    if not isinstance(value, list | tuple | set | frozenset | range):
        raise UnsupportedEntry(
            f"a field of the Celery crontab has the type {class_name_of(value)}: write it as a "
            "string or a list"
        )
    return SourceCronField("", expand_cron_field(field_index, ",".join(map(str, value))))
