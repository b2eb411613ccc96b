"""The application of the workers with a process pool."""

import os

from bench.breadth.programs import pool_tasks
from quorate import Scheduler

# Each worker has an application and a queue of its own, so that no job goes to a dead worker.
NAME = os.environ["BREADTH_POOL"]
app = Scheduler(name=NAME)


@app.task(queue=NAME)
def meet(folder: str) -> int:
    return pool_tasks.meet(folder)


@app.task(queue=NAME)
def process_id(number: int) -> list[int]:
    return pool_tasks.process_id(number)
