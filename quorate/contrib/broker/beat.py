"""Lets several `celery beat` processes, with any scheduler, send each run once.

All processes are active. When an entry is due in one of them, that process takes the entry's lock,
reads when the entry was last sent, and sends it only if it is still due by that time. So no process
needs a current schedule file, and nothing has to fail over.

Entries with other arguments or another queue are separate variants. A record holds the latest run
of any variant, and the run that it replaces moves to a record of that run's variant.

Sites that send identical entries name themselves with `quorate_beat_site`, and each gets its own
record. Every run is also written to the common record, which is all that processes without a site
use. Their runs count for every site, so a site can adopt a name without a duplicate.

The job's unique key is derived from the previous run. It stops a duplicate if a process is killed
before it has recorded its run, or is paused until its lock has expired.

An API key for single queues cannot store the last run. The unique key is then derived from the
clock, and is all that stops a duplicate. The job's metadata says who has sent it.
"""

import hashlib
import heapq
import json
import logging
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote

from celery import schedules, signals
from kombu.exceptions import OperationalError

from quorate.wire.broker import NewRecord

from .beat_entries import Variant, Variants, digests_of_arguments
from .cluster import Cluster, as_json, label
from .messages import sent_once
from .worker_hooks import DRIVER

logger = logging.getLogger("quorate.broker")

