"""Two API keys debounce one job of a tenant, and the second key is then revoked."""

from quorate import Client
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


async def save_page(api_key: str, queue: str, version: int) -> None:
    async with Client(key=api_key) as client:
        await client.submit(
            "index", {"version": version}, queue=queue, key="page", on_conflict="after", delay=600
        )


@scenario(lists_jobs=False, last_queue=["red.default", "red.urgent"])
async def debounce(stage: Stage, last_queue: str) -> None:
    first = await stage.client.access.init()
    async with Client(key=first.key) as admin:
        await admin.access.create("lead", "admin", tenant="red")
        second = await admin.access.create("import", "submitter")
        await save_page(first.key, "red.default", 1)
        await save_page(second.key, "red.default", 2)
        await admin.access.revoke(second.id)
        await save_page(first.key, last_queue, 3)
        effect("waiting jobs", len([job async for job in admin.jobs.iterate()]))
