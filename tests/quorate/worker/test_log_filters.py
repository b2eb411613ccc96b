"""Tests that a job's log respects the filters of loggers, and that its capture can be off."""

import pytest
from observed_nodes import ObservedNode, StartProcess, ended

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

APP = """
import copy, logging, sys
from quorate import Context, Scheduler
from quorate.extend import log_event

app = Scheduler(name="shop")
seen = set()

def hide(record):
    text = record.getMessage()
    if "password" in text or (record.job, text) in seen:
        return False
    seen.add((record.job, text))
    record = copy.copy(record)
    record.msg, record.args = text.replace("4111-1111", "****"), ()
    if record.exc_info:
        record.exc_text = "(traceback)"
    return record

log = logging.getLogger("shop")
for name in ("shop", "quorate.task.thread", "quorate.task.process"):
    logging.getLogger(name).addFilter(hide)

def pay(ctx: Context) -> None:
    extra = {"job": ctx.job_id}
    log.warning("card %s", "4111-1111", extra=extra)
    log.warning("password x", extra=extra)
    log.error("declined", exc_info=ValueError("4111-1111"), extra=extra)
    log_event(ctx, "info", {"event": "of structlog"})
    ctx.logger.warning("own %s", "4111-1111", extra=extra)
    # At a disabled level, `logging` accepts the key "name", and no filter misses the key "job".
    ctx.logger.debug("quiet", extra={"name": "Ann"})
    ctx.logger.debug("repeated", extra=extra)
    ctx.logger.warning("repeated", extra=extra)
    ctx.logger.warning("password y", extra=extra)
    ctx.log("done")

app.task("thread")(pay)
app.task("process", kind="process")(pay)
"""
CAPTURED = ["WARNING card ****", "ERROR declined", "(traceback)", "INFO of structlog"]
EXPLICIT = ["WARNING own ****", "WARNING repeated", "done"]


@pytest.mark.parametrize(
    ("flags", "lines"), [([], CAPTURED + EXPLICIT), (["--no-log-capture"], EXPLICIT)]
)
async def test_a_log_has_only_what_the_filters_let_through(
    observed: ObservedNode, start_process: StartProcess, flags: list[str], lines: list[str]
) -> None:
    worker = await start_process(APP, *flags)
    for task in ("thread", "process"):
        job = await observed.finished(await observed.add(task))
        assert job["log"].splitlines() == lines
    worker.terminate()
    console = await ended(worker)
    assert [console.count(text) for text in ("card ****", "own ****", "quiet")] == [2, 2, 0]
