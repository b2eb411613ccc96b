"""Modelled on authentik: each directory source is synchronized in a job of its own.

A last step sums up the sources' reports. Version 2 adds an optional field to a report.
"""

from pydantic import BaseModel, computed_field

from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)
flow = app.workflow("directories")


class Report(BaseModel):
    users: int
    groups: set[str]
    if VERSION == 2:
        skipped: int = 0

    @computed_field
    @property
    def total(self) -> int:
        return self.users + len(self.groups)


@flow.task()
async def sources() -> list[str]:
    return ["staff", "students", "guests"]


@flow.task(each=sources, max_parallel=1, **OPTIONS)
async def synchronize(source: str) -> Report:
    if source == "students":
        await provider()
    effect(source, VERSION)
    return Report(users=len(source), groups={source})


@flow.task()
async def summarize(synchronize: list[Report]) -> int:
    effect("reports", synchronize)
    return sum(report.total for report in synchronize)


@scenario(incident=["dlq_replay", "deploy", "plan", "killed_worker"])
async def slow_source(stage: Stage, incident: str) -> None:
    run = await flow.submit()
    [job] = await stage.jobs()
    await undergo(stage, incident, job.id)
    effect("workflow", (await stage.client.workflows.get(run.id)).status)
