"""Tests that correct programs start and end without notices."""

import asyncio
import sys
from subprocess import PIPE

import pytest
from observed_nodes import ObservedNode, StartProcess, ended

pytestmark = pytest.mark.real

SCRIPT = """
import asyncio, sys
from quorate import Client, Scheduler

app = Scheduler(sys.argv[1], name="shop")

async def main():
    for client in (app, app, Client(sys.argv[1])):
        job = await client.submit("simulate")
        await job.status()

asyncio.run(main())
asyncio.run(main())
"""
APP = """
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task()
def ship() -> None: ...
"""


async def test_a_script_need_not_close_its_client(observed: ObservedNode) -> None:
    argv = [sys.executable, "-W", "always::ResourceWarning", "-c", SCRIPT, *observed.urls]
    assert await ended(await asyncio.create_subprocess_exec(*argv, stderr=PIPE)) == ""
    assert observed.submitted == 6


@pytest.mark.usefixtures("forked")
async def test_a_worker_names_its_built_in_tasks_beside_its_own(
    start_process: StartProcess,
) -> None:
    worker = await start_process(APP, "--command-queues", "ops")
    worker.terminate()
    log = await ended(worker)
    assert "tasks: ship; its queues: default; built-in tasks: command\n" in log
