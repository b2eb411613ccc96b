"""`client.clock`: inspects and corrects the cluster's time."""

from ...wire.clock import ClockCorrectionRequest, ClockCorrectionView, ClockView
from ..transport import Consistency
from .base import Resource


class ClusterClock(Resource[ClockView]):
    """Reads the nodes' clocks, and accepts or reverts a clock jump."""

    path, view = "cluster/clock", ClockView

    async def get(self, *, consistency: Consistency | None = None) -> ClockView:
        """Returns the contacted node's clock, or the leader's with consistency "leader"."""
        params = {"consistency": consistency}
        return await self._request(ClockView, "GET", "/v1/cluster/clock", params=params)

    async def accept(self) -> ClockView:
        """Makes the cluster accept the leader's wall clock after it jumped or diverged. Jobs that
        become due start at once. Does nothing if the clock is already accepted."""
        return await self._request(ClockView, "POST", "/v1/cluster/clock/accept", replayable=False)

    async def correct(self, *, dry_run: bool = False) -> ClockCorrectionView:
        """Sets the cluster's time back to the leader's wall clock after it ran ahead. Schedules
        resume from the time of the jump, and delays keep their remaining time. `dry_run` only
        reports the changes."""
        path, body = "/v1/cluster/clock/correct", ClockCorrectionRequest(dry_run)
        return await self._request(ClockCorrectionView, "POST", path, body, replayable=False)
