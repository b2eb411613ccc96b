"""The same workloads on Celery. Each has the feature's name and the sizes of Quorate's workload."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from bench.breadth import children
from bench.breadth.workload import Interface, Run, expect, workload

CELERY = (Interface.CELERY,)


@workload("jobs.single", "job", {100: 100, 100_000: 50}, CELERY)
async def single(run: Run, tasks: Any) -> None:
    text = "x" * run.size
    with run.timed(run.count):
        lengths = [tasks.length.delay(text).get() for _ in range(run.count)]
    expect(lengths, [run.size] * run.count)


@workload("workflows.chain", "task", {2: 30, 20: 5}, CELERY)
async def chain(run: Run, tasks: Any) -> None:
    results = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            rest = [tasks.double.s() for _ in range(run.size - 1)]
            results.append(tasks.chain(tasks.double.s(1), *rest).delay().get())
    expect(results, [2**run.size] * run.count)


@workload("workflows.group", "task", {5: 20, 200: 1}, CELERY)
async def group(run: Run, tasks: Any) -> None:
    results = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            members = tasks.group(tasks.double.s(number) for number in range(run.size))
            results.append(tasks.chain(members, tasks.total.s()).delay().get())
    expect(results, [run.size * (run.size - 1)] * run.count)


@workload("testing.eager", "test", {1: 300, 50: 10}, CELERY)
async def eager(run: Run, tasks: Any) -> None:
    results = []
    with run.timed(run.count):
        for _ in range(run.count):
            tasks.app.conf.task_always_eager = True
            results += [tasks.double.delay(1).get() for _ in range(run.size)]
            tasks.app.conf.task_always_eager = False
    expect(results, [2] * run.size * run.count)


@workload("startup.declare", "process", {1: 3}, CELERY)
async def declare(run: Run, tasks: Any) -> None:
    children.time_declaration(run, "celery_one_task")


def _prefork_worker(run: Run, processes: int) -> list[str]:
    arguments = ["-m", "celery", "-A", "bench.breadth.programs.celery_app", "worker"]
    arguments += ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    return [*arguments, "-l", "warning", "-P", "prefork", "-c", str(processes), "-Q", run.token]


def _submit(run: Run, tasks: Any, name: str, arguments: Sequence[Any]) -> Callable[[], list[Any]]:
    task = getattr(tasks, name)
    return tasks.group(task.s(argument) for argument in arguments).apply_async(queue=run.token).get


@workload("pool.start", "start", {8: 1}, CELERY)
async def pool_start(run: Run, tasks: Any) -> None:
    children.time_pool_start(run, _prefork_worker(run, run.size), partial(_submit, run, tasks))


@workload("pool.replacing", "job", {100: 400}, CELERY)
async def pool_replacing(run: Run, tasks: Any) -> None:
    worker = _prefork_worker(run, children.REPLACING_PROCESSES)
    worker += ["--max-tasks-per-child", str(run.size)]
    children.time_pool_jobs(run, worker, partial(_submit, run, tasks))
