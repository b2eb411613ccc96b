"""structlog on top of `logging`, with a context that the module binds at import."""

import logging

import structlog

from ..declaration import sample

AUDIT = logging.getLogger("audit")
AUDIT.addHandler(logging.FileHandler("audit.jsonl"))
AUDIT.setLevel(logging.DEBUG)
structlog.configure(
    processors=[
        structlog.contextvars.merge_contextvars,
        structlog.processors.JSONRenderer(sort_keys=True),
    ],
    logger_factory=structlog.stdlib.LoggerFactory(),
)
structlog.contextvars.bind_contextvars(service="shop")


@sample(args=(7,))
def log_an_event(folder: str, order: int) -> None:
    with structlog.contextvars.bound_contextvars(order=order):
        structlog.get_logger("audit").debug("confirmed")
