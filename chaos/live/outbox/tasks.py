"""The task that orders submit. Each run records its order and part."""

from __future__ import annotations

from chaos.live.outbox.plan import NOTES
from quorate import Context, Scheduler
from quorate.drill.journal import note

app = Scheduler()


@app.task()
async def ship(order: int, part: int, remark: str, ctx: Context) -> str:
    job = (ctx.job_id, ctx.attempt)
    note("begin", *job)
    note("end", *job, f"{order}.{part} {NOTES.index(remark)}")
    return "shipped"
