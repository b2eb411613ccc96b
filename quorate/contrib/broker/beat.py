"""Lets several `celery beat` processes, with any scheduler, send each run once.

All processes are active. When an entry is due in one of them, that process takes the entry's lock,
reads when the entry was last sent, and sends it only if it is still due by that time. So no process
needs a current schedule file, and nothing has to fail over.

Sites that share a project send an entry to different queues, so each destination has a record.
The entry also has a common record with its latest run, which is all that release 0.4 reads and
writes. A run from that release names no destination, and counts for all of them.

The job's unique key is derived from the previous run. It stops a duplicate if a process is killed
before it has recorded its run, or is paused until its lock has expired.

An API key for single queues cannot store the last run. The unique key is then derived from the
clock, and is all that stops a duplicate.
"""

from __future__ import annotations

import heapq
import logging
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote

from celery import schedules, signals
from celery.beat import PersistentScheduler
from kombu.exceptions import OperationalError

from quorate.wire.broker import NewRecord

from .beat_entries import destination_of, digest_of_arguments
from .cluster import Cluster, as_json, label
from .messages import sent_once
from .worker_hooks import DRIVER

logger = logging.getLogger("quorate.broker")

LOCK_SECONDS = 10
UNIQUE_SECONDS = 600
RECORD_SECONDS_MAX = 400 * 86_400
LATE_SECONDS = 86_400  # A record is kept for so long after its entry is due again.
RETRY_SECONDS = 1.0
AT_ONCE_SECONDS = 0.02  # Celery subtracts 0.01 from a delay, and takes 0 for no delay given.


class SharedSchedule:
    """Wraps `is_due` and `apply_async` of one scheduler."""

    def __init__(self, scheduler: Any, cluster: Cluster) -> None:
        self._scheduler, self._cluster, self._owner = scheduler, cluster, uuid.uuid4().hex
        self._is_due, scheduler.is_due = scheduler.is_due, self.is_due
        self._apply_async, scheduler.apply_async = scheduler.apply_async, self.apply_async
        self._unrecorded: dict[str, dict[str, str]] = {}  # runs that an outage kept from the record

    def _name(self, entry: Any) -> str:
        app = self._scheduler.app.main or ""
        return label(f"{self._cluster.prefix}celery-beat:{app}:{entry.name}:{entry.task}")

    def _name_with_destination(self, entry: Any) -> str:
        return label(f"{self._name(entry)} to {destination_of(self._scheduler.app, entry)}")

    def _last_run(self, entry: Any) -> Any:
        """Returns the last run that was sent to the entry's destination, or None."""
        if not self._cluster.covers_namespace:
            return None
        name = self._name_with_destination(entry)
        runs = [self._cluster.read_json(name), self._unrecorded.get(name)]
        common = self._cluster.read_json(self._name(entry))
        if common is not None and common.get("record", name) == name:
            runs.append(common)
        return max(filter(None, runs), key=lambda run: run["at"], default=None)

    def _unique_key(self, entry: Any, last: Any) -> str:
        name = self._name(entry)
        if last is None and self._cluster.read_json(name) is not None:
            name = self._name_with_destination(entry)  # Another site has used the first key.
        return f"{name} after {last and last['at']}"

    def _note_run_of_other(self, entry: Any, last: Any) -> None:
        arguments = digest_of_arguments(entry)
        if last.get("arguments", arguments) != arguments:
            logger.warning(
                "%s is not sent, because another beat process has sent it with other arguments. "
                "If both must run, give the entries different names or queues.",
                entry.name,
            )
        scheduler = self._scheduler
        if isinstance(scheduler, PersistentScheduler) and entry.name in scheduler.schedule:
            # After a change of the destination, only the schedule file knows of this run.
            scheduler.schedule[entry.name].last_run_at = _sent_at(entry, last)
            if scheduler.should_sync():
                scheduler._do_sync()

    def _seconds_until_due(self, entry: Any, last: Any) -> float | None:
        """Returns None unless another process has already sent the run that is due here."""
        if last is None or last["owner"] == self._owner:
            return None
        is_due, seconds = entry.schedule.is_due(_sent_at(entry, last))
        return None if is_due else float(seconds or self._scheduler.max_interval)

    def is_due(self, entry: Any) -> Any:
        state = self._is_due(entry)
        if not state[0]:
            return state
        try:
            last = self._last_run(entry)
            seconds = self._seconds_until_due(entry, last)
            if seconds is not None:
                self._note_run_of_other(entry, last)
        except OperationalError as error:
            logger.warning("%s is due, and waits for the cluster: %s", entry.name, error)
            seconds = RETRY_SECONDS
        if seconds is None:
            return state
        heap = self._scheduler._heap
        if heap and heap[0].entry is entry:  # In older releases, it would block the other entries.
            heapq.heapreplace(heap, heap[0]._replace(time=time.time() + seconds))
            seconds = AT_ONCE_SECONDS
        return False, seconds

    def apply_async(
        self, entry: Any, producer: Any = None, advance: bool = True, **options: Any
    ) -> Any:
        name, schedule = self._name(entry), entry.schedule
        send = partial(self._apply_async, entry, producer=producer, advance=advance, **options)
        if not self._cluster.covers_namespace:
            period, seconds = _current_period(entry)
            with sent_once(f"{name} in {period}", seconds + UNIQUE_SECONDS):
                return send()
        with self._locked(name):
            last = self._last_run(entry)
            record = self._name_with_destination(entry)
            run = {
                "owner": self._owner,
                "at": _now(),
                "schedule": repr(schedule),
                "record": record,
                "arguments": digest_of_arguments(entry),
            }
            is_repeated_one_off = (
                last is not None
                and last["owner"] != self._owner
                and last["schedule"] == run["schedule"]
                and _stays_due(schedule)
            )
            if is_repeated_one_off or self._seconds_until_due(entry, last) is not None:
                logger.info("%s was already sent by another beat process", entry.name)
                self._note_run_of_other(entry, last)
                if advance:
                    self._scheduler.reserve(entry)
                return None
            with sent_once(self._unique_key(entry, last), UNIQUE_SECONDS):
                result = send()
            self._unrecorded[record] = run
            self._cluster.write(_record_of(name, entry, run))
            self._cluster.write(_record_of(record, entry, run))
            del self._unrecorded[record]
            return result

    @contextmanager
    def _locked(self, name: str) -> Iterator[None]:
        path, seconds = f"/v1/locks/{quote(name.replace('/', ':'))}", 3 * LOCK_SECONDS
        lease = {"owner": self._owner, "ttl_seconds": LOCK_SECONDS, "wait_seconds": seconds}
        self._cluster.request("POST", path, lease, wait_seconds=seconds)
        try:
            yield
        finally:
            with suppress(OperationalError):  # The lock expires anyway.
                self._cluster.request("DELETE", path, params={"owner": self._owner})


