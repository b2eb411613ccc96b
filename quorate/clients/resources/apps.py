"""/v1/apps: named applications and their versions."""

from __future__ import annotations

from ...wire.applications import (
    Announced,
    AnnounceRequest,
    AppView,
    DeployPlanView,
    PinRequest,
    VersionRequest,
)
from .base import MANY_SECONDS, Deletable, Listable, Readable


class Apps(Listable[AppView], Readable[AppView], Deletable[AppView]):
    """Inspects named applications, and pins their versions. `delete` forgets an application that
    has no workers, and leaves its schedules, rules and templates without an owner."""

    path, view = "apps", AppView

    async def pin(self, name: str, version: str | None = None) -> AppView:
        """Keeps a version current, whichever workers come and go. `version` is its id or its
        release, and defaults to the current version."""
        path, body = self._item_path(name, "pin"), PinRequest(version)
        return await self._request(AppView, "PUT", path, body, answer_seconds=MANY_SECONDS)

    async def unpin(self, name: str) -> AppView:
        """Lets the current version follow the live workers again."""
        path = self._item_path(name, "pin")
        return await self._request(AppView, "DELETE", path, answer_seconds=MANY_SECONDS)

    async def _announce(self, name: str, request: AnnounceRequest) -> Announced:
        path = self._item_path(name, "versions")
        return await self._request(Announced, "POST", path, request, answer_seconds=MANY_SECONDS)

    async def _plan(self, name: str, request: VersionRequest) -> DeployPlanView:
        path = self._item_path(name, "plan")
        return await self._request(
            DeployPlanView, "POST", path, request, answer_seconds=MANY_SECONDS
        )
