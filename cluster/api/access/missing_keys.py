"""What a node does if its cluster has no API keys. On loopback it serves everybody. A node that
other machines can reach serves nobody, and stops unless it can still get keys."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from cluster.actors.services_for_api import Services
from cluster.api.access.api_keys_from_unapplied_log import UnappliedKeys
from cluster.api.errors import ProblemError
from cluster.api.http.consistency import read_barrier
from cluster.machine import views
from cluster.settings.required_secrets import needs_stored_keys, no_keys_message
from cluster.startup.preflight import NodeStartError

log = logging.getLogger("quorate.access")

RETRY_S = 1.0
ACCESS_OFF_NOTICE = (
    "access control is off: any program on this machine may read all jobs and start any "
    "task; require API keys with `quorate access init`"
)


async def refuse_lone_node(services: Services, unapplied: UnappliedKeys) -> None:
    """Raises NodeStartError if the only voter needs keys, and its whole log has none."""
    raft = services.raft
    if not needs_stored_keys(services.settings) or [*raft.voters()] != [raft.node_id]:
        return
    if (await unapplied.keyring()).awaits_first_key:
        raise NodeStartError(no_keys_message(services.settings))


async def report_missing_keys(services: Services, on_fatal: Callable[[str], None]) -> None:
    """Logs that the cluster has no keys, or stops a node that cannot serve without them."""
    if not services.settings.is_reachable:
        await services.raft.joined()
        if views.access_activation(services.raft.state) is None:
            log.info(ACCESS_OFF_NOTICE)
    elif needs_stored_keys(services.settings) and not await _cluster_has_keys(services):
        on_fatal(no_keys_message(services.settings))


async def _cluster_has_keys(services: Services) -> bool:
    """Asks the leader, because this node may have been down when keys were turned on."""
    while views.access_activation(services.raft.state) is None:
        await services.raft.joined()
        with contextlib.suppress(ProblemError):
            await read_barrier(services)
            return views.access_activation(services.raft.state) is not None
        await asyncio.sleep(RETRY_S)
    return True
