"""Tests that a job's log respects the application's filters, and that its capture can be off."""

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


HANDLERS = """
import copy, logging, logging.config
from django.conf import settings
from django.utils.log import RequireDebugTrue
from quorate import Context, Scheduler

app = Scheduler(name="shop")
settings.configure(DEBUG=False)

def in_place(record):
    record.msg, record.args = record.getMessage().replace("4111-1111", "****"), ()
    return "password" not in record.msg

def on_copy(record):
    record = copy.copy(record)
    return in_place(record) and record

def handler(*filters, level="DEBUG"):
    return {"class": "logging.StreamHandler", "filters": filters, "level": level}

def logger(*handlers):
    return {"handlers": handlers, "propagate": False, "level": "INFO"}

logging.config.dictConfig({
    "version": 1,
    "handlers": {
        "in_place": handler(in_place),
        "on_copy": handler(on_copy),
        "errors": handler(in_place, level="ERROR"),
        "debug": handler(RequireDebugTrue(), in_place),
        "nothing": handler(lambda record: False),
        "null": {"class": "logging.NullHandler"},
    },
    "loggers": {
        "in_place": logger("in_place", "null"),
        "on_copy": logger("nothing", "on_copy"),
        "errors": logger("errors"),
        "debug": logger("debug"),
        "quorate.task": logger("on_copy"),
    },
})

def pay(ctx: Context) -> None:
    for log in (*map(logging.getLogger, ("in_place", "on_copy", "errors", "debug")), ctx.logger):
        log.warning("card %s", "4111-1111")
        log.warning("password x")

app.task("thread")(pay)
app.task("process", kind="process")(pay)
"""


async def test_a_log_has_only_what_the_filters_of_handlers_let_through(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    pytest.importorskip("django")
    await start_process(HANDLERS)
    for task in ("thread", "process"):
        job = await observed.finished(await observed.add(task))
        assert job["log"].splitlines() == ["WARNING card ****"] * 5


LIBRARIES = """
import inspect, logging, sys
import structlog
from loguru import logger
from quorate import Scheduler
from quorate.integrations.logging import job_fields

app = Scheduler(name="shop")

class InterceptHandler(logging.Handler):
    def emit(self, record):
        frame, depth = inspect.currentframe(), 0
        while frame and (depth == 0 or frame.f_code.co_filename == logging.__file__):
            frame, depth = frame.f_back, depth + 1
        logger.opt(depth=depth).info("searched " + record.getMessage())
        logger.opt(depth=6).info("counted " + record.getMessage())

def mask_record(record):
    record.msg = record.msg.replace("4111-1111", "****")
    return True

def mask_event(_, method, event):
    if "password" in event:
        raise structlog.DropEvent
    return {**event, "card": "****"}

logger.configure(handlers=[{"sink": sys.stderr, "format": "{function}: {message}"}])
handler = InterceptHandler()
handler.addFilter(mask_record)
logging.getLogger("shop").addHandler(handler)
structlog.configure([job_fields, mask_event, structlog.dev.ConsoleRenderer()])

@app.task()
def pay() -> None:
    logging.getLogger("shop").warning("card 4111-1111")
    for _ in range(2):
        structlog.get_logger().info("paid", card="4111-1111")
    structlog.get_logger().info("signed in", password="x")
"""


async def test_loguru_finds_the_caller_and_the_processors_of_structlog_apply(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    pytest.importorskip("loguru")
    pytest.importorskip("structlog")
    worker = await start_process(LIBRARIES)
    job = await observed.finished(await observed.add("pay"))
    assert job["log"].splitlines() == ["WARNING card ****", *["INFO paid card='****'"] * 2]
    worker.terminate()
    console = await ended(worker)
    assert "pay: searched card ****" in console
    assert "pay: counted card ****" in console


PROPAGATING = """
import logging
from quorate import Scheduler

app = Scheduler(name="shop")

def hide(record):
    record.msg = record.msg.replace("4111-1111", "****")
    return "password" not in record.msg

handler = logging.StreamHandler()
handler.setLevel(logging.ERROR)
handler.addFilter(hide)
logging.getLogger("shop").addHandler(handler)

@app.task()
def pay() -> None:
    logging.getLogger("shop").error("password x")
    logging.getLogger("shop").warning("card 4111-1111")
"""


async def test_the_handler_of_the_worker_does_not_overrule_that_of_a_named_logger(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    await start_process(PROPAGATING)
    job = await observed.finished(await observed.add("pay"))
    assert job["log"].splitlines() == ["WARNING card ****"]
