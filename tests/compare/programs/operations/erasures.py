"""Programs that erase a person, and rely on what stays."""

from quorate import Context
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()
flow = app.workflow("check")
ANN = {"user": "ann"}


@app.task()
async def invoice(total: int) -> None:
    effect("invoiced", total)


@app.task()
async def order(ctx: Context, total: int) -> None:
    await invoice.submit(total)


@flow.task()
async def is_allowed() -> bool:
    return True


@scenario()
async def unmarked_child_stays(stage: Stage) -> None:
    await stage.start_worker()
    await stage.client.submit("order", {"total": 5}, metadata=ANN)
    await stage.settle()
    answer = await stage.client.jobs.erase(metadata=ANN)
    effect("erased", answer.complete, len(answer.jobs), answer.left)
    effect("metadata", [each.metadata for each in await stage.jobs()])


@scenario()
async def nothing_matches(stage: Stage) -> None:
    answer = await stage.client.jobs.erase(metadata=ANN)
    effect("erased", answer.complete, answer.erasure, len(await stage.client.jobs.erasures()))
    status = await stage.client.members.wait_scrubbed(60)
    effect("proof", status.clean_to, status.last_erasure)


@scenario(is_erased=[False, True])
async def repeated_workflow(stage: Stage, is_erased: bool) -> None:
    await stage.start_worker()
    run = await flow.submit(key="k", metadata=ANN, client=stage.client)
    await run.result()
    if is_erased:
        await stage.client.jobs.erase(metadata=ANN)
    run = await flow.submit(key="k", client=stage.client)
    with stage.may_refuse("result"):
        effect("result", await run.result())


@scenario()
async def rerun_with_a_graph(stage: Stage) -> None:
    await stage.start_worker()
    run = await flow.submit(metadata=ANN, client=stage.client)
    await run.result()
    await run.rerun("is_allowed", graph=flow.definition())
    await run.result()
    effect("marked jobs", len(await stage.jobs(metadata=ANN)))
