"""Tests that imported APScheduler and Celery beat jobs keep their run times, from any source."""

from __future__ import annotations

import io
import os
import pickle
import shelve
import sqlite3
from argparse import Namespace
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
from quorate.contrib.importers import celery_beat
from quorate.contrib.importers import safe_pickle as pickled
from quorate.contrib.importers.cli.read_sources import of_file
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_random_crontabs_of_celery_are_due_when_it_says() -> None:
    schedules = pytest.importorskip("celery.schedules")
    rng = Random(5)
    for _ in range(300):
        fields = {
            "minute": rng.choice(
                ["0", "*/7", "10-50/20", "*", {1, 31}, range(0, 60, 25), "50-10/7"]
            ),
            "hour": rng.choice(["*", 3, "8-17/3", "*/5"]),
            "day_of_month": rng.choice(["*", "*", "*/2", "13", "5-20/5", "28-3", "1-31", [1, 2]]),
            "month_of_year": rng.choice(["*", "*", "2-5", "*/3"]),
            "day_of_week": rng.choice(
                ["*", "*", "mon-fri", "sunday", "0,6", "1-5/2", "fri-mon/2", "*/3"]
            ),
        }
        schedule = schedules.crontab(**fields, nowfun=lambda: START)
        body = celery_beat._timing(schedule, "UTC")
        pickle_of = pickle.dumps(schedules.crontab(**fields), rng.choice([2, 4]))
        assert celery_beat._timing(pickled.read(pickle_of), "UTC") == body
        theirs = [START]
        for _ in range(3):
            last, delta, _ = schedule.remaining_delta(theirs[-1], tz=UTC)
            theirs.append(last + delta)
        assert runs(body) == theirs[1:], fields


def test_the_file_of_beat_is_read_without_running_it(tmp_path: Path) -> None:
    beat = pytest.importorskip("celery.beat")
    from celery import Celery
    from celery.schedules import crontab

    app = Celery("x", set_as_current=False)
    entries = {
        "add": beat.ScheduleEntry("add", "tasks.add", schedule=30.0, args=(1, 2), app=app),
        "mon": beat.ScheduleEntry(
            "mon", "tasks.mon", schedule=crontab(0, 7, 1), options={"queue": "x"}, app=app
        ),
    }
    with shelve.open(str(tmp_path / "beat")) as shelf:
        shelf["entries"], shelf["tz"] = entries, "Europe/Paris"
        stored = {name.encode(): shelf.dict[name.encode()] for name in shelf}
    add, mon = celery_beat.read_shelf(stored)
    assert isinstance(add, PlannedSchedule)
    assert isinstance(mon, PlannedSchedule)
    assert (add.body["name"], add.body["every_seconds"]) == ("tasks.add", 30.0)
    assert add.body["payload"] == {"args": [1, 2], "kwargs": {}}
    assert (mon.body["schedule"], mon.body["queue"]) == ("0 7 * * 1", "x")
    assert mon.body["timezone"] == "Europe/Paris"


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


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("CREATE TABLE apscheduler_jobs (name)", "apscheduler_jobs: no such column: id"),
        (
            "CREATE TABLE django_celery_beat_periodictask (id, crontab_id);"
            "INSERT INTO django_celery_beat_periodictask VALUES (1, 1);"
            "CREATE TABLE django_celery_beat_crontabschedule (minute)",
            "django_celery_beat_crontabschedule in .* cannot be read: no such column: id",
        ),
    ],
    ids=["main table", "referenced table"],
)
def test_an_unreadable_table_is_reported_with_the_databases_error(
    tmp_path: Path, script: str, message: str
) -> None:
    path = tmp_path / "jobs.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)
    with pytest.raises(UsageError, match=message):
        of_file(Namespace(timezone=None), path, path.read_bytes())


