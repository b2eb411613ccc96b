"""loguru with sinks from the import. One sink has a queue and a thread of its own."""

from loguru import logger

from ..declaration import sample

logger.remove()
logger.configure(extra={"service": "shop", "order": None})
FORMAT = "{level} {extra[service]} {extra[order]} {message}"
logger.add("shop.log", format=FORMAT)
logger.add("queued.log", format=FORMAT, enqueue=True)


@sample(args=(7,))
def log_with_context(folder: str, order: int) -> None:
    with logger.contextualize(order=order):
        logger.info("confirmed")
    logger.warning("done")
    logger.complete()
