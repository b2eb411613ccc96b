"""The application of the workers with a process pool."""

import os

from bench.breadth.programs import pool_tasks
from quorate import Scheduler

# Each worker has an application and a queue of its own, so that no job goes to a dead worker.
NAME = os.environ["BREADTH_POOL"]
app = Scheduler(name=NAME)
app.task(name="meet", queue=NAME)(pool_tasks.meet)
app.task(name="process_id", queue=NAME)(pool_tasks.process_id)
