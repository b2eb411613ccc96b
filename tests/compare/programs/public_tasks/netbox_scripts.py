"""Modelled on NetBox: a script writes to its job's log, and submits its own next run.

Saving a script's form again replaces the waiting run.
"""

import logging
from datetime import timedelta
from ipaddress import IPv4Network

from quorate import Context
from tests.compare.incidents import OPTIONS, blocking_provider, provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()
logger = logging.getLogger("inventory.scripts")
logger.setLevel(logging.DEBUG)


@app.task(**OPTIONS)
def audit(prefix: IPv4Network, ctx: Context, commit: bool = False) -> int:
    logger.debug("audit: reading %s", prefix)
    ctx.log(f"audit: commit={commit}")
    try:
        blocking_provider()
    except ConnectionError:
        logger.exception("audit: no answer")
        raise
    logger.warning("audit: %(share)d%% used", {"share": 90}, extra={"site": "ams"})
    return prefix.num_addresses


@app.task(**OPTIONS)
async def housekeeping(runs_left: int, interval: timedelta) -> None:
    effect("housekeeping", runs_left, interval)
    if runs_left:
        await housekeeping.submit(
            runs_left - 1, interval, delay=interval, key="site", on_conflict="after"
        )
    await provider()


@scenario(incident=["nothing", "automatic_retry", "jobs_change", "jobs_cancel"])
async def job_log(stage: Stage, incident: str) -> None:
    job = await audit.submit(IPv4Network("192.0.2.0/28"))
    await undergo(stage, incident, job.id, commit=True)
    shown = await stage.command("jobs logs", job.id)
    for text in ("reading 192.0.2.0/28", "commit=True", "no answer", "90% used"):
        effect(f"log lines with {text}", shown.output.count(f"audit: {text}"))


@scenario(incident=["nothing", "automatic_retry", "killed_worker", "killed_node"])
async def recurrence(stage: Stage, incident: str) -> None:
    await housekeeping.submit(9, timedelta(hours=1), key="site", delay="1h")
    job = await housekeeping.submit(2, timedelta(seconds=8), key="site", on_conflict="replace")
    await undergo(stage, incident, job.id)
