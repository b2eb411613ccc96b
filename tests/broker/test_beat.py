"""Celery's scheduler against a real node. The tests set the time, so they count runs exactly."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import cycle, product
from typing import Any
from uuid import UUID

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


def test_each_site_sends_each_run_once(beats: Beats, any_key: None) -> None:
    schedulers = [
        beats.start(site + number, site=site) for number, site in product("12", ("north", "south"))
    ]
    for first in range(4):
        beats.tick(*schedulers[first:], *schedulers[:first])
        assert beats.sent().total() == 2 * (first + 1)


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
def test_each_queue_gets_each_run_once(beats: Beats, way: str, site: str | None) -> None:
    def start(file: str, queue: str) -> Any:
        routing: dict[str, Any] = {
            "options": {"options": {"queue": queue}},
            "default": {"settings": {"task_default_queue": queue}},
            "routes": {"settings": {"task_routes": {"ec*": {"queue": queue}}}},
            "function": {"settings": {"task_routes": [lambda *_, **__: {"queue": queue}]}},
        }
        return beats.start(file, site=site, **routing[way])

    schedulers = [start(number + queue, queue) for number, queue in product("12", "ab")]
    for first in range(3):
        beats.tick(*schedulers[first:], *schedulers[:first])
        assert beats.sent() == {"a": first + 1, "b": first + 1}


def test_a_router_that_lets_queues_take_turns_repeats_no_run(beats: Beats) -> None:
    def start(file: str) -> Any:
        queues = cycle(file)
        return beats.start(file, settings={"task_routes": [lambda *_, **__: next(queues)]})

    schedulers = start("ab"), start("ba")
    for _ in range(4):
        beats.tick(*schedulers)
    assert beats.sent() == {"a": 2, "b": 2}


@pytest.mark.parametrize("values", [(1, 2), (UUID(int=1), UUID(int=2))])
def test_each_set_of_arguments_gets_each_run_once(beats: Beats, any_key: None, values: Any) -> None:
    schedulers = [
        beats.start(f"{number}-{value}", args=[[value]]) for number, value in product("12", values)
    ]
    for first in range(3):
        beats.tick(*schedulers[first:], *schedulers[:first])
        assert beats.sent().total() == 2 * (first + 1)


def test_a_lazy_argument_repeats_no_run(beats: Beats, any_key: None) -> None:
    beats.tick(*(beats.start(file, args=[BeatLazyFunc(str, file)]) for file in "ab"))
    assert beats.sent().total() == 1


def test_the_name_of_a_site_must_be_a_string(beats: Beats) -> None:
    with pytest.raises(SystemExit, match="quorate_beat_site must be a string"):
        beats.start("a", site=["north"])


@pytest.fixture
def old(beats: Beats) -> Any:
    """Returns the `SharedSchedule` of the last release."""
    path = "quorate/contrib/broker"
    folder = unpack(RELEASES[LAST_RELEASE], beats.project.folder / "old", path) / path
    entries = (folder / "beat_entries.py").read_text()
    source = re.sub(r"from \.beat_entries import .*", "", (folder / "beat.py").read_text())
    released: dict[str, Any] = {"__name__": __name__, "__package__": "quorate.contrib.broker"}
    exec(entries, released)
    exec(source, released)
    beat.signals.beat_init.disconnect(released["_on_beat_init"])
    released["_now"] = beats.timestamp
    released["_current_period"] = beat._current_period
    return released["SharedSchedule"]


@pytest.mark.nightly
def test_a_run_of_the_last_release_is_remembered_beside_other_arguments(
    beats: Beats, any_key: None, old: Any
) -> None:
    schedulers = beats.start("a", old, args=[1]), beats.start("b", args=[2])
    beats.tick(*schedulers, beats.start("c", args=[1]))
    assert beats.sent().total() == 2


@pytest.mark.nightly
@pytest.mark.parametrize("site", [None, "north"])
def test_an_upgrade_and_a_rollback_neither_repeat_nor_skip_a_run(
    beats: Beats, any_key: None, old: Any, site: Any
) -> None:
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
