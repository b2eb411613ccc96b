"""The tasks of a scenario's workers. Each run records its start, its end and its outcome."""

import asyncio

from quorate import Context, Scheduler
from quorate.contrib.drill.worker_attempt_log import log_attempt_event

app = Scheduler(name="chaos")
WORK_S = 0.005
OVERTIME_S = 2.5  # longer than the timeout that clients set for these jobs
LINGER_S = 1.0
LINGER_AGAIN_S = 4.0


async def _run(ctx: Context, seconds: float, fails: bool = False) -> str:
    """The output names the attempt, so that a result can be traced to the run that made it."""
    run = (ctx.job_id, ctx.attempt)
    log_attempt_event("begin", *run)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        log_attempt_event("end", *run, "stopped")
        raise
    log_attempt_event("end", *run, "fails" if fails else "completes")
    if fails:
        raise ConnectionError(f"attempt {ctx.attempt} fails")
    return f"by {ctx.attempt}"


@app.task()
async def work(payload: str | None, ctx: Context) -> str:
    return await _run(ctx, WORK_S)


@app.task()
async def nothing(payload: str) -> None:
    """Records nothing, for rates at which recording would dominate the load."""


@app.task()
async def stumble(payload: str, ctx: Context) -> str:
    """Fails in its first attempt."""
    return await _run(ctx, WORK_S, fails=ctx.attempt == 1)


@app.task()
async def doomed(payload: str, ctx: Context) -> str:
    return await _run(ctx, WORK_S, fails=True)


@app.task()
async def overtime(payload: str, ctx: Context) -> str:
    """Exceeds its timeout in the first attempt."""
    return await _run(ctx, OVERTIME_S if ctx.attempt == 1 else WORK_S)


@app.task()
async def linger(payload: str, ctx: Context) -> str:
    """Runs long enough to be cancelled or to lose its worker. Later attempts take longer, so that a
    stale result arrives while another attempt is running."""
    return await _run(ctx, LINGER_S if ctx.attempt == 1 else LINGER_AGAIN_S)
