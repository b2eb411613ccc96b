"""One program runs on Celery's own worker and on each of the three ways to start Quorate's worker.
Its receivers must see the same signals, in the same order and the same processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY
from uuid import UUID

import pytest

from quorate import SyncClient

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]
PROJECT = "celery_signals_project"
SECONDS = 90  # No wait needs this long.
WORKERS = {
    "celery": ["celery", "-A", PROJECT, "worker", "--without-mingle", "--without-gossip"],
    "celery-line": ["quorate.celery", "-A", PROJECT, "worker"],
    "quorate-worker": ["quorate", "worker", f"{PROJECT}:app"],
    "manage-py": ["django", "quorate_worker", f"--settings={PROJECT}"],
}
# These cases check that the expectations are true of Celery itself.
REAL_CELERY = pytest.param("celery", marks=pytest.mark.nightly)
START = [
    *("celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger"),
    "celeryd_after_setup",
]


class Site:
    """A folder in which the program's processes run."""

    def __init__(self, folder: Path, node: str) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        path = os.pathsep.join(map(str, (Path(__file__).parent, Path(__file__).parents[4])))
        self.env = {**os.environ, "PYTHONPATH": path, "QUORATE_NODES": node, "QUEUE": folder.name}
        self.env.pop("DJANGO_SETTINGS_MODULE", None)
        (folder / "broker").mkdir()
        (folder / "events").touch()

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([sys.executable, *arguments], cwd=self.folder, env=self.env)
        self.processes.append(process)
        return process

    def run(self, code: str) -> None:
        assert self.start("-c", f"from {PROJECT} import *\n{code}").wait(SECONDS) == 0

    def events(self, *names: str) -> list[dict[str, Any]]:
        lines = (self.folder / "events").read_text().split("\n")[:-1]
        return [each for each in map(json.loads, lines) if each["event"] in names]

    def wait_for(self, name: str) -> None:
        until(lambda: self.events(name))


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def site(tmp_path: Path, quorate_node: str) -> Iterator[Site]:
    made = Site(tmp_path, quorate_node)
    yield made
    for name in ("never", "stopping"):
        (tmp_path / name).touch()
    for process in made.processes:
        process.terminate()
    for process in made.processes:
        process.wait(SECONDS)
    with SyncClient(quorate_node) as client:
        for schedule in client.schedules.list():
            if schedule.schedule_id.startswith("signals:"):
                client.schedules.delete(schedule.schedule_id)


@pytest.mark.counts_work
@pytest.mark.parametrize("way", ["celery-line", "quorate-worker", "manage-py", REAL_CELERY])
def test_every_worker_sends_the_same_signals(way: str, site: Site) -> None:
    pytest.importorskip({"celery": "celery", "manage-py": "django"}.get(way, "quorate"))
    has_beat = way.startswith("celery")
    if way == "celery":
        site.env["CELERY_IS_REAL"] = "1"
    if has_beat:
        site.env["BEAT"] = "1"
        site.start("-m", *WORKERS[way][:3], "beat")
    worker = site.start("-m", *WORKERS[way])
    site.wait_for("worker_ready")
    assert site.start("-m", PROJECT, *["everything"] * has_beat).wait(SECONDS) == 0
    if way != "celery":
        with SyncClient(site.env["QUORATE_NODES"]) as client:
            workers = client.workers.list()
        assert [each.slots for each in workers if site.folder.name in each.queues] == [3]
    worker.terminate()
    (site.folder / "stopping").touch()
    assert worker.wait(SECONDS) == 0

    assert site.events("released stopping")
    own = [*START, "worker_ready", "worker_shutdown"]
    seen = [each for each in site.events(*own) if each["pid"] == worker.pid]
    assert [each["event"] for each in seen] == own
    assert [each["pid"] for each in site.events("worker_init")] == [worker.pid]
    assert [each["concurrency"] for each in site.events("slots")] == [3]
    children = {each["pid"] for each in site.events("worker_process_init")}
    notes = site.events("note")
    assert worker.pid not in children
    assert len({each["pid"] for each in notes} & children) == len(notes)
    values = ["Fraction(1, 3)", "'naive'", *["'asked'"] * has_beat]
    assert [each["value"] for each in notes] == values
    for each in notes:
        assert each["seen"] == ["celeryd_init", "worker_init", "worker_process_init"]
        assert each["memory"] == 10**9
    published = site.events("published")
    sent = sorted(each["task"] for each in published if each["task"] != "tick")
    assert sent == ["hold"] * (1 + has_beat) + ["note"] * len(notes)
    if not has_beat:
        return
    ticks = site.events("tick")
    assert len({UUID(each["id"]) for each in ticks}) == len(ticks) >= 2
    sources = {each["id"]: each["source"] for each in published}
    assert all(each["stamp"] == each["id"] and sources[each["id"]] == "beat" for each in ticks)
    (inspected,) = site.events("inspected")
    assert {"ok": "pong"} in inspected["ping"] and inspected["held"]
    revoked = site.events("revoked")[0]
    assert [revoked[name] for name in ("id", "task", "terminated", "expired")] == [
        *("terminated", "hold", True, False)
    ]


