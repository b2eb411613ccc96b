"""The built-in task `command`, sensors, secrets and follow-up jobs."""

import tempfile
from pathlib import Path

from bench.breadth.application import app, double, length
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import SDK, Run, expect, workload
from quorate import EndedJob, Secret, sensors


@workload("built-in.command", "job", {10: 30, 8000: 30})
async def command(run: Run, sdk: Sdk) -> None:
    """The size is the length of the command's output."""
    payload = {"command": f"printf %0{run.size}d 0"}
    outputs = []
    with run.timed(run.count):
        for _ in range(run.count):
            outputs.append(await (await app.submit("command", payload)).result())
    expect([output["stdout"] for output in outputs], ["0" * run.size] * run.count)


@app.task()
async def count_files(pattern: str) -> int:
    return len(await sensors.file(pattern).wait(timeout="1m"))


@workload("sensors.file", "job", {1: 50, 1000: 10})
async def file_sensor(run: Run, sdk: Sdk) -> None:
    with tempfile.TemporaryDirectory() as folder:
        for number in range(run.size):
            Path(folder, f"{number}.csv").touch()
        with run.timed(run.count):
            counts = [await sdk.result(count_files, f"{folder}/*.csv") for _ in range(run.count)]
    expect(counts, [run.size] * run.count)


@workload("secrets.argument", "job", {100: 60}, SDK)
async def secret(run: Run, sdk: Sdk) -> None:
    # The worker hides this value from then on, so it must differ from the other workloads' texts.
    await sdk(sdk.client.secrets.set(run.token, "s" * run.size, tasks=["length"]))
    with run.timed(run.count):
        lengths = [await sdk.result(length, Secret(run.token)) for _ in range(run.count)]
    expect(lengths, [run.size] * run.count)


@app.task()
async def read_output(job: EndedJob) -> int:
    return job.output


@workload("jobs.follow-up", "job", {10: 20, 500: 1})
async def follow_up(run: Run, sdk: Sdk) -> None:
    then = read_output.job(tags=[run.token])
    with run.timed(2 * run.count * run.size):
        for _ in range(run.count):
            await double.submit_many([1] * run.size, on_success=then)
        await sdk.drain()
    expect([job.output for job in await sdk.jobs(tag=run.token)], [2] * run.count * run.size)
