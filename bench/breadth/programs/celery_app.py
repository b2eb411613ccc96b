"""The tasks of the workloads on Celery, with Redis as the broker and the result backend."""

import os

from celery import Celery, chain, group

from bench.breadth.programs import pool_tasks

__all__ = ["chain", "group"]

app = Celery("breadth", broker=os.environ["BREADTH_REDIS"], backend=os.environ["BREADTH_REDIS"])
app.conf.broker_connection_retry_on_startup = True
app.conf.worker_prefetch_multiplier = 100
meet = app.task(name="meet")(pool_tasks.meet)
process_id = app.task(name="process_id")(pool_tasks.process_id)


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


@app.task(name="length")
def length(text: str) -> int:
    return len(text)


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)