def _sent_at(entry: Any, run: Any) -> datetime:
    return datetime.fromisoformat(run["at"]).astimezone(entry.schedule.now().tzinfo)


def _stays_due(schedule: Any) -> bool:
    """A one-off schedule stays due after its run, until its scheduler disables it."""
    return bool(schedule.is_due(schedule.now())[0])


def _seconds_to_next_run(entry: Any) -> float | None:
    """Returns None if the entry has no further run. django-celery-beat's entries have a `model`."""
    schedule = entry.schedule
    if _stays_due(schedule) or getattr(getattr(entry, "model", None), "one_off", False):
        return None
    try:
        remaining = schedule.remaining_estimate(schedule.now())
    except NotImplementedError:  # Beat needs only `is_due`, so a custom schedule may lack this.
        return RECORD_SECONDS_MAX
    # RedBeat's schedules return None after their last run.
    return None if remaining is None else max(float(remaining.total_seconds()), 0)


def _record_of(name: str, entry: Any, run: dict[str, str]) -> NewRecord:
    """Returns the record of a run. It is pinned only until the entry is due again, so entries that
    have finished or were deleted take no room."""
    if (seconds := _seconds_to_next_run(entry)) is None:
        return NewRecord(name, as_json(run), LATE_SECONDS)
    ttl_seconds = min(seconds + LATE_SECONDS, RECORD_SECONDS_MAX)
    return NewRecord(name, as_json(run), ttl_seconds, pinned=True)


def _current_period(entry: Any) -> tuple[str, float]:
    """Returns a name for the run that is due, on which all processes agree, and for how many
    seconds another process may still send that run."""
    schedule, now = entry.schedule, time.time()
    if isinstance(schedule, schedules.schedule) and schedule.seconds and not schedule.relative:
        # Each process counts an interval from its own start.
        return f"{now // schedule.seconds} of {schedule.seconds}", schedule.seconds
    if (seconds := _seconds_to_next_run(entry)) is None:
        return repr(schedule), LATE_SECONDS
    return f"until {round(now + seconds)}", min(seconds, LATE_SECONDS)


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="microseconds")


def _on_beat_init(sender: Any, **_: Any) -> None:
    with sender.app.connection_for_write() as connection:
        if connection.transport.driver_type == DRIVER:
            Cluster.outlast_outages()
            SharedSchedule(sender.scheduler, connection.transport.cluster)


signals.beat_init.connect(_on_beat_init)
