"""Translates `beat_schedule` into cluster schedules, which need no beat process.

As in Celery, runs may overlap, and the runs that were missed during an outage are replaced by one
run. Only a schedule with its own `is_due` method needs a process, because that is Python code:
`Beat` evaluates such entries.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import msgspec

from ... import extend
from ...clients.resources.schedules import ScheduleSpec
from ...clients.schedule_options import schedule_fields
from ...errors import PayloadInvalid, TaskDefinitionError
from ...extend import check_schedule_request
from . import signals
from . import task_ids as ids
from .canvas import Signature
from .exceptions import ImproperlyConfigured
from .job_request_builder import job_options
from .request import Message
from .schedules import is_custom, timing_of
from .serialization import decode, encode
from .unsupported_attribute import missing_name

if TYPE_CHECKING:
    from .app import Celery
else:

    def __getattr__(name: str) -> Any:
        classes = (
            "PersistentScheduler",
            "ScheduleEntry",
            "Scheduler",
            "SchedulingError",
            "Service",
        )
        raise missing_name("celery.beat", name, classes)


logger = logging.getLogger("quorate.celery")

FIELDS = frozenset({"task", "schedule", "args", "kwargs", "options", "relative"})
# A schedule of the cluster submits one plain job at its time, so it cannot honour these options.
UNSUPPORTED = frozenset({"countdown", "eta", "link", "link_error", "task_id", "outbox"})
PAUSE_MAX_SECONDS = 300.0  # Celery's default for beat_max_loop_interval
PAUSE_MIN_SECONDS = 0.05
ERROR_PAUSE_SECONDS = 10.0


def specs_of(app: Celery) -> list[ScheduleSpec]:
    """Returns the cluster schedules. Raises ImproperlyConfigured for an invalid entry."""
    specs: dict[str, ScheduleSpec] = {}
    for name, entry in (app.conf.beat_schedule or {}).items():
        if is_custom(entry.get("schedule")):
            continue
        spec = _spec(app, str(name), entry)
        if spec.id in specs:
            raise ImproperlyConfigured(
                f"beat_schedule: {name!r} and another entry both get the schedule id "
                f"{spec.id}. Rename one of them"
            )
        specs[spec.id] = spec
    return [*specs.values()]


def _spec(app: Celery, name: str, entry: Mapping[str, Any]) -> ScheduleSpec:
    try:
        if unknown := entry.keys() - FIELDS:
            raise ImproperlyConfigured(
                f"unknown field {', '.join(map(str, sorted(unknown)))}. An entry of beat_schedule "
                f"can have {', '.join(sorted(FIELDS))}"
            )
        if unsupported := UNSUPPORTED & {*(entry.get("options") or ())}:
            raise ImproperlyConfigured(
                f"the option {', '.join(sorted(unsupported))} is not supported in a schedule. "
                "Schedule a task that calls apply_async with this option instead"
            )
        message = Message(is_periodic=True)
        sig = Signature(entry["task"], entry.get("args"), entry.get("kwargs"), entry.get("options"))
        timing = timing_of(entry["schedule"], app.zone_name, relative=entry.get("relative", False))
        options = job_options(app, sig, message, is_scheduled=True)
        message.nonce = ids.nonce(sig.task, _id(app.main, name))  # each run adds its job id
        if "schedule" in timing and (starting_deadline := app.conf.beat_cron_starting_deadline):
            options["catchup_window"] = starting_deadline
        spec = ScheduleSpec(
            id=_id(app.main, name),
            name=sig.task,
            payload=msgspec.to_builtins(message),
            options={**options, **timing, "overlap": "allow_all"},
        )
        _check(spec)
    except KeyError as error:
        raise ImproperlyConfigured(
            f"beat_schedule {name!r} has no {error}, which is a required field"
        ) from error
    except Exception as error:
        raise ImproperlyConfigured(
            f"the beat_schedule entry {name!r} is invalid: {error}"
        ) from error
    return spec


def _check(spec: ScheduleSpec) -> None:
    try:
        check_schedule_request(spec.id, {"name": spec.name, **schedule_fields(spec.options)})
    except (PayloadInvalid, ValueError) as error:
        raise TaskDefinitionError(
            f"the options of the schedule {spec.id} are invalid: {error}"
        ) from None


def _id(main: str | None, name: str) -> str:
    """Returns a schedule id with the application's name, because projects may share a cluster."""
    text = f"{main}:{name}" if main else name
    return re.sub(r"[^A-Za-z0-9._:-]+", "-", text).strip("-._:")[:128]


