"""Stores each task's `rate_limit`. It applies to the whole cluster, and not to each worker."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from ...errors import QuorateError

if TYPE_CHECKING:
    from .app import Celery

logger = logging.getLogger("quorate.celery")


def rate_text(rate: Any) -> str | None:
    """Returns a rate such as `10/m`. A number is per second, and None or 0 means no limit."""
    if not rate:
        return None
    return str(rate) if "/" in str(rate) else f"{rate}/s"


async def store(app: Celery) -> None:
    """Stores the rate limits in the cluster, and warns that all workers share them."""
    if app.conf.worker_disable_rate_limits:
        return
    rates = {
        name: rate
        for name, task in app.tasks.items()
        if (rate := rate_text(task.rate_limit or app.conf.task_default_rate_limit))
    }
    task_names_api, stored = app.scheduler.client.task_names, []
    for name, rate in rates.items():
        try:
            await task_names_api.change(name, rate=rate)
            stored.append(f"{name} ({rate})")
        except QuorateError as error:
            text = (
                "the rate_limit of %s could not be stored: %s. Set it with `quorate "
                "tasks limit %s --rate %s`"
            )
            logger.error(text, name, error, name, rate)
    if stored:
        text = ", ".join(stored)
        logger.warning(
            "unlike in Celery, rate_limit counts for all workers together, not for each: %s", text
        )
