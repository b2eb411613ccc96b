"""/v1/cluster/clock: which time the cluster runs at, and putting it right."""

from __future__ import annotations

from ...wire.clock import ClockCorrectionRequest, ClockCorrectionView, ClockView
from ..transport import Consistency
from .base import Resource


class ClusterClock(Resource[ClockView]):
    """The clock of the asked node or the leader, with what is known of the others'."""

    path, view = "cluster/clock", ClockView

    async def get(self, *, consistency: Consistency | None = None) -> ClockView:
        """The asked node's clock; with consistency "leader" the leader's."""
        params = {"consistency": consistency}
        return await self._ask(ClockView, "GET", "/v1/cluster/clock", params=params)

    async def accept(self) -> ClockView:
        """Follows the leader's wall clock although it jumped or the others' differ. What became due
        through the jump starts at once; nothing happens when the clock is not refused."""
        return await self._ask(ClockView, "POST", "/v1/cluster/clock/accept", replayable=False)

    async def correct(self, *, dry_run: bool = False) -> ClockCorrectionView:
        """Sets the cluster's time, which ran ahead, back to the leader's wall clock. Schedules go
        on from where it went wrong, delays keep what is left. `dry_run` only says what it would
        do."""
        path, body = "/v1/cluster/clock/correct", ClockCorrectionRequest(dry_run)
        return await self._ask(ClockCorrectionView, "POST", path, body, replayable=False)
