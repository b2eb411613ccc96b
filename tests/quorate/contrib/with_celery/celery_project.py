"""A typical Celery project, for `test_celery_worker`."""

from __future__ import annotations

import os
import time
from datetime import date, timedelta
from pathlib import Path
from typing import Any

from quorate.celery import Celery, shared_task
from quorate.celery.schedules import crontab
from quorate.contrib.celery.exceptions import SoftTimeLimitExceeded
from quorate.contrib.celery.signals import task_failure

app = Celery("project", broker="redis://localhost/0")
app.conf.update(
    worker_concurrency=2,
    task_routes={"celery_project.mail": {"queue": "mail"}},
    beat_schedule={
        "every night": {"task": "celery_project.add", "schedule": crontab("30", 2), "args": [1, 2]}
    },
)


class Declined(Exception):
    pass


@app.task
def add(x: int, y: int) -> int:
    return x + y


@shared_task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@shared_task
def tomorrow(day: date) -> date:
    return day + timedelta(days=1)


@app.task(bind=True, max_retries=2)
def pay(self: Any, failures: int) -> Any:
    if self.request.retries < failures:
        raise self.retry(exc=Declined("no money"), countdown=0.01, args=[failures])
    return self.request.id, self.request.retries


@app.task(bind=True)
def mail(self: Any, to: str) -> Any:
    return to, self.request.delivery_info["routing_key"]


@app.task
def store() -> None:
    from sqlite3 import IntegrityError

    raise IntegrityError("twice")


@app.task(soft_time_limit=0.2)
def patient() -> str:
    try:
        while True:
            time.sleep(0.02)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task
def crash() -> None:
    os._exit(3)


@task_failure.connect(sender=crash)
def hear(task_id: str, exception: BaseException, args: Any, **more: Any) -> None:
    text = f"{type(exception).__name__} {args}"
    echo.apply_async((text,), task_id=f"heard-{task_id}")


@app.task
def echo(text: str) -> str:
    return text


@app.task
def regret(request: Any, error: BaseException, trace: Any) -> None:
    echo.apply_async((repr(error),), task_id=f"regret-{request.id}")


@app.task(queue="losses")
def once(path: str, word: str) -> str:
    return _say(path, word)


@app.task(queue="losses", acks_late=True)
def again(path: str, word: str) -> str:
    return _say(path, word)


def _say(path: str, word: str) -> str:
    """Appends the word to a file, and runs until its worker is killed or the file is deleted."""
    with Path(path).open("a", encoding="utf-8") as file:
        file.write(word)
    while Path(path).exists():
        time.sleep(0.02)
    return word
