"""Tests that imported APScheduler jobs keep their run times, from any source."""

import io
import os
import pickle
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy.timing import Occurrence, TimingError, iter_instants
from quorate import Scheduler
from quorate.contrib.importers import safe_pickle as pickled
from quorate.contrib.importers.cli.read_sources import of_sqlite
from quorate.contrib.importers.import_plan import PlannedSchedule, RefusedEntry
from quorate.extend import UsageError

START = datetime(2027, 1, 31, 22, 30, tzinfo=UTC)


def runs(body: Mapping[str, Any], start: datetime = START) -> list[datetime]:
    """The next three runs, as a node plans them."""
    dst = body.get("dst", {"gap": "run", "overlap": "first"})
    plan = TimingPlan(
        (Trigger(cron=body["schedule"]),), timezone=body["timezone"], gap=dst["gap"],
        repeat=dst["overlap"], dst_explicit="dst" in body,
    )  # fmt: skip
    steps = iter_instants(plan, "s", round(start.timestamp() * 1000), {})
    try:
        found = [each.nominal_ms for each in islice(steps, 3) if isinstance(each, Occurrence)]
    except TimingError:  # it never fires
        return []
    return [datetime.fromtimestamp(ms / 1000, UTC) for ms in found]


def report(day: str, count: int = 1) -> None: ...


def ping() -> None: ...


@pytest.fixture
def scheduler() -> Iterator[Any]:
    background = pytest.importorskip("apscheduler.schedulers.background")
    found = background.BackgroundScheduler(timezone="Europe/Berlin")
    found.add_job(report, "cron", hour=3, args=["mon"], id="nightly", misfire_grace_time=None)
    found.add_job(report, "cron", day="2nd fri", kwargs={"day": "fri"}, id="off", max_instances=2)
    found.add_job(ping, "interval", minutes=5, start_date="2027-01-01 00:00:00", coalesce=False)
    found.start(paused=True)
    found.pause_job("off")
    yield found
    found.shutdown()


def test_a_job_is_imported_alike_from_a_scheduler_a_table_and_an_export(scheduler: Any) -> None:
    from quorate.contrib.importers import apscheduler

    alive = {each.name: each for each in apscheduler.from_scheduler(scheduler)}
    export = io.StringIO()
    scheduler.export_jobs(export)
    exported = apscheduler.read_export(export.getvalue())
    for protocol in (2, 4, 5):
        states = [pickle.dumps(job.__getstate__(), protocol) for job in scheduler.get_jobs()]
        assert apscheduler.read_rows(states) == exported
    assert all(isinstance(each, PlannedSchedule) for each in exported)
    nightly, off, every = (alive[name].body for name in ("nightly", "off", ""))  # type: ignore[union-attr]
    assert nightly["payload"] == {"day": "mon"}  # the function's signature is known here
    assert {e.name: e.body.get("payload") for e in exported} == {  # type: ignore[union-attr]
        "nightly": "mon", "off": {"day": "fri"}, "": None,
    }  # fmt: skip
    assert (nightly["name"], nightly["schedule"]) == ("report", "0 3 * * *")
    assert (nightly["timezone"], nightly["overlap"]) == ("Europe/Berlin", "skip")
    assert (off["schedule"], off["paused"], off["overlap"]) == ("0 0 * * fri#2", True, "allow_all")
    assert (every["every_seconds"], every["anchor"]) == (300.0, "2026-12-31T23:00:00.000Z")
    assert every["catchup"] == "all"


def test_a_scheduler_that_has_not_started_and_functions_that_are_tasks() -> None:
    background = pytest.importorskip("apscheduler.schedulers.background")
    from quorate.contrib.importers import apscheduler

    app = Scheduler(name="shop")
    found = background.BackgroundScheduler(timezone="UTC", job_defaults={"max_instances": 2})
    found.add_job(app.task(name="shop.report")(report), "interval", seconds=9, args=["mon", 2])
    found.add_job(ping, "interval", seconds=9, coalesce=False, max_instances=1)
    first, second = (each.body for each in apscheduler.from_scheduler(found))  # type: ignore[union-attr]
    assert (first["name"], first["payload"]) == ("shop.report", {"day": "mon", "count": 2})
    assert (first["overlap"], first["catchup"], "paused" in first) == ("allow_all", "one", False)
    assert (second["overlap"], second["catchup"]) == ("skip", "all")
    again = [each.body for each in apscheduler.from_scheduler(found)]  # type: ignore[union-attr]
    assert again == [first, second]


