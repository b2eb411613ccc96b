"""What one job per call costs a blocking producer and the node's edge, in bytecode instructions.

The workload is that of a web application: five tasks, payloads that all differ, an API key, a queue
limit, declared options and an idempotency key for each call.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Any

import pytest
from budget_checks import overruns
from budget_table import ONE_JOB_PER_CALL_STEPS
from steps import Steps

from cluster.consensus.log import disk_writer_thread
from quorate import Client, Scheduler
from quorate.testing import local_node
from tests.own_process import in_own_process
from tests.stopped_clock import StoppedClock, stopped_clock

pytestmark = pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="counts are those of 3.11")

CALLS = 10
EDGE = ("cluster/api/", "proposals/quota_reservations", "proposals/result_waiters")


async def measure(clock: StoppedClock) -> dict[str, tuple[int, Steps]]:
    """The cheapest call of each kind. The node runs in this thread, the producer in another."""
    found: dict[str, tuple[int, Steps]] = {}

    async def count(name: str, call: Callable[[], Any]) -> Any:
        producer, node = Steps(), Steps()

        def counted() -> Any:
            with producer.counting():
                return call()

        with node.counting():
            result = await asyncio.to_thread(counted)
        for who, total, steps in (
            ("producer", producer.total, producer),
            ("edge", node.within(*EDGE), node),
        ):
            if total < found.get(f"{who}: {name}", (sys.maxsize,))[0]:
                found[f"{who}: {name}"] = total, steps
        return result

    def order(number: int, text: str) -> None: ...

    node = local_node(feature_level_delay_seconds=0, loop_stall_warn_ms=0)
    async with clock.stopped_inside(node) as url:
        async with Client(url, follow_members=False) as anybody:
            key = (await anybody.transport.json("POST", "/v1/access/init", {}))["key"]
        app = Scheduler(url, key=key, retry_seconds=30)
        tasks = [app.task(f"t{n}")(order) for n in range(5)]
        declared = {"queues": ["default"], "tasks": {t.name: {"max_retries": 9} for t in tasks}}
        await app.client.transport.json("POST", "/v1/tasks", declared)
        await app.client.transport.json("PATCH", "/v1/queues/default", {"jobs_max": 1_000})
        for n in range(CALLS):
            task = tasks[n % 5]
            job = await count("submit", lambda: task.submit_sync(n, "x" * (150 + n)))  # noqa: B023
            await app.client.jobs.cancel(job.id)
            await count("result", job.wait)
        await app.close()
    return found


@pytest.mark.real
@pytest.mark.slow
@in_own_process
def test_one_job_per_call_stays_within_its_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_writer_thread, "BLOCKING_WAIT_S", 3_600)  # A disk may be slow.
    with stopped_clock() as clock:
        found = asyncio.run(measure(clock))
    measured = {name: float(total) for name, (total, _) in found.items()}
    print(measured)
    grown = overruns(measured, ONE_JOB_PER_CALL_STEPS)
    assert grown == {}, {name: found[name][1].dearest(20) for name in grown}
