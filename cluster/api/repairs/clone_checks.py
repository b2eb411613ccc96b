"""Confirms the preview of a request that clones jobs."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.api.errors import ProblemError
from cluster.api.jobs.write_route_helpers import IdempotencyKey, earlier_result
from cluster.api.repairs.preview import Preview, RepairRequest, confirm_of
from quorate.wire.repairs import RepairPreview


async def confirmed_clones(
    services: Services, preview: Preview, request: RepairRequest, key: IdempotencyKey
) -> RepairPreview:
    """A repeated request gets its first answer, even if its preview has changed since."""
    try:
        return preview.confirmed(confirm_of(request))
    except ProblemError:
        if await earlier_result(services, key) is None:
            raise
    return preview.answer()
