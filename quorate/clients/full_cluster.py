"""What a running job does when a full cluster refuses the work that it submits.

Only finished jobs make room, so such a job must not fail. Its requests have FROM_JOB_HEADER, which
lets them use the leader's reserve. If that is used up too, the job frees its slot and waits.
"""

import logging
import random
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from contextvars import ContextVar

from ..errors import QuorateError
from .connection import sync_async_bridge
from .current_job import CURRENT, RunningJob

NO_ROOM_CODES = ("memory_full", "disk_full")
PAUSE_FIRST_SECONDS = 0.2
PAUSE_MAX_SECONDS = 5.0

logger = logging.getLogger("quorate.submissions")

# The jobs that share the current request, if a `BatchingSubmitter` sends it.
SHARING_JOBS: ContextVar[Sequence[Callable[[], RunningJob]] | None] = ContextVar(
    "quorate_sharing_jobs", default=None
)
_match_work_path = re.compile(
    r"/v1/(jobs(/batch|/[^/]+/(messages|clone))?|(broker/)?messages|workflows|events/.+"
    r"|templates/.+/submit|schedules(/.+)?)"
).fullmatch


def adds_work(method: str, path: str) -> bool:
    """Returns whether this request submits jobs, or something that leads to jobs."""
    return method in ("POST", "PUT") and _match_work_path(path) is not None


class RoomWait:
    """The pauses of one submission between its refusals."""

    def __init__(self) -> None:
        self._seconds = PAUSE_FIRST_SECONDS

    async def pause(self, refusal: QuorateError) -> None:
        """Sleeps while other jobs use the slot. Raises `refusal` if the job has been stopped,
        because nothing else would end the wait of a thread."""
        current = CURRENT.get(None)
        senders = SHARING_JOBS.get() or ([] if current is None else [current])
        jobs = [get_context() for get_context in senders]
        with ExitStack() as waits:
            for job in jobs:
                job.waits(+1)
                waits.callback(job.waits, -1)
            await sync_async_bridge.sleep(random.uniform(self._seconds / 2, self._seconds))
        if jobs and all(job.is_stopped for job in jobs):
            raise refusal
        if self._seconds < PAUSE_MAX_SECONDS <= 2 * self._seconds:
            logger.warning("a job waits until the cluster has room for its submission: %s", refusal)
        self._seconds = min(2 * self._seconds, PAUSE_MAX_SECONDS)
