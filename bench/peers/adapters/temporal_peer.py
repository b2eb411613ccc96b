"""Temporal's development server. Each step is an activity, which the server records as it ends.

Local activities would be faster, but the results of several are saved together, so a crash would
run completed steps again. The other peers save each step before the next one starts.
"""

from __future__ import annotations

import sys
from datetime import timedelta

import kit
import uvloop
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "peers"
TIMEOUT = timedelta(seconds=kit.RESULT_S)


@activity.defn
async def step(number: int, index: int) -> int:
    return kit.step(number, index)


@workflow.defn
class TenSteps:
    @workflow.run
    async def run(self, number: int) -> int:
        total = 0
        for index in range(kit.STEPS):
            total += await workflow.execute_activity(
                step, args=(number, index), start_to_close_timeout=TIMEOUT
            )
        return total


async def main() -> None:
    client = await Client.connect(kit.URL)
    if sys.argv[1:] == ["work"]:
        await Worker(
            client,
            task_queue=QUEUE,
            workflows=[TenSteps],
            activities=[step],
            workflow_runner=UnsandboxedWorkflowRunner(),
        ).run()
    else:
        await kit.run_functions(
            lambda number: client.execute_workflow(
                TenSteps.run, number, id=str(number), task_queue=QUEUE
            )
        )


if __name__ == "__main__":
    uvloop.run(main())
