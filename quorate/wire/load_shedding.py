"""Request and response types for the leader's load shedding."""

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request

STAGE_MAX = 3


class OverloadView(Answer):
    """The load-shedding `stage`, from 0 to 3. From stage 1, jobs of priority 8 to 10 do not start.
    From stage 2, queries of finished jobs are slowed. At stage 3, new jobs are refused. `forced` is
    true if an operator set the stage."""

    stage: int
    text: str = ""
    forced: bool = False
    waited_seconds: float = 0.0


class OverloadRequest(Request):
    """Fixes the load-shedding stage until the leader changes. null returns to automatic control."""

    stage: Annotated[int, Meta(ge=0, le=STAGE_MAX)] | None