def announce_run(name: str, message: Message, task_id: str, queue: str) -> None:
    """Sends the publish signals for one run of a schedule, as Celery's beat process does. The
    worker calls this before the run's first attempt. Receivers may add to the message's headers."""
    if not (signals.before_task_publish.receivers or signals.after_task_publish.receivers):
        return
    standard = {"task": name, "id": task_id, "root_id": task_id, "parent_id": None, "retries": 0}
    headers = {**standard, **decode(message.headers)}
    body: Any = (decode(message.args), decode(message.kwargs), {})
    details = {"body": body, "headers": headers, "exchange": "", "routing_key": queue}
    signals.before_task_publish.send(name, **details, properties={}, declare=[], retry_policy={})
    message.headers = encode({key: value for key, value in headers.items() if key not in standard})
    signals.after_task_publish.send(name, **details)


def _custom_entries(app: Celery) -> dict[str, Mapping[str, Any]]:
    entries = (app.conf.beat_schedule or {}).items()
    return {str(name): entry for name, entry in entries if is_custom(entry.get("schedule"))}


def warn_of_custom_schedules(app: Celery) -> None:
    """Warns that this worker does not run the entries that have their own `is_due`."""
    if names := sorted(_custom_entries(app)):
        logger.warning(
            "these beat_schedule entries have their own is_due(), so they run only while one "
            "`python -m quorate.celery beat` or `worker -B` is running: %s",
            ", ".join(names),
        )


class Beat:
    """Asks each custom schedule whether it is due, and sends its task if so."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._stops: SimpleQueue[None] = SimpleQueue()  # `put` is safe in a signal handler.
        self._last_runs: dict[str, datetime] = {}

    def start(self) -> None:
        threading.Thread(target=self.run, name="quorate-beat", daemon=True).start()

    def stop(self) -> None:
        self._stops.put(None)

    def run(self) -> None:
        """Checks the custom schedules and sends their due tasks, until `stop` is called."""
        signals.beat_init.send(self)
        entries = _custom_entries(self._app)
        max_interval = self._app.conf.beat_max_loop_interval or PAUSE_MAX_SECONDS
        check_at = dict.fromkeys(entries, 0.0)
        while check_at:
            name = min(check_at, key=check_at.__getitem__)
            with suppress(Empty):
                self._stops.get(timeout=max(check_at[name] - time.monotonic(), 0))
                return
            try:
                pause = self._send_if_due(name, entries[name])
            except Exception:
                logger.exception(
                    "beat could not check or send the beat_schedule entry %r, and will try again",
                    name,
                )
                pause = ERROR_PAUSE_SECONDS
            if extend.is_django_in_use():
                extend.refresh_django_connections()
            check_at[name] = time.monotonic() + max(min(pause, max_interval), PAUSE_MIN_SECONDS)
        self._stops.get()

    @property
    def app(self) -> Celery:
        """The Celery application, which receivers of `beat_init` read as `sender.app`."""
        return self._app

    def _send_if_due(self, name: str, entry: Mapping[str, Any]) -> float:
        """Sends the entry's task if it is due, and returns the seconds until the next check."""
        app, tag = self._app, f"beat:{_id(self._app.main, name)}"[:128]
        if name not in self._last_runs:  # after a restart, the cluster knows the last run
            client, thread = app.scheduler.sync_parts()
            jobs = thread.call(client.jobs.list(tag=tag, limit=1)).items
            self._last_runs[name] = (jobs[0].created_at if jobs else None) or app.now()
        is_due, pause = entry["schedule"].is_due(self._last_runs[name].astimezone(app.timezone))
        if is_due:
            options = dict(entry.get("options") or {})
            options["tags"] = [*options.get("tags", ()), tag]
            sig = Signature(entry["task"], entry.get("args"), entry.get("kwargs"), options, app=app)
            sig.apply_async()
            self._last_runs[name] = app.now()
        return PAUSE_MAX_SECONDS if pause is None else float(pause)