def test_random_cron_triggers_fire_when_apscheduler_says() -> None:
    cron = pytest.importorskip("apscheduler.triggers.cron")
    from quorate.contrib.importers.apscheduler import _timing

    rng = Random(11)
    ways = {
        "month": ["*", "*", "2-5", "*/3", "jan,nov", "11/1"],
        "day": [
            "*",
            "*",
            "*/2",
            "13",
            "5-20/5",
            "last",
            "1st mon,3rd fri",
            "last sun",
            "*/9,last fri",
            "20/4,last",
        ],
        "day_of_week": ["*", "*", "mon-fri", "sun", "0,6", "*/2", "1-5/2"],
        "hour": ["*", "3", "8-17/3", "*/5"],
        "minute": ["0", "*/7", "10-50/20", "*"],
        "second": ["0", "0", "*/20", "30"],
    }
    for _ in range(400):
        fields = {name: rng.choice(values) for name, values in ways.items()}
        if " " in fields["day"]:
            fields["day_of_week"] = "*"
        trigger = cron.CronTrigger(**fields, timezone="UTC")
        theirs: list[datetime] = []
        while len(theirs) < 3:
            last = theirs[-1] if theirs else None
            theirs.append(trigger.get_next_fire_time(last, (last or START) + timedelta(seconds=1)))
        assert runs(_timing(trigger)) == theirs, fields


class Evil:
    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, ("ran",)


def test_a_strangers_pickle_is_never_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from quorate.contrib.importers import apscheduler

    monkeypatch.chdir(tmp_path)
    state = {"id": "x", "func": "m:f", "trigger": Evil(), "args": (Evil(),), "next_run_time": 1}
    (entry,) = apscheduler.read_rows([pickle.dumps(state)])
    assert isinstance(entry, RefusedEntry)
    assert not list(tmp_path.iterdir())
    for raw in (b"", b"cos\nsystem\n", b"\x80\x04.", pickle.dumps(state)[:-9], b"garbage"):
        with pytest.raises(ValueError, match="pickle"):
            pickled.read(raw)


def test_an_unreadable_table_is_reported_with_the_databases_error(tmp_path: Path) -> None:
    path = tmp_path / "jobs.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript("CREATE TABLE apscheduler_jobs (name)")
    with pytest.raises(UsageError, match="apscheduler_jobs: no such column"):
        of_sqlite(path)


BERLIN = ZoneInfo("Europe/Berlin")
CLOCK_CHANGES = [datetime(2027, 3, 27, 12, tzinfo=UTC), datetime(2027, 10, 30, 12, tzinfo=UTC)]


@pytest.mark.parametrize("start", CLOCK_CHANGES)
@pytest.mark.parametrize("hour", ["2", "1-3", "*/2"])
def test_clock_changes_are_handled_as_in_the_source(start: datetime, hour: str) -> None:
    cron = pytest.importorskip("apscheduler.triggers.cron")
    from quorate.contrib.importers.apscheduler import _timing

    start += timedelta(hours=9)
    trigger = cron.CronTrigger(minute=30, hour=hour, timezone=BERLIN)
    theirs = [start]
    for _ in range(3):
        now = theirs[-1] + timedelta(seconds=1)
        theirs.append(trigger.get_next_fire_time(None, now).astimezone(UTC))
    assert runs(_timing(trigger), start) == theirs[1:]


def test_stored_times_keep_their_offset_and_phase() -> None:
    pytest.importorskip("apscheduler")
    from apscheduler.triggers.combining import OrTrigger
    from apscheduler.triggers.cron import CronTrigger
    from apscheduler.triggers.date import DateTrigger
    from apscheduler.triggers.interval import IntervalTrigger

    from quorate.contrib.importers import apscheduler

    def read(*triggers: Any, functions: str = "m:f m:f") -> list[Any]:
        states = (
            {"id": "x", "func": name, "trigger": trigger, "next_run_time": 1}
            for name, trigger in zip(functions.split(), triggers, strict=False)
        )
        return apscheduler.read_rows(map(pickle.dumps, states))

    once = DateTrigger(datetime(2030, 1, 1, 12, tzinfo=timezone(timedelta(hours=2))))
    daily = IntervalTrigger(days=1, start_date=START.replace(microsecond=7), timezone=UTC)
    first, second = read(once, daily)
    assert first.body["at"] == ["2030-01-01T10:00:00.000Z"]
    assert second.body["anchor"] == "2000-01-01T22:30:00.000Z"
    later = CronTrigger(hour=3, start_date="2030-01-01", timezone=UTC)
    assert "start" in read(OrTrigger([later, daily]))[0].why
    (either,) = read(OrTrigger([CronTrigger(hour=2, timezone=BERLIN), daily]))
    assert (either.body["dst"]["gap"], either.body["any_of"][0]) == (
        "shift",
        {"schedule": "0 2 * * *"},
    )
    assert all("a:run and b:run" in e.why for e in read(once, once, functions="a:run b:run"))
