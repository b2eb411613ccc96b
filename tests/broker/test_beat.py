"""Celery's scheduler against a real node. The tests set the time, so they count runs exactly."""

import runpy
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import cycle, product
from typing import Any

import pytest

pytest.importorskip("celery")

from celery import Celery
from celery.beat import BeatLazyFunc, PersistentScheduler
from celery.schedules import crontab

from quorate.contrib.broker import beat
from quorate.contrib.broker.cluster import Cluster
from tests.releases import LAST_RELEASE, RELEASES, unpack

from .conftest import Project
from .project import make_app

pytestmark = [pytest.mark.real, pytest.mark.counts_work]


class Beats:
    """Schedulers with one hourly entry, and their clock."""

    def __init__(self, project: Project, stack: ExitStack) -> None:
        self.project = project
        self.stack = stack
        self.now = datetime(2030, 1, 1, 0, 30, tzinfo=UTC)

    def start(
        self, file: str, code: Any = None, settings: Any = None, site: Any = None, **entry: Any
    ) -> Any:
        entry = {"task": "echo", "schedule": crontab(minute=0), **entry}
        app = make_app(self.project.url, beat_schedule={"report": entry}, **settings or {})
        app.conf.quorate_beat_site = site
        self.stack.enter_context(app)
        scheduler = PersistentScheduler(app, schedule_filename=str(self.project.folder / file))
        self.stack.callback(scheduler._store.close)
        (code or beat.SharedSchedule)(scheduler, app.backend.cluster)
        return scheduler

    def tick(self, *schedulers: Any, hours: int = 1) -> None:
        self.now += timedelta(hours=hours)
        for scheduler in schedulers:
            scheduler._heap = None  # Its order depends on the real clock.
            scheduler.tick()

    def sent(self) -> Counter[str]:
        queues = (job.queue.partition(":") for job in self.project.client.jobs.iterate(name="echo"))
        return Counter(queue for prefix, _, queue in queues if prefix == self.project.name)

    def timestamp(self) -> str:
        self.now += timedelta(microseconds=1)
        return self.now.isoformat(timespec="microseconds")


@pytest.fixture
def beats(project: Project, monkeypatch: pytest.MonkeyPatch) -> Iterator[Beats]:
    with ExitStack() as stack:
        made = Beats(project, stack)
        monkeypatch.setattr(Celery, "now", lambda _: made.now)
        monkeypatch.setattr(beat, "_now", made.timestamp)
        yield made


@pytest.fixture(params=["with records", "without records"])
def any_key(request: pytest.FixtureRequest, beats: Beats, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also runs a test as with an API key for single queues."""
    if request.param == "without records":
        monkeypatch.setattr(Cluster, "covers_namespace", property(lambda _: False))
        monkeypatch.setattr(beat, "_current_period", lambda _: (str(beats.now.hour), 60))


def test_each_site_sends_each_run_once(beats: Beats, any_key: None, caplog: Any) -> None:
    schedulers = [
        beats.start(site + number, site=site, args=[site])
        for number, site in product("12", ("north", "south"))
    ]
    for first in range(4):
        beats.tick(*schedulers[first:], *schedulers[:first])
        assert beats.sent().total() == 2 * (first + 1)
    assert "quorate_beat_site" not in caplog.text


def test_a_cancelled_run_is_not_sent_again(beats: Beats, any_key: None) -> None:
    first, second = beats.start("a"), beats.start("b")
    beats.tick(first)
    for job in beats.project.client.jobs.iterate(name="echo", status="pending"):
        if job.queue.startswith(f"{beats.project.name}:"):
            beats.project.client.jobs.cancel(job.id)
    beats.tick(second, hours=0)
    assert beats.sent().total() == 1


def test_naming_a_site_neither_repeats_nor_skips_a_run(beats: Beats, any_key: None) -> None:
    unnamed = beats.start("a")
    named = beats.start("b", site="north")
    for runs, first in enumerate((unnamed, named, named, unnamed, named), 1):
        beats.tick(first)
        assert beats.sent().total() == runs
        beats.tick(named, unnamed, hours=0)
        assert beats.sent().total() == runs


@pytest.mark.parametrize("site", [None, "north"])
@pytest.mark.parametrize("way", ["options", "default", "routes", "function"])
def test_another_queue_repeats_no_run_and_is_reported(
    beats: Beats, caplog: Any, way: str, site: str | None
) -> None:
    def start(file: str, queue: str) -> Any:
        routing: dict[str, Any] = {
            "options": {"options": {"queue": queue}},
            "default": {"settings": {"task_default_queue": queue}},
            "routes": {"settings": {"task_routes": {"ec*": {"queue": queue}}}},
            "function": {"settings": {"task_routes": [lambda *_, **__: {"queue": queue}]}},
        }
        return beats.start(file, site=site, **routing[way])

    new = start("c", "new")
    beats.tick(start("a", "old"), start("b", "old"))
    assert "quorate_beat_site" not in caplog.text
    beats.tick(new, new, hours=0)
    assert beats.sent() == {"old": 1}
    assert caplog.text.count("another queue") == caplog.text.count("quorate_beat_site") == 1


def test_a_router_is_called_once_for_each_run(beats: Beats) -> None:
    queues = cycle("ab")
    scheduler = beats.start("a", settings={"task_routes": [lambda *_, **__: next(queues)]})
    beats.tick(scheduler)
    beats.tick(scheduler)
    assert beats.sent() == {"a": 1, "b": 1}


@pytest.mark.parametrize("options", [{}, {"countdown": 60}])
def test_other_arguments_are_reported(
    beats: Beats, any_key: None, caplog: Any, options: Any
) -> None:
    first, second = (beats.start(file, args=[BeatLazyFunc(int)], options=options) for file in "ab")
    beats.tick(first, second)
    assert "quorate_beat_site" not in caplog.text
    beats.tick(first, beats.start("c", args=[2], options=options))
    assert "other arguments" in caplog.text
    assert "quorate_beat_site" in caplog.text
    assert beats.sent() == {"celery": 2}


def test_the_name_of_a_site_must_be_a_string(beats: Beats) -> None:
    with pytest.raises(SystemExit, match="quorate_beat_site must be a string"):
        beats.start("a", site=["north"])


@pytest.mark.nightly
@pytest.mark.parametrize("site", [None, "north"])
def test_an_upgrade_and_a_rollback_neither_repeat_nor_skip_a_run(beats: Beats, site: Any) -> None:
    path = "quorate/contrib/broker/beat.py"
    source = unpack(RELEASES[LAST_RELEASE], beats.project.folder / "old", path) / path
    released = runpy.run_path(str(source), run_name="quorate.contrib.broker.released_beat")
    beat.signals.beat_init.disconnect(released["_on_beat_init"])
    old = released["SharedSchedule"]
    old.is_due.__globals__["_now"] = beats.timestamp
    new = beat.SharedSchedule
    runs = 0
    for codes in ((old, old), (new, new), (old, old), (old, new), (new, old), (new, new)):
        schedulers = [
            beats.start(file, code, site=site) for file, code in zip("ab", codes, strict=True)
        ]
        beats.tick(*schedulers, hours=0)
        assert beats.sent().total() == runs
        for order in (schedulers, schedulers[::-1], schedulers):
            beats.tick(*order)
            runs += 1
            assert beats.sent().total() == runs
        for scheduler in schedulers:
            scheduler.close()
