"""Chains, groups and declared workflows. The size is the number of tasks or items."""

from bench.breadth.application import app, double
from bench.breadth.interfaces import Cli, Http, Sdk
from bench.breadth.workload import SDK_AND_KIT, Interface, Run, Setup, expect, workload
from quorate import EndedJob, NonRetryable, Results

RESULT_CHARACTERS = 50_000  # just below the default limit of an output

flow = app.workflow("fan-out")


@flow.task()
async def numbers(count: int) -> list[int]:
    return list(range(count))


@flow.task(each=numbers)
async def twice(number: int) -> int:
    return 2 * number


@flow.task()
async def summed(twice: list[int]) -> int:
    return sum(twice)


final_flow = app.workflow("final-fan-out")
stream_flow = app.workflow("large-fan-in")


@final_flow.task()
async def widths(count: int, width: int) -> list[int]:
    return [width] * count


@final_flow.task(each=widths)
async def filled(width: int) -> str:
    return "x" * width


@stream_flow.task()
async def pages(count: int) -> list[int]:
    return list(range(count))


@stream_flow.task(each=pages)
async def rendered(page: int) -> str:
    return "x" * RESULT_CHARACTERS


@stream_flow.task()
async def characters(rendered: Results[str]) -> int:
    return sum([len(text) async for text in rendered])


@app.task()
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@workload("workflows.chain", "task", {2: 40, 20: 8}, SDK_AND_KIT, also_on=[Setup.THREE_NODES])
async def chain(run: Run, sdk: Sdk) -> None:
    rest = [double] * (run.size - 1)
    with run.timed(run.count * run.size):
        results = [await sdk.result(app.chain(double.job(1), *rest)) for _ in range(run.count)]
    expect(results, [2**run.size] * run.count)


@workload("workflows.chain", "task", {2: 40, 20: 8}, [Interface.HTTP])
async def chain_over_http(run: Run, http: Http) -> None:
    steps = [{"id": "s0", "name": "double", "payload": 1}]
    for number in range(1, run.size):
        earlier = f"s{number - 1}"
        step = {"id": f"s{number}", "name": "double", "payload": {"$output": earlier}}
        steps.append(step | {"after": [{"step": earlier}]})
    statuses = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            made = http.post("/v1/workflows", {"name": "chain", "steps": steps})
            statuses.append(http.get(f"/v1/workflows/{made['id']}?wait=30s")["status"])
    expect(statuses, ["completed"] * run.count)


@workload("workflows.group", "task", {5: 25, 200: 2}, SDK_AND_KIT)
async def group(run: Run, sdk: Sdk) -> None:
    results = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            members = app.group(*(double.job(number) for number in range(run.size)))
            results.append(await sdk.result(app.chain(members, total)))
    expect(results, [run.size * (run.size - 1)] * run.count)


@workload("workflows.fan-out", "item", {5: 20, 500: 1}, SDK_AND_KIT, also_on=[Setup.THREE_NODES])
async def fan_out(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count * run.size):
        results = [await sdk.result(flow, run.size) for _ in range(run.count)]
    expect(results, [run.size * (run.size - 1)] * run.count)


@workload("workflows.large-fan-in", "item", {50: 4, 500: 1})
async def large_fan_in(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count * run.size):
        results = [await sdk.result(stream_flow, run.size) for _ in range(run.count)]
    expect(results, [run.size * RESULT_CHARACTERS] * run.count)


def _declare_final_list(feature: str, width: int, counts: dict[int, int]) -> None:
    @workload(feature, "item", counts)
    async def final_list(run: Run, sdk: Sdk) -> None:
        """The workflow ends with a fan-out, so its result is the list of the items' results."""
        with run.timed(run.count * run.size):
            results = [await sdk.result(final_flow, run.size, width) for _ in range(run.count)]
        expect(results, [["x" * width] * run.size] * run.count)


_declare_final_list("workflows.final-list", 10, {5: 20, 2000: 1})
_declare_final_list("workflows.large-final-list", RESULT_CHARACTERS, {50: 4, 500: 1})


@workload("workflows.show", "command", {1000: 2}, [Interface.CLI])
async def show(run: Run, cli: Cli) -> None:
    workflow = await cli.sdk.submit(flow, run.size)
    workflow.result()
    with run.timed(run.count):
        views = [cli("workflows", "show", workflow.id) for _ in range(run.count)]
    expect([view["status"] for (view,) in views], ["completed"] * run.count)


@workload("workflows.failure-handler", "step", {2: 20, 50: 2}, SDK_AND_KIT)
async def failure_handler(run: Run, sdk: Sdk) -> None:
    """All steps fail, and the handler counts them."""
    failing = app.workflow(f"failing-{run.token}")
    for number in range(run.size):
        failing.add(refuse, f"step{number}")
    failing.on_failure(count_failures)
    counts = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            started = await sdk.submit(failing)
            view = await sdk(started.wait())
            counts.append((await sdk(sdk.client.jobs.get(view.steps[-1].job_id))).output)
    expect(counts, [run.size] * run.count)


@app.task(max_retries=0)
async def refuse() -> None:
    raise NonRetryable("refused")


@app.task()
async def count_failures(failures: dict[str, EndedJob]) -> int:
    return len(failures)
