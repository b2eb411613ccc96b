"""Stores an application's declarations in the in-memory cluster, as a starting worker does."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..application import declared

if TYPE_CHECKING:
    from ..app import Scheduler
    from ..client import Client


async def declare(app: Scheduler, client: Client) -> None:
    """Declared schedules are left out, so that they never add jobs to an unrelated test."""
    for reaction in app.reactions:
        rule = reaction.rule()
        await client.rules.set(reaction.name, rule.event, rule.job, rule.when)
    await declared._bring_templates(app, client)
