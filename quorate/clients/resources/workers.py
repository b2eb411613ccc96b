"""/v1/workers: who runs jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...wire.scaling import PoolReleaseRequest, ReleasedAnswer, ReleasedView
from ...wire.workers import ReleasesAnswer, ReleaseView, WorkerView
from ..transport import Consistency
from .base import Listed


class Workers(Listed[WorkerView]):
    """/v1/workers"""

    path, view = "workers", WorkerView

    async def get(self, worker_id: str, *, consistency: Consistency | None = None) -> WorkerView:
        """One worker."""
        return await self._get(worker_id, consistency)

    async def releases(self) -> Sequence[ReleaseView]:
        """How many workers are of each release of the code, and how many jobs wait for it."""
        return (await self._ask(ReleasesAnswer, "GET", self._at("releases"))).items

    async def drain(self, worker_id: str) -> Any:
        """Lets the worker finish what it runs and leave."""
        return await self._transport.json("POST", self._at(worker_id, "drain"))

    async def release(
        self, pool: str, count: int | None = None, *, keep: int | None = None
    ) -> Sequence[ReleasedView]:
        """Lets so many workers of a pool finish and leave, those that lose least; who they are.
        With `keep` all but so many, and those that were leaving before are told again."""
        body = PoolReleaseRequest(pool, count, keep)
        again = keep is not None
        return (
            await self._ask(ReleasedAnswer, "POST", self._at("release"), body, replayable=again)
        ).items

    async def remove(self, worker_id: str) -> None:
        """Deregisters the worker; its jobs go to others."""
        await self._transport.request("DELETE", self._at(worker_id))