SITE_SETTING = "quorate_beat_site"
ADVICE = f"If separate sites must each send it, give each site its own {SITE_SETTING}."
NO_SITE = "none"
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
        self._unrecorded: dict[str, dict[str, Any]] = {}  # runs that an outage kept from the record
        self._variants = Variants(scheduler.app)
        self._site = scheduler.app.conf.get(SITE_SETTING) or ""
        if not isinstance(self._site, str):  # Celery would ignore an ordinary exception.
            raise SystemExit(f'{SITE_SETTING} must be a string like "north", not {self._site!r}')

    def _name(self, entry: Any) -> str:
        app = self._scheduler.app.main or ""
        return label(f"{self._cluster.prefix}celery-beat:{app}:{entry.name}:{entry.task}")

    def _with_site(self, name: str) -> str:
        return label(f"{name} at {self._site}")

    def _is_of_other_site(self, run: Any) -> bool:
        return bool(self._site and run and run.get("site") and run["site"] != self._site)

    def _read(self, name: str, variant: Variant) -> Any:
        """Returns the variant's last run in the records of this name, or None."""
        if not self._cluster.covers_namespace:
            return None
        runs = map(self._cluster.read_json, (name, _with_variant(name, variant)))
        return _latest(run for run in runs if run and variant.matches(Variant.of_run(run)))

    def _write(self, name: str, entry: Any, run: dict[str, Any]) -> None:
        """Writes a run under the bare name, after moving another variant's run out of the way."""
        replaced = self._cluster.read_json(name)
        if replaced and (variant := Variant.of_run(replaced)) != Variant.of_run(run):
            self._cluster.write(_record_of(_with_variant(name, variant), entry, replaced))
        self._cluster.write(_record_of(name, entry, run))

    def _last_run(self, name: str, variant: Variant, common: Any) -> Any:
        """Returns the last run that counts for this site, or None."""
        runs = [self._unrecorded.get(_with_variant(name, variant))]
        runs.append(_unnamed_run(common) if self._is_of_other_site(common) else common)
        if self._site:
            runs.append(self._read(self._with_site(name), variant))
        return _latest(filter(None, runs))

    def _unique_key(self, name: str, variant: Variant, last: Any, common: Any) -> str:
        if self._is_of_other_site(common) and not (last and last.get("site")):
            name = self._with_site(name)  # The other site has followed the same run.
        return f"{name} after {last['at']}" if last else f"{_with_variant(name, variant)} at first"

    def _seconds_until_due(self, entry: Any, last: Any) -> float | None:
        """Returns None unless another process has already sent the run that is due here."""
        if last is None or last["owner"] == self._owner:
            return None
        sent_at = datetime.fromisoformat(last["at"]).astimezone(entry.schedule.now().tzinfo)
        is_due, seconds = entry.schedule.is_due(sent_at)
        return None if is_due else float(seconds or self._scheduler.max_interval)

    def is_due(self, entry: Any) -> Any:
        state = self._is_due(entry)
        if not state[0]:
            return state
        try:
            name = self._name(entry)
            variant = self._variants.of(entry)
            last = self._last_run(name, variant, self._read(name, variant))
            seconds = self._seconds_until_due(entry, last)
        except OperationalError as error:
            logger.warning("%s is due, and waits for the cluster: %s", entry.name, error)
            seconds = RETRY_SECONDS
        if seconds is None:
            return state
        heap = self._scheduler._heap
        if heap and heap[0].entry is entry:  # In older Celery, it would block the other entries.
            heapq.heapreplace(heap, heap[0]._replace(time=time.time() + seconds))
            seconds = AT_ONCE_SECONDS
        return False, seconds

    def apply_async(
        self, entry: Any, producer: Any = None, advance: bool = True, **options: Any
    ) -> Any:
        name, schedule = self._name(entry), entry.schedule
        send = partial(self._apply_async, entry, producer=producer, advance=advance, **options)
        if not self._cluster.covers_namespace:
            return self._send_without_records(entry, send)
        variant = self._variants.of(entry)
        with self._locked(name):
            common = self._read(name, variant)
            last = self._last_run(name, variant, common)
            run: dict[str, Any] = {"owner": self._owner, "at": _now(), "schedule": repr(schedule)}
            run |= variant._asdict()
            if self._site:
                run |= {"site": self._site, "unnamed": _unnamed_run(common)}
            is_repeated_one_off = (
                last is not None
                and last["owner"] != self._owner
                and last["schedule"] == run["schedule"]
                and _stays_due(schedule)
            )
            if is_repeated_one_off or self._seconds_until_due(entry, last) is not None:
                logger.info("%s was already sent by another beat process", entry.name)
                if advance:
                    self._scheduler.reserve(entry)
                return None
            with sent_once(self._unique_key(name, variant, last, common), UNIQUE_SECONDS):
                result = send()
            self._unrecorded[_with_variant(name, variant)] = run
            self._write(name, entry, run)
            if self._site:
                self._write(self._with_site(name), entry, run)
            del self._unrecorded[_with_variant(name, variant)]
            return result

    def _send_without_records(self, entry: Any, send: Callable[..., Any]) -> Any:
        """The first sender uses the entry's common unique key. Another site, or a sender with other
        arguments, then uses its own. With an API key for single queues, each queue has its own
        unique keys."""
        period, seconds = _current_period(entry)
        key = f"{self._name(entry)} in {period}"
        arguments, objects = digests_of_arguments(entry)
        variant = Variant(arguments, objects, None)
        site = _digest(self._site) if self._site else NO_SITE
        metadata = {"beat_site": site, "beat_arguments": arguments}
        if objects:
            metadata["beat_objects"] = objects
        for _ in range(3):  # The key may gain the site and the arguments.
            with sent_once(key, seconds + UNIQUE_SECONDS, beat_run=_digest(key), **metadata):
                result = send()
            send = partial(send, advance=False)
            sent = self._metadata_of_jobs(key)
            own = [
                each for each in sent if not self._site or each.get("beat_site") in (site, NO_SITE)
            ]
            if not sent or any(variant.matches(_variant_of_job(each)) for each in own):
                break
            key = _with_variant(key, variant) if own else self._with_site(key)
        if not sent:
            logger.warning(
                "%s may have been left out for the run of another beat process, because its job "
                "was not found. %s",
                entry.name,
                ADVICE,
            )
        return result

    def _metadata_of_jobs(self, key: str) -> list[dict[str, str]]:
        with suppress(OperationalError):
            jobs = self._cluster.items("/v1/jobs", metadata=f"beat_run:{_digest(key)}")
            return [job.get("metadata") or {} for job in jobs]
        return []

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


def _unnamed_run(common: Any) -> Any:
    """Returns the last run of an unnamed process. Named sites keep it in the common record."""
    return common and common.get("unnamed", common)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _with_variant(name: str, variant: Variant) -> str:
    return label(f"{name} as {_digest(json.dumps(variant))}")


def _variant_of_job(metadata: dict[str, str]) -> Variant:
    return Variant(metadata.get("beat_arguments"), metadata.get("beat_objects"), None)


def _latest(runs: Iterable[Any]) -> Any:
    return max(runs, key=lambda run: run["at"], default=None)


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


def _record_of(name: str, entry: Any, run: dict[str, Any]) -> NewRecord:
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
