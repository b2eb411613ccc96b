"""Finds out whether a cluster has run at feature level 13, the level of release 0.3.0.

A node of a later release records that when it raises the level, so a cluster that was founded at a
higher level, or has skipped level 13, has no such record. A node of 0.3.0 shows it by its level. A
node of 0.4.0 at level 14 has the record, but does not report it. The worker then only warns,
because a program that was written for 0.4.0 must keep running.
"""

from __future__ import annotations

import asyncio
import logging
import math

from ..clients.response_types import read
from ..clients.transport import Transport
from ..errors import QuorateError, Unavailable
from ..wire.cluster import ClusterAnswer
from ..wire.compatibility import BEHAVE_AS

logger = logging.getLogger("quorate.worker")

LEVEL_OF_0_3 = 13
PAUSE_SECONDS = 0.5
ASK_AGAIN_SECONDS = 30.0  # An older node may be upgraded, or raise its level.
ADVICE = (
    "A plain Scheduler() had other behaviours in that release. If this application was written for "
    f"it, set {BEHAVE_AS}=0.3.0 for its workers and clients. Otherwise set {BEHAVE_AS}=0.2.0."
)
HAS_RUN = (
    f"This cluster has run at feature level 13, the level of release 0.3.0. {ADVICE} Until then, a "
    "durable function stops at the main differences if it is from before the upgrade, is called by "
    "such a function, or is a step of a workflow. All other work behaves as in 0.2.0, including "
    "ordinary tasks and the jobs that a step submits."
)
MAY_HAVE_RUN = (
    f"The nodes are too old to report whether this cluster has run release 0.3.0. {ADVICE} Until "
    "then, all work behaves as in 0.2.0, and no durable function is stopped."
)


class Level13Check:
    """The check of a worker whose application is plain, while BEHAVE_AS is not set."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._lock = asyncio.Lock()
        self._evidence = ""
        self._expires_at = -math.inf

    async def has_run(self) -> bool:
        """Returns whether the cluster is known to have run at level 13. Warns once if it has, or if
        its nodes cannot tell."""
        now = asyncio.get_running_loop().time
        if now() >= self._expires_at:
            async with self._lock:
                while now() >= self._expires_at:
                    await self._ask()
        return self._evidence == HAS_RUN

    async def _ask(self) -> None:
        try:
            response = await self._transport.request("GET", "/v1/cluster")
            status = read(response.body, ClusterAnswer)
        except Unavailable:
            await asyncio.sleep(PAUSE_SECONDS)
            return
        except QuorateError as error:
            logger.debug("the cluster's feature level is unknown: %s", error)
            self._expires_at = asyncio.get_running_loop().time() + ASK_AGAIN_SECONDS
            return
        is_reported = status.has_run_at_level_13 is not None
        evidence = ""
        if status.has_run_at_level_13 or status.feature_level.level == LEVEL_OF_0_3:
            evidence = HAS_RUN
        elif status.feature_level.level > LEVEL_OF_0_3 and not is_reported:
            evidence = MAY_HAVE_RUN
        if evidence and evidence != self._evidence:
            logger.warning("%s", evidence)
        self._evidence = evidence
        seconds = math.inf if is_reported or evidence == HAS_RUN else ASK_AGAIN_SECONDS
        self._expires_at = asyncio.get_running_loop().time() + seconds
