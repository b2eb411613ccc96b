"""APScheduler 3 jobs, from a scheduler object, a job store table or the file of `export_jobs`."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any

from ...application.tasks import Task
from ...clients.durations import to_rfc3339
from ...extend import signature_of
from ...wire.parsing.cron.fields import DAY, HOUR, MINUTE, MONTH, SECOND
from . import safe_pickle
from .cron_dialect_translation import SourceCronField, expand_cron_field, format_cron_field
from .import_plan import (
    SWITCHED_OFF,
    UNANCHORED_NOTE,
    WEEK_SECONDS,
    ImportEntry,
    PlannedSchedule,
    RefusedEntry,
    UnsupportedEntry,
    interval_timing,
    zoned_cron_timing,
)
from .read_scheduler_object_fields import (
    as_datetime,
    as_json_value,
    as_timedelta,
    class_name_of,
    has_dates,
    make_unbuilt_object,
    pickled_fields,
    required_zone,
    unwrap_exported_object,
)
from .yaml_documents import json_documents, line_of

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
TASK_HINT = "runs the task that is named after the function: decorate the function with @app.task"
TIMES = ("second", "minute", "hour", "day", "month", "day_of_week", "year")
PLACES = {"second": SECOND, "minute": MINUTE, "hour": HOUR, "day": DAY, "month": MONTH}
_GENERATED_ID = re.compile(r"[0-9a-f]{32}")  # a random id that APScheduler has generated


def from_scheduler(scheduler: Any) -> list[ImportEntry]:
    """Returns the jobs of a scheduler in this process:
    `quorate schedules import module:scheduler`."""
    return _entries([{**_state(job, scheduler), "live": job.func} for job in scheduler.get_jobs()])


def _state(job: Any, scheduler: Any) -> dict[str, Any]:
    """Returns a live job in the form that a job store holds.

    Until its scheduler starts, a job lacks its next run time and the scheduler's defaults.
    """
    names = ("id", "trigger", "args", "kwargs", "misfire_grace_time", "coalesce", "max_instances")
    function = job.func_ref or f"{job.func.__module__}:{job.func.__name__}"
    task = None
    if isinstance(job.func, Task):  # The function is already a Quorate task.
        task, function = job.func.name, f"{job.func.function.__module__}:{job.func.__name__}"
    defaults = getattr(scheduler, "_job_defaults", {})
    attributes = {name: getattr(job, name, defaults.get(name)) for name in names}
    return {
        **attributes,
        "task": task,
        "func": function,
        "next_run_time": getattr(job, "next_run_time", ...),
    }


def read_export(text: str) -> list[ImportEntry]:
    """Reads the file that `scheduler.export_jobs(path)` writes."""
    return _entries(json_documents(text, unwrap_exported_object)[0].value["jobs"])


def read_rows(states: Iterable[bytes]) -> list[ImportEntry]:
    """Reads the column `job_state` of a job store. Its pickles are read as data, and never
    executed."""
    return _entries([safe_pickle.read(state) for state in states])


def _entries(states: Sequence[Mapping[str, Any]]) -> list[ImportEntry]:
    functions: dict[str, set[str]] = {}
    for state in states:
        functions.setdefault(_task_name(state), set()).add(str(state["func"]))
    return [_entry(state, functions[_task_name(state)]) for state in states]


def _entry(state: Mapping[str, Any], same_name_functions: set[str]) -> ImportEntry:
    """Converts a stored job to an import entry. `same_name_functions` are all functions that would
    get the same task name as this job's function."""
    name, line = str(state["id"]), line_of(state)
    name, text = "" if _GENERATED_ID.fullmatch(name) else name, str(state["func"])
    try:
        text += f" {_format_trigger(state['trigger'])}"
        if len(same_name_functions) > 1:
            raise UnsupportedEntry(
                f"the functions {' and '.join(sorted(same_name_functions))} would both be the task "
                f"{_task_name(state)}: give each @app.task(name=...), and import from the program "
                "(module:scheduler)"
            )
        body = _body(state, state.get("live"))
        return PlannedSchedule(
            line=line, text=text, name=name, body=body, assumptions=_notes(state, body)
        )
    except (UnsupportedEntry, KeyError, TypeError, ValueError) as error:
        return RefusedEntry(line=line, text=text, name=name or str(state["func"]), why=str(error))


def _notes(state: Mapping[str, Any], body: Mapping[str, Any]) -> list[str]:
    notes = [TASK_HINT]
    if "every_seconds" in body and "anchor" not in body:
        notes.append(UNANCHORED_NOTE)
    if (instances := state.get("max_instances") or 1) > 1:
        notes.append(f"any number of runs may overlap, not only max_instances={instances}")
    if has_dates([state.get("args"), state.get("kwargs")]):
        notes.append("dates in the arguments are strings unless the parameter is annotated")
    if "live" not in state and len(state.get("kwargs") or ()) == 1:
        notes.append(
            "a task with only one parameter receives the whole payload, here a dictionary: if the "
            "function has one parameter, import from the program (module:scheduler)"
        )
    return notes


