"""`quorate worker` runs the tasks of another framework through the hooks of `quorate.extend`."""

from typing import Any

import pytest

from quorate import JobFailed, Scheduler
from quorate.wire.parsing.size_limits import NO_TIMEOUT_SECONDS

pytestmark = pytest.mark.real

FRAMEWORK = """
import os, time
from quorate import extend

prepared_in = []

class Adapter(extend.FrameworkScheduler):
    def prepare_worker(self, flags):
        prepared_in.append(os.getpid())
        self.worker_defaults = extend.WorkerDefaults(processes=1)

scheduler = Adapter(name="shop")

@scheduler.task()
def processes():
    return [prepared_in, os.getpid()]

@scheduler.task()
def crash():
    os._exit(1)

@scheduler.task()
def hang():
    time.sleep(600)

crash.repeats = hang.repeats = ()
hang.fallback_timeout = 0.1

class Framework:
    def __quorate_scheduler__(self, module):
        return scheduler

app = Framework()
"""


async def test_the_hook_sets_the_worker_defaults_and_runs_in_no_pool_process(
    app: Scheduler, start_process: Any
) -> None:
    worker = await start_process(FRAMEWORK)
    prepared_in, pid = await (await app.submit("processes")).result(60)
    assert prepared_in == []
    assert pid != worker.pid


@pytest.mark.parametrize("task", ["crash", "hang"])
async def test_a_task_that_repeats_no_interruption_runs_once(
    app: Scheduler, start_process: Any, task: str
) -> None:
    await start_process(FRAMEWORK)
    await (await app.submit("processes")).result(60)  # Now a process is ready.
    handle = await app.submit(task, max_retries=3, timeout=NO_TIMEOUT_SECONDS)
    with pytest.raises(JobFailed):
        await handle.result(60)
    assert (await handle.job()).attempt == 1
