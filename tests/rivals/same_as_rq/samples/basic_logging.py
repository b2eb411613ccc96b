"""The module configures the root logger at import."""

import logging

from ..declaration import sample

logging.basicConfig(filename="audit.log", level=logging.INFO, format="%(levelname)s %(message)s")
# Each queue has records of its own, which are not the subject here.
for handler in logging.getLogger().handlers:
    if isinstance(handler, logging.FileHandler):
        handler.addFilter(logging.Filter("shop"))


@sample(args=(7,))
def log_a_refund(folder: str, order: int) -> None:
    logging.getLogger("shop").debug("checking order %d", order)
    logging.getLogger("shop").info("refunded order %d", order)