def _format_trigger(trigger: Any) -> str:
    """Returns the trigger as its author wrote it."""
    state = pickled_fields(trigger)
    if class_name_of(trigger) == "CronTrigger":
        assignments = [
            f"{each['name']}={_format_field(each)}" for each in map(pickled_fields, state["fields"])
        ]
        return f"cron {' '.join(each for each in assignments if not each.endswith('=*'))}"
    when = as_timedelta(state.get("interval")) or as_datetime(state.get("run_date"))
    return f"{class_name_of(trigger)} {when or ''}".strip()


def _task_name(state: Mapping[str, Any]) -> str:
    return state.get("task") or str(state["func"]).rpartition(":")[2].rpartition(".")[2]


def _body(state: Mapping[str, Any], function: Callable[..., Any] | None) -> dict[str, Any]:
    is_new = function is not None
    body: dict[str, Any] = {
        "name": _task_name(state),
        **_timing(state["trigger"], is_new=is_new),
        "max_retries": 0,
        "timeout_seconds": WEEK_SECONDS,
        "overlap": "skip" if state.get("max_instances", 1) == 1 else "allow_all",
        "catchup": "one" if state.get("coalesce", True) else "all",
    }
    if grace := state.get("misfire_grace_time"):
        body["catchup_window_seconds"] = float(grace)
    if state.get("next_run_time") is None:
        body |= SWITCHED_OFF
    args, kwargs = state.get("args") or (), state.get("kwargs") or {}
    if args or kwargs:
        body["payload"] = _payload(args, kwargs, function)
    return body


def _payload(
    args: Sequence[Any], kwargs: Mapping[str, Any], function: Callable[..., Any] | None
) -> Any:
    """Converts a job's arguments to a payload. A task with one parameter receives the whole
    payload. Several parameters get its fields."""
    if isinstance(function, Task):
        return as_json_value(
            function.signature().split(args, kwargs, function.name)[0], "an argument"
        )
    if function is not None:
        signature = signature_of(function)
        kwargs, count = signature.bind(*args, **kwargs).arguments, len(signature.parameters)
        args = [next(iter(kwargs.values()))] if count == 1 else []
    if args and (kwargs or len(args) > 1) and function is None:
        raise UnsupportedEntry(
            f"the APScheduler job has {len(args)} positional arguments, whose names the import "
            "cannot know without the function: run `quorate schedules import module:scheduler`, "
            "or pass them as kwargs"
        )
    if args:
        return as_json_value(args[0], "an argument")
    return {name: as_json_value(value, name) for name, value in kwargs.items()}


def _timing(trigger: Any, *, is_new: bool = False) -> dict[str, Any]:
    """Converts a trigger to timing fields. `is_new` means that the trigger was created just now,
    when this process imported the program."""
    state, name = pickled_fields(trigger), class_name_of(trigger)
    timing: dict[str, Any] = {}
    if name == "DateTrigger":
        return {"at": [to_rfc3339(_required_datetime(state["run_date"]))]}
    if name == "CronTrigger":
        zone = required_zone(state["timezone"])
        timing = zoned_cron_timing(
            _cron_expression(state["fields"]), zone, gap="shift", overlap="both"
        )
    elif name == "IntervalTrigger":
        span = as_timedelta(state["interval"]) or timedelta()
        timing = {"every_seconds": span.total_seconds()}
        if state.get("start_date") and _required_datetime(state["start_date"]).microsecond:
            # APScheduler derived this start from the clock. Only a stored one gives the phase.
            fired_at = None if is_new else _required_datetime(state["start_date"])
            timing = interval_timing(span.total_seconds(), fired_at)
            return _add_bounds(timing, {**state, "start_date": None})
        if state.get("start_date"):
            timing["anchor"] = to_rfc3339(_required_datetime(state["start_date"]))
    elif name == "OrTrigger":
        timing = _any_of(state["triggers"], is_new)
    else:
        raise UnsupportedEntry(
            f"the APScheduler trigger {name} has no equivalent: use a CronTrigger, or an "
            "OrTrigger of several"
        )
    return _add_bounds(timing, state)


def _add_bounds(timing: dict[str, Any], state: Mapping[str, Any]) -> dict[str, Any]:
    if state.get("start_date"):
        timing["start_at"] = to_rfc3339(_required_datetime(state["start_date"]))
    if state.get("end_date"):  # APScheduler's end is inclusive, and Quorate's is exclusive.
        timing["end_at"] = to_rfc3339(
            _required_datetime(state["end_date"]) + timedelta(milliseconds=1)
        )
    if state.get("jitter"):
        timing["jitter_seconds"] = float(state["jitter"])
    return timing


