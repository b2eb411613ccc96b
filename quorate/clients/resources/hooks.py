"""`client.hooks`: incoming webhooks that start jobs."""

from ...wire.hooks import HookRequest, HookView
from .base import CrudResource


class Hooks(CrudResource[HookView]):
    """Manages incoming webhooks. Each delivery starts one job, even if the sender repeats it."""

    path, view, request = "hooks", HookView, HookRequest
