"""Finds out whether the cluster tells a job's saved arguments from its steps."""

from __future__ import annotations

import asyncio
import logging
import math

from ..clients.response_types import read
from ..clients.transport import Transport
from ..errors import QuorateError
from ..wire.cluster import ClusterAnswer

logger = logging.getLogger("quorate.worker")

LEVEL_OF_JOB_NOTES = 15
ASK_AGAIN_SECONDS = 5.0


class JobNotesCheck:
    """Asks for the feature level on demand, until the level is high enough."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._lock = asyncio.Lock()
        # Without an answer, jobs save their defaults, which may be idempotency keys.
        self._is_supported = True
        self._expires_at = -math.inf

    async def is_supported(self) -> bool:
        async with self._lock:
            if asyncio.get_running_loop().time() >= self._expires_at:
                await self._ask()
        return self._is_supported

    async def _ask(self) -> None:
        seconds = ASK_AGAIN_SECONDS
        try:
            response = await self._transport.request("GET", "/v1/cluster")
            level = read(response.body, ClusterAnswer).feature_level.level
        except QuorateError as error:
            logger.debug("the cluster's feature level is unknown: %s", error)
        else:
            self._is_supported = level >= LEVEL_OF_JOB_NOTES
            if self._is_supported:
                seconds = math.inf
        self._expires_at = asyncio.get_running_loop().time() + seconds
