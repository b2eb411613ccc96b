"""A job logs through `ctx.logger`, with and without a filter."""

import logging

from quorate import Context
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task(max_retries=0)
async def import_file(name: str, ctx: Context) -> None:
    ctx.logger.debug("opening %s", name)
    ctx.logger.warning("%s is empty", name, extra={"rows": 0})


@scenario(has_filter=[False, True])
async def context_logger(stage: Stage, has_filter: bool) -> None:
    if has_filter:
        logging.getLogger("quorate.task.import_file").addFilter(lambda record: True)
    await stage.start_worker()
    job = await import_file.submit("users.csv")
    await stage.settle()
    effect("log", *(each.text for each in await stage.client.jobs.logs(job.id)))


@app.task(max_retries=0)
async def charge(debug_extra: dict[str, str], ctx: Context) -> None:
    ctx.logger.debug("charging", extra=debug_extra)
    ctx.logger.warning("charged", extra={"customer": "ann"})
    effect("charges", "ann")


@scenario(key=["customer", "order", "name"])
async def disabled_call(stage: Stage, key: str) -> None:
    """The filter needs the key "customer", and `logging` reserves the key "name"."""
    logging.getLogger("quorate.task.charge").addFilter(lambda record: record.customer != "test")
    await stage.start_worker()
    await charge.submit({key: "ann"})
    await stage.settle()


@app.task(max_retries=0)
async def poll(ctx: Context) -> None:
    ctx.logger.debug("no answer")
    ctx.logger.warning("no answer")


class WithoutRepeats(logging.Filter):
    last = ""

    def filter(self, record: logging.LogRecord) -> bool:
        effect("filtered", record.levelname)
        previous, self.last = self.last, record.getMessage()
        return previous != self.last


@scenario()
async def deduplicating_filter(stage: Stage) -> None:
    logging.getLogger("quorate.task.poll").addFilter(WithoutRepeats())
    await stage.start_worker()
    job = await poll.submit()
    await stage.settle()
    effect("log", *(each.text for each in await stage.client.jobs.logs(job.id)))
