"""Selects the jobs of a bulk request, by ids or by a filter, up to IDS_MAX."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from cluster.actors.services_for_api import Services
from cluster.api.access.queue_scope import hide_others, only_own
from cluster.api.jobs.lookup_and_listing import (
    DEAD_STATUSES,
    dead_ids,
    job_id_of,
    kinds_of,
    live_ids,
)
from cluster.api.jobs.write_route_helpers import PART_JOBS
from cluster.machine import views
from cluster.machine.views import JobFilter
from quorate.wire.bulk_operations import IDS_MAX


class Selection(NamedTuple):
    """The jobs that a bulk request acts on. `more` is true if further jobs match the filter."""

    ids: Sequence[int | None]  # None where the input is not a valid id
    shown: list[str]  # the ids as the client sent them
    more: bool = False

    def valid(self) -> list[int]:
        return [job_id for job_id in self.ids if job_id is not None]


def by_ids(ids: Sequence[str | int]) -> Selection:
    return Selection([job_id_of(i) for i in ids], [str(i) for i in ids])


def seen_by_ids(services: Services, ids: Sequence[str | int]) -> Selection:
    """Selects jobs by id, and treats jobs that the caller may not see as invalid ids."""
    chosen = by_ids(ids)
    return chosen._replace(ids=hide_others(services, chosen.ids))


async def live_by_filter(services: Services, wanted: JobFilter) -> Selection:
    """Selects the unfinished jobs that match a filter, in parts so as not to block the loop."""
    wanted, last_id = only_own(wanted), 0
    kinds = await kinds_of(services, wanted)
    ids: list[int] = []
    while len(ids) <= IDS_MAX:
        part = await live_ids(services, wanted, kinds, last_id, IDS_MAX + 1)
        for start in range(0, len(part), PART_JOBS):
            some = part[start : start + PART_JOBS]
            ids += views.still_fitting(services.raft.state, some, wanted)
            await asyncio.sleep(0)
        if len(part) <= IDS_MAX:
            break
        last_id = part[-1]
    return _first(ids)


async def dead_by_filter(services: Services, wanted: JobFilter) -> Selection:
    """Selects the dead letters that match a filter."""
    wanted = only_own(wanted)
    if wanted.status not in DEAD_STATUSES:
        return _first([])
    return _first(await dead_ids(services, wanted, 0, IDS_MAX + 1))


def _first(ids: list[int]) -> Selection:
    chosen = ids[:IDS_MAX]
    return Selection(chosen, [str(i) for i in chosen], len(ids) > IDS_MAX)
