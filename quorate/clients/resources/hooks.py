"""/v1/hooks: deliveries of others that start jobs."""

from __future__ import annotations

from ...wire.hooks import HookRequest, HookView
from .base import Named


class Hooks(Named[HookView]):
    """Each delivery starts its job once, however often it is sent."""

    path, view, request = "hooks", HookView, HookRequest
