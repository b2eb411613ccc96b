"""The option `outbox=` of a submission, which the outbox extension implements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .. import extend

if TYPE_CHECKING:
    from ..clients.handle import Handle
    from ..clients.job_request_builder import JobRequest
    from ..clients.sync import SyncHandle


async def submit_to_outbox(requests: Sequence[JobRequest], connection: Any) -> list[Handle[Any]]:
    """Writes the jobs in the open transaction of an async or blocking database connection."""
    handles: list[Handle[Any]] = await extend.hook("outbox.submit")(requests, connection)
    return handles


def submit_to_outbox_sync(requests: Sequence[JobRequest], connection: Any) -> list[SyncHandle[Any]]:
    """Writes the jobs in the open transaction of a blocking database connection."""
    handles: list[SyncHandle[Any]] = extend.hook("outbox.submit_sync")(requests, connection)
    return handles
