"""A program for `test_celery_signals`, which runs it on Celery and on Quorate.

It is the application, its Django settings, and as a script the client. Receivers and tasks append
what they see to the file `events` in the current folder.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import time
import zlib
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from importlib import import_module
from pathlib import Path
from typing import Any

IS_QUORATE = "CELERY_IS_REAL" not in os.environ
if IS_QUORATE:
    import_module("quorate.celery.instead")
celery, signals, schedules, serialization = map(
    import_module, ("celery", "celery.signals", "celery.schedules", "kombu.serialization")
)

SECRET_KEY = "test"
INSTALLED_APPS = ["quorate.django"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}
}
STATE: dict[str, Any] = {}


def record(event: str, **details: Any) -> None:
    with Path("events").open("a", encoding="utf-8") as file:
        file.write(json.dumps({"event": event, "pid": os.getpid(), **details}) + "\n")


def events(name: str) -> list[dict[str, Any]]:
    lines = Path("events").read_text().split("\n")[:-1]
    return [each for each in map(json.loads, lines) if each["event"] == name]


def wait_for(name: str, count: int = 1) -> None:
    deadline = time.monotonic() + 90
    while len(events(name)) < count:
        assert time.monotonic() < deadline, f"{name} came fewer than {count} times"
        time.sleep(0.02)


def dumps(value: Any) -> bytes:
    return zlib.compress(json.dumps(value, default=lambda each: {"fraction": str(each)}).encode())


def loads(data: bytes) -> Any:
    def restore(each: dict[str, Any]) -> Any:
        return Fraction(each["fraction"]) if "fraction" in each else each

    return json.loads(zlib.decompress(data), object_hook=restore)


class WhenAsked(schedules.BaseSchedule):  # type: ignore[misc,name-defined]
    """Due once, after the client has created a file."""

    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        is_due = Path("due").exists() and not STATE.get("was_due")
        STATE["was_due"] = STATE.get("was_due") or is_due
        return is_due, 0.1


serialization.register("exact", dumps, loads, "application/x-exact", "binary")
app = celery.Celery("signals", broker="filesystem://")
app.conf.update(
    broker_transport_options={
        **dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), "broker"),
        "polling_interval": 0.05,
    },
    result_expires=None,  # or Celery's beat adds a clean-up task
    task_serializer="exact",
    accept_content=["application/x-exact", "json"],
    task_default_queue=os.environ.get("QUEUE", "celery"),
    timezone="America/New_York",
    worker_concurrency=3,
    worker_max_tasks_per_child=1,
)
if os.environ.get("BEAT"):
    app.conf.beat_schedule = {
        "tick": {"task": "tick", "schedule": 1, "options": {"headers": {"source": "beat"}}},
        "asked": {"task": "note", "schedule": WhenAsked(), "args": ["asked"]},
    }


def _listen(name: str) -> None:
    def receiver(**details: Any) -> None:
        record(name)
        STATE[name] = True

    getattr(signals, name).connect(receiver, weak=False)


for _name in (
    *("celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger"),
    *("celeryd_after_setup", "worker_ready", "worker_process_init", "worker_shutdown"),
):
    _listen(_name)


@signals.celeryd_init.connect
def configure(conf: Any, **details: Any) -> None:
    conf.worker_max_memory_per_child = 10**9


@signals.worker_init.connect
def count_slots(sender: Any, **details: Any) -> None:
    record("slots", concurrency=sender.concurrency)


@signals.before_task_publish.connect
def published(sender: str, headers: dict[str, Any], **details: Any) -> None:
    record("published", task=sender, id=headers["id"], source=headers.get("source"))
    headers["stamp"] = headers["id"]


@signals.task_revoked.connect
def revoked(sender: Any, request: Any, terminated: bool, expired: bool, **details: Any) -> None:
    record("revoked", id=request.id, task=sender.name, terminated=terminated, expired=expired)


@app.task(name="note", compression="zlib")
def note(value: Any) -> None:
    logging.getLogger("project").info("note %r", value)
    seen = sorted(name for name in STATE if "init" in name)
    record("note", value=repr(value), seen=seen, memory=app.conf.worker_max_memory_per_child)


@app.task(name="tick", bind=True)
def tick(self: Any) -> None:
    record("tick", id=self.request.id, stamp=self.request.headers["stamp"])


@app.task(name="hold")
def hold(name: str) -> None:
    record(f"holding {name}")
    while not Path(name).exists():
        time.sleep(0.02)
    record(f"released {name}")


@app.task(name="limits", bind=True)
def limits(self: Any, sends_child: bool = False) -> None:
    record("limits", id=self.request.id, limits=self.request.timelimit)
    if sends_child:
        limits.apply_async(task_id="child")


@app.task(name="hold_late", acks_late=True)
def hold_late(name: str) -> None:
    hold(name)


def inspect_worker() -> None:
    hold.apply_async(["never"], task_id="early", priority=3)
    hold_late.apply_async(kwargs={"name": "never"}, task_id="late")
    wait_for("holding never", 2)
    waiting = note.apply_async([1], countdown=3600)
    app.control.revoke([waiting.id, "unsent"])
    inspect = app.control.inspect(["inspected@host"], timeout=30)
    replies = {name: getattr(inspect, name)() for name in ("active", "active_queues", "revoked")}
    replies["query_task"] = inspect.query_task("late", "unknown")
    own = {name: reply["inspected@host"] for name, reply in replies.items()}
    record("inspected", waiting=waiting.id, **own)


if IS_QUORATE and os.environ.get("FORKS"):

    @import_module("django.core.checks").register
    def check(**details: Any) -> list[Any]:
        STATE["is_checked"] = True
        return []

    @signals.worker_init.connect
    def use_connections(**details: Any) -> None:
        import_module("django.db").connection.ensure_connection()
        app.control.ping()

    @app.task(name="describe")
    def describe() -> dict[str, Any]:
        return {
            "parent": os.getppid(),
            "leads_session": os.getsid(0) == os.getpid(),
            "has_database": import_module("django.db").connection.connection is not None,
            "is_initialised": STATE.get("worker_init") and STATE.get("is_checked"),
            "soft_limit": signal.getitimer(signal.ITIMER_REAL)[0],
            "nested": native.submit_sync(1).result(90),
        }

    @app.task(name="crash")
    def crash() -> None:
        os._exit(3)

    @app.scheduler.task(queue=f"{app.conf.task_default_queue}-native")
    def native(number: int) -> int:
        return number + 1


def main() -> None:
    """Runs the client. Each step waits until the worker has recorded its effect."""
    note.delay(Fraction(1, 3))
    wait_for("note")
    note.apply_async(["naive"], eta=datetime.now(UTC).replace(tzinfo=None) + timedelta(seconds=0.2))
    wait_for("note", 2)
    if sys.argv[1:] == ["everything"]:
        hold.apply_async(["never"], task_id="terminated")
        wait_for("holding never")
        inspect = app.control.inspect(timeout=30, limit=1)
        running = [each["id"] for tasks in inspect.active().values() for each in tasks]
        record("inspected", ping=[*inspect.ping().values()], held="terminated" in running)
        app.control.revoke("terminated", terminate=True)
        wait_for("revoked")
        wait_for("tick", 2)  # Celery's beat ignores the answers of is_due while it starts
        Path("due").touch()
        wait_for("note", 3)
    hold.delay("stopping")
    wait_for("holding stopping")


if __name__ == "__main__":
    main()
