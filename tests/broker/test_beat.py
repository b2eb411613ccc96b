"""Celery's scheduler against a real node. The tests set the time, so they count runs exactly."""

from __future__ import annotations

import runpy
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import pytest

pytest.importorskip("celery")

from celery import Celery
from celery.beat import BeatLazyFunc, PersistentScheduler
from celery.schedules import crontab

from quorate.contrib.broker import beat
from tests.releases import RELEASES, unpack

from .conftest import Project
from .project import make_app

pytestmark = [pytest.mark.real, pytest.mark.counts_work]


class Beats:
    """Schedulers with one hourly entry, and their clock."""

    def __init__(self, project: Project, stack: ExitStack) -> None:
        self.project = project
        self.stack = stack
        self.now = datetime(2030, 1, 1, 0, 30, tzinfo=UTC)

    def start(self, file: str, code: Any = None, settings: Any = None, **entry: Any) -> Any:
        entry = {"task": "echo", "schedule": crontab(minute=0), **entry}
        app = make_app(self.project.url, beat_schedule={"report": entry}, **settings or {})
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


@pytest.mark.parametrize("way", ["options", "default", "routes"])
def test_each_site_sends_each_run_once(beats: Beats, way: str) -> None:
    schedulers = []
    for number, site in product("12", ("north", "south")):
        routing: dict[str, Any] = {
            "options": {"options": {"queue": site}},
            "default": {"settings": {"task_default_queue": site}},
            "routes": {"settings": {"task_routes": {"ec*": {"queue": site}}}},
        }
        schedulers.append(beats.start(site + number, args=[site], **routing[way]))
    for first in range(4):
        beats.tick(*schedulers[first:], *schedulers[:first])
    assert beats.sent() == {"north": 4, "south": 4}


def test_a_deploy_that_changes_the_queue_repeats_no_run(beats: Beats) -> None:
    for queue in ("old", "new", "old"):
        schedulers = [beats.start(file, options={"queue": queue}) for file in "ab"]
        beats.tick(*schedulers, hours=0)
        beats.tick(*schedulers)
        for scheduler in schedulers:
            scheduler.close()
    assert beats.sent() == {"old": 2, "new": 1}


def test_other_arguments_for_the_same_queue_are_reported(beats: Beats, caplog: Any) -> None:
    first, second = (beats.start(file, args=[BeatLazyFunc(int)]) for file in "ab")
    beats.tick(first, second)
    assert "other arguments" not in caplog.text
    beats.tick(first, beats.start("c", args=[2]))
    assert "other arguments" in caplog.text
    assert beats.sent() == {"celery": 2}


@pytest.mark.nightly
def test_an_upgrade_and_a_rollback_neither_repeat_nor_skip_a_run(beats: Beats) -> None:
    path = "quorate/contrib/broker/beat.py"
    source = unpack(RELEASES["0.4.0"], beats.project.folder / "old", path) / path
    released = runpy.run_path(str(source), run_name="quorate.contrib.broker.released_beat")
    beat.signals.beat_init.disconnect(released["_on_beat_init"])
    old = released["SharedSchedule"]
    old.is_due.__globals__["_now"] = beats.timestamp
    new = beat.SharedSchedule
    runs = 0
    for codes in ((old, old), (new, new), (old, old), (old, new), (new, old), (new, new)):
        schedulers = [beats.start(file, code) for file, code in zip("ab", codes, strict=True)]
        beats.tick(*schedulers, hours=0)
        assert beats.sent().total() == runs
        for order in (schedulers, schedulers[::-1], schedulers):
            beats.tick(*order)
            runs += 1
            assert beats.sent().total() == runs
        for scheduler in schedulers:
            scheduler.close()
