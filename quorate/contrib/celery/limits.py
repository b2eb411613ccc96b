"""`rate_limit`: in Celery one of each worker, here one of the whole cluster."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from ...errors import QuorateError

if TYPE_CHECKING:
    from .app import Celery

logger = logging.getLogger("quorate.celery")


def rate_text(rate: Any) -> str | None:
    """`10/m` as it is; a number is for each second; None and 0: no limit."""
    if not rate:
        return None
    return str(rate) if "/" in str(rate) else f"{rate}/s"


async def store(app: Celery) -> None:
    """Brings the limits of all tasks to the cluster, and says once that they mean more there."""
    if app.conf.worker_disable_rate_limits:
        return
    wanted = {
        name: rate
        for name, task in app.tasks.items()
        if (rate := rate_text(task.rate_limit or app.conf.task_default_rate_limit))
    }
    names, stored = app.scheduler.client.task_names, []
    for name, rate in wanted.items():
        try:
            await names.change(name, rate=rate)
            stored.append(f"{name} ({rate})")
        except QuorateError as error:
            told = (
                "the rate_limit of %s is not stored: %s. `quorate tasks limit %s --rate %s` does it"
            )
            logger.error(told, name, error, name, rate)
    if stored:
        told = ", ".join(stored)
        logger.warning("rate_limit counts for all workers together, not for each: %s", told)
