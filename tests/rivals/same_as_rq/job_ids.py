"""Reuses a job id on RQ, and the key that the migration page recommends instead on Quorate.

This program runs in the environment that has RQ. It writes what has run to report.json.
"""

import json
import os
from pathlib import Path

from redis import Redis
from rq import Queue, SimpleWorker

from quorate import Scheduler
from quorate.testing import eager

app = Scheduler(name="reminders")
REMINDERS = Path("reminders.txt")


def remind(text: str) -> None:
    with REMINDERS.open("a") as file:
        print(text, file=file)


def take_reminders() -> list[str]:
    texts = REMINDERS.read_text().splitlines()
    REMINDERS.unlink()
    return texts


def on_rq() -> list[str]:
    queue = Queue("reminders", connection=Redis.from_url(os.environ["SAMPLE_REDIS"]))
    function = f"{__spec__.name}.remind"
    queue.enqueue(function, "cancelled", job_id="order-7").cancel()
    for texts in (["submitted anew"], ["repeated"], ["superseded", "latest"]):
        for text in texts:
            queue.enqueue(function, text, job_id="order-7")
        SimpleWorker([queue], connection=queue.connection).work(burst=True)
    return take_reminders()


def on_quorate() -> list[str]:
    task = app.task()(remind).with_options(key="order-7", on_conflict="replace")
    with eager(app) as jobs:
        with jobs.held():
            task.submit_sync("cancelled").cancel()
        for texts in (["submitted anew"], ["repeated"], ["superseded", "latest"]):
            with jobs.held():
                handles = [task.submit_sync(text) for text in texts]
            handles[-1].result()
    return take_reminders()


if __name__ == "__main__":
    Path("report.json").write_text(json.dumps({"rq": on_rq(), "quorate": on_quorate()}))
