"""A Celery application. BROKER and BACKEND hold its URLs, and FOLDER its files."""

import ctypes
import json
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery, shared_task, signals
from celery.exceptions import Ignore, Reject, WorkerLostError
from kombu import Exchange, Queue
from kombu.common import Broadcast

import quorate.broker  # noqa: F401


def make_app(broker: str, backend: str | None = None, **settings: Any) -> Celery:
    made = Celery("project", broker=broker, backend=backend or broker)
    made.conf.update(broker_connection_retry_on_startup=True, accept_content=["json", "pickle"])
    made.conf.update(settings)
    return made


if "BROKER" in os.environ:
    app = make_app(
        os.environ["BROKER"], os.environ.get("BACKEND"), **json.loads(os.environ["SETTINGS"])
    )
    app.conf.task_queues = [
        Queue("celery"),
        Queue("video", Exchange("media", "topic"), "video.#"),
        Broadcast("everybody"),
    ]

    @signals.task_revoked.connect
    def note_revoked(request: Any, **_: Any) -> None:
        note(f"revoked:{request.id}")

    @signals.task_failure.connect
    def note_lost(exception: Exception, args: Any, **_: Any) -> None:
        if isinstance(exception, WorkerLostError):
            Path(os.environ["FOLDER"], f"lost-{args[0]}").touch()


def note(text: object) -> None:
    with Path(os.environ["FOLDER"], "runs").open("a") as file:
        file.write(f"{text}\n")


@shared_task(name="echo")
def echo(value: Any = None) -> Any:
    return value


@shared_task(name="record", acks_late=True, reject_on_worker_lost=True)
def record(value: Any) -> Any:
    note(value)
    return value


@shared_task(name="total", acks_late=True, reject_on_worker_lost=True)
def total(values: list[int]) -> int:
    return sum(values)


@shared_task(name="read")
def read(name: str) -> str:
    return Path(os.environ["FOLDER"], name).read_text()


def _hold(name: str) -> str:
    note(name)
    while not Path(os.environ["FOLDER"], name).exists():
        time.sleep(0.02)
    return name


hold = shared_task(name="hold")(_hold)
hold_late = shared_task(name="hold_late", acks_late=True)(_hold)


@shared_task(name="hold_gil", acks_late=True)
def hold_gil(seconds: int) -> None:
    note("gil")
    ctypes.PyDLL(None).sleep(seconds)


def _step(
    self: Any,
    given: Any = 0,
    *,
    add: int,
    seconds: float,
    fails: bool = False,
    retries: int = 0,
    not_before: float = 0,
) -> Any:
    """The task of the generated programs."""
    note(f"{'early' if time.time() < not_before - 0.05 else 'ran'}:{self.request.id}")
    time.sleep(seconds)
    if self.request.retries < retries:
        raise self.retry(countdown=0.1)
    if fails:
        raise ValueError(add)
    return [given, add]


step = shared_task(name="step", bind=True, max_retries=2)(_step)
step_late = shared_task(name="step_late", bind=True, max_retries=2, acks_late=True)(_step)


@shared_task(name="detour", bind=True, acks_late=True)
def detour(self: Any, how: str) -> str:
    if how == "retry" and not self.request.retries:
        raise self.retry(countdown=0.05)
    if how == "requeue" and not self.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)
    if how == "ignore":
        raise Ignore
    if how == "exit":
        os._exit(1)
    for step in range(5 if how == "progress" else 0):
        self.update_state(state="PROGRESS", meta={"step": step})
    return how
