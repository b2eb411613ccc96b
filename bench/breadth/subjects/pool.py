"""Workers that run their tasks in a pool of processes."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec import Raw
from msgspec.json import encode

from bench.breadth import children
from bench.breadth.interfaces import Cli
from bench.breadth.workload import Interface, Run, workload
from quorate import JobRequest


def _worker(run: Run, processes: int) -> list[str]:
    arguments = ["-m", "quorate", "worker", "bench.breadth.programs.pool_app:app"]
    return [*arguments, "--log-level=warning", f"--processes={processes}", f"--queues={run.token}"]


def _submit(run: Run, cli: Cli, name: str, arguments: Sequence[Any]) -> Callable[[], list[Any]]:
    requests = [
        JobRequest(name=name, payload=Raw(encode(each)), queue=run.token) for each in arguments
    ]
    jobs = cli.sdk.client.submit_many(requests)
    return lambda: [job.result() for job in jobs]


@workload("pool.start", "start", {8: 1}, [Interface.CLI])
async def start(run: Run, cli: Cli) -> None:
    children.time_pool_start(run, _worker(run, run.size), partial(_submit, run, cli))


@workload("pool.replacing", "job", {100: 400}, [Interface.CLI])
async def replacing(run: Run, cli: Cli) -> None:
    worker = [*_worker(run, children.REPLACING_PROCESSES), f"--process-jobs-max={run.size}"]
    children.time_pool_jobs(run, worker, partial(_submit, run, cli))
