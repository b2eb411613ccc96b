"""The task that orders submit. Each run records its order and part."""

from chaos.live.outbox.plan import NOTES
from quorate import Context, Scheduler
from quorate.contrib.drill.worker_attempt_log import log_attempt_event

app = Scheduler(name="shipping")


@app.task()
async def ship(order: int, part: int, remark: str, ctx: Context) -> str:
    job = (ctx.job_id, ctx.attempt)
    log_attempt_event("begin", *job)
    log_attempt_event("end", *job, f"{order}.{part} {NOTES.index(remark)}")
    return "shipped"