def test_tables_of_django_celery_beat() -> None:
    rows = [
        ("crontabschedule", 4, {"minute": "30", "hour": "7", "day_of_week": "1-5",
         "day_of_month": "1,15", "month_of_year": "*", "timezone": "Europe/Berlin"}),
        ("intervalschedule", 4, {"every": 10, "period": "minutes"}),
        ("clockedschedule", 1, {"clocked_time": "2027-01-01 00:00:00"}),
        ("solarschedule", 1, {"event": "sunset", "latitude": "1", "longitude": "1"}),
        ("periodictask", 1, {"name": "mail", "task": "shop.mail", "crontab": 4, "args": "[7]",
         "kwargs": "{}", "queue": "m", "expire_seconds": 60, "description": "Ä"}),
        ("periodictask", 2, {"name": "ten", "task": "shop.ten", "interval_id": 4, "enabled": 0}),
        ("periodictask", 3, {"name": "once", "task": "shop.ten", "clocked": 1, "one_off": True}),
        ("periodictask", 4, {"name": "sun", "task": "shop.ten", "solar": 1}),
    ]  # fmt: skip
    fixture = [{"model": f"django_celery_beat.{m}", "pk": k, "fields": f} for m, k, f in rows]
    found = celery_beat.read_models(celery_beat.tables_of_fixture(fixture), "UTC")
    mail, ten, once, sun = found
    assert isinstance(sun, RefusedEntry)
    assert "solar schedule" in sun.why
    bodies = [each.body for each in (mail, ten, once) if isinstance(each, PlannedSchedule)]
    assert [b.get("schedule") or b.get("every_seconds") or b.get("at") for b in bodies] == [
        "30 7 1,15 * +1-5", 600.0, ["2027-01-01T00:00:00.000Z"],
    ]  # fmt: skip
    assert bodies[0]["payload"] == {"args": [7], "kwargs": {}}
    assert (bodies[0]["queue"], bodies[0]["queue_timeout_seconds"]) == ("m", 60.0)
    assert (bodies[0]["tags"], bodies[1]["paused"]) == (["about:Ä"], True)
    assert bodies[2]["max_executions"] == 1


BERLIN = ZoneInfo("Europe/Berlin")
CLOCK_CHANGES = [datetime(2027, 3, 27, 12, tzinfo=UTC), datetime(2027, 10, 30, 12, tzinfo=UTC)]


@pytest.mark.parametrize("start", CLOCK_CHANGES)
@pytest.mark.parametrize("hour", ["2", "1-3", "*/2"])
def test_clock_changes_are_handled_as_in_the_source(start: datetime, hour: str) -> None:
    cron = pytest.importorskip("apscheduler.triggers.cron")
    celery = pytest.importorskip("celery")
    from celery.schedules import crontab

    from quorate.contrib.importers.apscheduler import _timing

    start += timedelta(hours=9)
    trigger = cron.CronTrigger(minute=30, hour=hour, timezone=BERLIN)
    theirs = [start]
    for _ in range(3):
        now = theirs[-1] + timedelta(seconds=1)
        theirs.append(trigger.get_next_fire_time(None, now).astimezone(UTC))
    assert runs(_timing(trigger), start) == theirs[1:]

    app = celery.Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    theirs = [start]
    schedule = crontab(30, hour, app=app, nowfun=lambda: theirs[-1].astimezone(BERLIN))
    for _ in range(3):
        theirs.append(theirs[-1] + schedule.remaining_estimate(theirs[-1].astimezone(BERLIN)))
    assert runs(celery_beat._timing(schedule, "Europe/Berlin"), start) == theirs[1:]


def test_a_celery_app_is_read_as_beat_reads_it() -> None:
    celery = pytest.importorskip("celery")
    from celery.schedules import crontab

    app = celery.Celery(set_as_current=False)
    app.conf.task_routes = {"mail.*": {"queue": "mail"}}
    app.conf.beat_schedule = {
        "range": {"task": "mail.send", "schedule": crontab(minute=range(0, 60, 25))},
        "generator": {"task": "t", "schedule": crontab(minute=(each for each in (1, 2, 9)))},
        "round": {"task": "t", "schedule": 330.0, "relative": True},
        "clock": {"task": "t", "schedule": crontab(nowfun=lambda: START)},
        "late": {"task": "t", "schedule": 5.0, "options": {"countdown": 60}},
        "half": {"task": "t"},
    }

    def add(sender: Any, **_: Any) -> None:
        sender.add_periodic_task(10.0, sender.signature("t"), name="added")

    app.on_after_finalize.connect(add)
    found: dict[str, Any] = {each.name: each for each in celery_beat.from_app(app)}
    assert (found["range"].body["schedule"], found["range"].body["queue"]) == (
        "0,25,50 * * * *",
        "mail",
    )
    assert found["generator"].body["schedule"] == "1-2,9 * * * *"
    assert "queue" not in found["generator"].body
    assert found["round"].body["every_seconds"] == 300
    assert found["added"].body["every_seconds"] == 10
    for name, word in (("clock", "nowfun"), ("late", "countdown"), ("half", "`schedule`")):
        assert word in found[name].why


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
