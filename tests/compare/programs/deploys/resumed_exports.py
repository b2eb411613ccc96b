"""A deploy interrupts an export, which resumes from its checkpoint on the next release."""

import asyncio
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from quorate import Context
from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
ROWS = range(12)
PAGE_SIZE = setting("page_size", 2)


class Export(BaseModel):
    table: str
    file_id: UUID = Field(default_factory=uuid4)
    page_size: int = PAGE_SIZE


async def write_pages(ctx: Context, file_id: UUID, page_size: int) -> None:
    for page in range(ctx.last_checkpoint or 0, len(ROWS) // page_size):
        if page == 2 and not flag("halfway"):
            set_flag("halfway")
            await asyncio.sleep(60)
        start = page * page_size
        effect("rows", str(file_id), *ROWS[start : start + page_size])
        ctx.checkpoint(page + 1)


@app.task()
async def export_table(export: Export, ctx: Context) -> None:
    await write_pages(ctx, export.file_id, export.page_size)


@app.task()
async def export_in_pages(export: Export, ctx: Context, page_size: int = PAGE_SIZE) -> None:
    await write_pages(ctx, export.file_id, page_size)


@scenario(default_of=["field", "parameter"], next_size=[2, 4])
async def next_release(stage: Stage, default_of: str, next_size: int) -> None:
    await stage.start_worker(release="v1")
    task = "export_table" if default_of == "field" else "export_in_pages"
    await stage.client.submit(task, {"export": {"table": "orders"}})
    await stage.until(lambda: flag("halfway"))
    await stage.replace_workers({"page_size": next_size}, release="v2")
    await stage.settle()
