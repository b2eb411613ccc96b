"""The payload of the task `dask`."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from ..base import GRACE_SECONDS, GRACE_SECONDS_MAX


class DaskPayload(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of the task `dask`.

    `command` is a shell line, or a list with a program and its arguments, in which `python` is the
    Dask worker's interpreter. `resources` are Dask's worker resources. The program receives
    `payload` from `quorate.attach()`.
    """

    command: str | Annotated[list[str], Meta(min_length=1)]
    env: dict[str, str] = {}
    resources: dict[str, float] = {}
    stop_seconds: Annotated[float, Meta(ge=0, le=GRACE_SECONDS_MAX)] = GRACE_SECONDS
    payload: Any = None
    job: Any = None  # The cluster adds it to a job that follows another job.

    def __post_init__(self) -> None:
        if not self.command:
            raise ValueError("the field `command` of a Dask job must not be empty")