def start_worker(site: Site, way: str, *flags: str) -> None:
    if way == "celery":
        pytest.importorskip("celery")
        site.env["CELERY_IS_REAL"] = "1"
    site.start("-m", *WORKERS[way], *flags)
    site.wait_for("worker_ready")


@pytest.mark.parametrize("way", ["celery-line", REAL_CELERY])
def test_a_request_has_only_the_time_limits_of_its_sender(way: str, site: Site) -> None:
    start_worker(site, way, "--time-limit", "88", "--soft-time-limit", "77")
    site.run(
        """
app.conf.task_time_limit = 70
limits.apply_async([True], task_id="setting")
limits.apply_async(task_id="call", time_limit=60, soft_time_limit=50)
wait_for("limits", 3)
"""
    )
    seen = {each["id"]: each["limits"] for each in site.events("limits")}
    assert seen == {"setting": [70, None], "call": [60, 50], "child": [None, None]}


@pytest.mark.extended
@pytest.mark.parametrize("way", ["celery-line", REAL_CELERY])
def test_inspection_replies_have_the_fields_of_celery(way: str, site: Site) -> None:
    kombu, queue = pytest.importorskip("kombu"), site.folder.name
    start_worker(site, way, "-n", "inspected@host")
    site.run("inspect_worker()")
    (replies,) = site.events("inspected")
    early, late = sorted(replies["active"], key=lambda each: each["id"])
    assert early == {
        "id": "early",
        "name": "hold",
        "type": "hold",
        "args": ["never"],
        "kwargs": {},
        "hostname": "inspected@host",
        "time_start": ANY,
        "acknowledged": True,
        "delivery_info": {
            "exchange": "",
            "routing_key": queue,
            "priority": 3,
            "redelivered": False,
        },
        "worker_pid": ANY,
    }
    assert (late["acknowledged"], late["kwargs"]) == (False, {"name": "never"})
    assert replies["query_task"] == {"late": ["active", {**late, "time_start": ANY}]}
    declared = kombu.Queue(queue, kombu.Exchange(queue), queue)
    assert replies["active_queues"] == [declared.as_dict(recurse=True)]
    assert {replies["waiting"], "unsent"} <= {*replies["revoked"]}
    assert "early" not in replies["revoked"]


@pytest.mark.extended
@pytest.mark.slow
def test_processes_are_forked_and_survive_the_loss_of_their_parent(site: Site) -> None:
    pytest.importorskip("django")
    site.env |= {"FORKS": "1", "DJANGO_SETTINGS_MODULE": PROJECT}
    worker = site.start("-m", *WORKERS["celery-line"], "-c", "2", "--soft-time-limit", "77")
    site.run(
        """
lost = crash.delay().get(90, propagate=False)
record("crashed", error=repr(lost))
first = describe.delay().get(90)
record("described", **first, initialised=len(events("worker_init")))
os.kill(first["parent"], 9)
while (later := describe.delay().get(90))["parent"] != events("worker_init")[0]["pid"]:
    pass  # a process that was forked earlier
record("described", **later)
"""
    )
    assert "exit code 3" in site.events("crashed")[0]["error"]
    forked, started = site.events("described")
    assert (forked["initialised"], started["parent"]) == (1, worker.pid)
    assert forked["parent"] != worker.pid
    for each in (forked, started):
        assert each["leads_session"] and each["is_initialised"] and not each["has_database"]
        assert 0 < each["soft_limit"] <= 77 and each["nested"] == 2
    worker.terminate()
    assert worker.wait(SECONDS) == 0
