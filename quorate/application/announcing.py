"""Announces the version of a named application to the cluster."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from ..clients.manifests_for_older_nodes import has_contracts, send_version
from ..clients.strict_mode import warn_once
from ..errors import QuorateError
from ..wire.applications import Announced, AnnounceRequest

if TYPE_CHECKING:
    from ..clients.client import Client
    from .app import Scheduler

logger = logging.getLogger("quorate")

# With these codes, a request must wait until the nodes and their feature level are upgraded.
NOT_UPGRADED = frozenset({"feature_level", "method_not_allowed"})
WITH_CONTRACTS: set[str] = set()  # The applications whose cluster has accepted their contracts.


async def announce(client: Client, app: Scheduler, request: AnnounceRequest) -> Announced | None:
    """Sends a version, and logs the cluster's warnings about it. Returns None if the cluster is too
    old for named applications. Raises QuorateError."""
    from .manifest import older_parameters

    name = app.name
    send = partial(client.apps._announce, name)
    WITH_CONTRACTS.discard(name)
    try:
        answer = await send_version(send, request, partial(older_parameters, app))
    except QuorateError as error:
        if error.code not in NOT_UPGRADED and error.status != 404:
            raise
        warn_once(
            f"the cluster is below feature level 14, so this process runs {name} like an "
            "application without a name: upgrade the nodes, run `quorate cluster upgrade`, and "
            "restart the workers",
            once_per=("no named applications", name),
        )
        return None
    if has_contracts(request):
        WITH_CONTRACTS.add(name)
    for warning in answer.warnings:
        logger.warning("application %s: %s", name, warning)
    return answer
