"""Whole tests with the test kit, and the start of a program. Other subjects run under `eager`."""

from bench.breadth import children
from bench.breadth.interfaces import Sdk
from bench.breadth.programs.one_task import add, app
from bench.breadth.subjects.functions import many_steps
from bench.breadth.workload import Interface, Run, Setup, expect, workload

BLOCKING = (Interface.BLOCKING,)


@workload("startup.declare", "process", {1: 3}, BLOCKING, setup=Setup.NO_SERVER)
async def declare(run: Run, sdk: Sdk) -> None:
    children.time_declaration(run, "one_task")


@workload("testing.eager", "test", {1: 20, 50: 3}, BLOCKING, setup=Setup.NO_SERVER)
async def eager_test(run: Run, sdk: Sdk) -> None:
    from quorate.testing import eager

    results = []
    with run.timed(run.count):
        for _ in range(run.count):
            with eager(app):
                results += [add.submit_sync(1, 2).result() for _ in range(run.size)]
    expect(results, [3] * run.size * run.count)


@workload("testing.submitted", "test", {1: 20, 50: 3}, BLOCKING, setup=Setup.NO_SERVER)
async def submitted_test(run: Run, sdk: Sdk) -> None:
    from quorate.testing import submitted

    names = []
    with run.timed(run.count):
        for _ in range(run.count):
            with submitted(app) as jobs:
                for _ in range(run.size):
                    add.submit_sync(1, 2)
                names += [job.name for job in jobs]
    expect(names, ["add"] * run.size * run.count)


@workload("testing.run-task", "test", {1: 200, 100: 10}, setup=Setup.NO_SERVER)
async def run_task_test(run: Run, sdk: Sdk) -> None:
    from quorate.testing import run_task

    with run.timed(run.count):
        results = [await run_task(many_steps, run.size) for _ in range(run.count)]
    expect(results, [sum(range(run.size))] * run.count)


@workload("testing.interruptions", "test", {1: 50, 20: 2}, setup=Setup.NO_SERVER)
async def interruptions_test(run: Run, sdk: Sdk) -> None:
    from quorate.testing import survives_interruptions

    with run.timed(run.count):
        results = [await survives_interruptions(many_steps, run.size) for _ in range(run.count)]
    expect(results, [sum(range(run.size))] * run.count)


@workload("testing.simulated", "test", {1: 1, 100: 1}, setup=Setup.NO_SERVER)
async def simulated_test(run: Run, sdk: Sdk) -> None:
    from quorate.testing import simulated

    with run.timed(1):
        async with simulated(app, seed=7) as world:
            for _ in range(run.size):
                await add.submit(1, 2)
            await world.settle()
            names = [job.name for job in world.jobs]
    expect(names, ["add"] * run.size)