def _required_datetime(value: Any) -> Any:
    found = as_datetime(value)
    if found is None:
        raise UnsupportedEntry(
            f"the APScheduler trigger has the date {value!r}, which is not a datetime"
        )
    return found


def _any_of(triggers: Sequence[Any], is_new: bool) -> dict[str, Any]:
    """Converts an OrTrigger, which stores each of its triggers as a class reference and a state."""
    parts = [_timing(make_unbuilt_object(*each), is_new=is_new) for each in triggers]
    zones = {part["timezone"] for part in parts if "timezone" in part}
    shared: dict[str, Any] = {}
    for part in parts:
        if "anchor" in part:
            part.pop("start_at", None)  # An interval has no runs before its anchor anyway.
        shared |= {name: part.pop(name) for name in ("timezone", "dst") if name in part}
        if len(zones) > 1 or part.keys() & {"start_at", "end_at", "jitter_seconds", "any_of"}:
            raise UnsupportedEntry(
                "the triggers in this APScheduler OrTrigger are nested, or have their own time "
                "zones, start, end or jitter, so it cannot be imported: make a separate job for "
                "each trigger"
            )
    return {"any_of": parts, **shared}


def _cron_expression(trigger_fields: Sequence[Any]) -> str:
    """Converts the fields of a CronTrigger to a cron expression.

    In APScheduler, day of month and day of week must both match. A `+` before the day of week
    expresses that.
    """
    expressions = {
        each["name"]: each["expressions"] for each in map(pickled_fields, trigger_fields)
    }
    if _expression_texts(expressions["week"]) != ["*"]:
        raise UnsupportedEntry(
            "the APScheduler trigger selects weeks of the year, which have no equivalent: use "
            "days or months instead"
        )
    weekday_positions = [
        each for each in expressions["day"] if class_name_of(each) == "WeekdayPositionExpression"
    ]
    expressions["day"] = [each for each in expressions["day"] if each not in weekday_positions]
    line = {
        name: _field(place, _expression_texts(expressions[name])) for name, place in PLACES.items()
    }
    line |= {
        "year": ",".join(_expression_texts(expressions["year"])),
        "day_of_week": _weekdays(expressions["day_of_week"]),
    }
    if weekday_positions and line["day_of_week"] != "*":
        raise UnsupportedEntry(
            "both `day` and `day_of_week` of the APScheduler trigger name weekdays: use only one "
            "of them"
        )
    if weekday_positions:
        # These are alternatives to the other days, so the day field must not start with a star.
        line["day_of_week"] = ",".join(
            _weekday_position(pickled_fields(each)) for each in weekday_positions
        )
        line["day"] = line["day"].replace("*", "1-31") if expressions["day"] else "*"
    elif line["day_of_week"] != "*" and line["day"] != "*":
        line["day_of_week"] = f"+{line['day_of_week']}"
    if line["year"] == "*":
        del line["year"]
        if line["second"] == "0":
            del line["second"]
    return " ".join(line[name] for name in TIMES if name in line)


def _field(field_index: int, terms: Sequence[str]) -> str:
    numeric = ",".join(term for term in terms if term != "L")
    parts = (
        [
            format_cron_field(
                field_index, SourceCronField(numeric, expand_cron_field(field_index, numeric))
            )
        ]
        if numeric
        else []
    )
    return ",".join([*parts, *(["L"] if "L" in terms else [])])


def _format_field(field: Mapping[str, Any]) -> str:
    return ",".join(
        _weekday_position(pickled_fields(each))
        if class_name_of(each) == "WeekdayPositionExpression"
        else _expression_texts([each])[0]
        for each in field["expressions"]
    )


def _expression_texts(expressions: Sequence[Any]) -> list[str]:
    return [_expression_text(each) for each in expressions]


def _expression_text(expression: Any) -> str:
    state = pickled_fields(expression)
    if class_name_of(expression) == "LastDayOfMonthExpression":
        return "L"
    first, last, step = state.get("first"), state.get("last"), state.get("step")
    text = "*" if first is None else str(first)
    if first is not None and last is not None and (last != first or step):
        text += f"-{last}"
    return f"{text}/{step}" if step else text


def _weekdays(expressions: Sequence[Any]) -> str:
    """Returns the weekdays by name, because APScheduler counts from Monday and cron from Sunday."""
    days: set[int] = set()
    for each in map(pickled_fields, expressions):
        first, last, step = each.get("first"), each.get("last"), each.get("step")
        if first is None and not step:
            return "*"
        if last is None:
            last = 6 if step or first is None else first
        days |= set(range(first or 0, last + 1, step or 1))
    return ",".join(DAYS[day] for day in sorted(days))


def _weekday_position(state: Mapping[str, Any]) -> str:
    """Converts a weekday position to cron syntax: `2nd fri` is fri#2, and `last fri` is fri#L."""
    number = "L" if state["option_num"] == 5 else state["option_num"] + 1
    return f"{DAYS[state['weekday']]}#{number}"
