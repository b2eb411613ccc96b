"""Celery's logger helpers. The job's log keeps what a task writes to any logger."""

from __future__ import annotations

import logging


def get_logger(name: str) -> logging.Logger:
    return logging.getLogger(name)


def get_task_logger(name: str) -> logging.Logger:
    """Returns a logger that inherits the level and the handlers of `celery.task`."""
    if name in ("celery", "celery.task"):
        raise RuntimeError(f"Logger name {name!r} is reserved!")
    logger, task_logger = logging.getLogger(name), logging.getLogger("celery.task")
    ancestor: logging.Logger | None = logger
    while ancestor is not None and ancestor is not task_logger:
        ancestor = ancestor.parent
    if ancestor is None and logger is not logging.getLogger():
        logger.parent = task_logger
    return logger
