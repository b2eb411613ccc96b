"""Confirms the preview of a request that clones jobs."""

from cluster.actors.node_parts import NodeParts
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.submission import IdempotencyKey, earlier_result
from cluster.services.repairs.preview import Preview, RepairRequest, confirm_of
from quorate.wire.repairs import RepairPreview


async def confirmed_clones(
    node: NodeParts, preview: Preview, request: RepairRequest, key: IdempotencyKey
) -> RepairPreview:
    """A repeated request gets its first answer, even if its preview has changed since."""
    try:
        return preview.confirmed(confirm_of(request))
    except ProblemError:
        if await earlier_result(node, key) is None:
            raise
    return preview.answer()
