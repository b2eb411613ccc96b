"""How many workers each pool needs, and workers that leave by name."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from .base import Answer, Request
from .parsing.job_fields import LABEL_CHARACTERS_MAX
from .rules import Rules, not_both

TARGET_SECONDS_MAX = 86_400.0

PoolName = Annotated[str, Meta(min_length=1, max_length=10 * LABEL_CHARACTERS_MAX)]


class PoolView(Answer):
    """Workers that offer the same, or have the same label `pool`. Those that drain do not count.
    `held_jobs` wait for something that more workers would not help: `held_by` says what."""

    COMPONENT: ClassVar[str] = "PoolAnswer"

    pool: str
    queues: list[str] = []
    wanted_slots: int = 0
    present_slots: int = 0
    busy_slots: int = 0
    wanted_workers: int = 0
    workers: int = 0
    waiting_jobs: int = 0
    due_jobs: Annotated[int, Meta(description="Due within `lead_seconds`.")] = 0
    held_jobs: int = 0
    held_by: list[str] = []
    work_seconds: Annotated[float, Meta(description="Of the jobs that wait or will be due.")] = 0.0
    lead_seconds: Annotated[float, Meta(description="So long workers took to appear lately.")] = 0.0
    why: str = ""


class ScalingAnswer(Answer):
    items: list[PoolView] = []


class PoolReleaseRequest(Request):
    """`count` workers of the pool finish what they run and leave, one unless it is said. With
    `keep` all but so many, and the answer has those that are still leaving: it may be repeated."""

    RULES = Rules(not_both("keep", "count"))

    pool: PoolName
    count: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    keep: Annotated[int, Meta(ge=0, le=1_000_000)] | None = None


class ReleasedView(Answer):
    """`running`: so many jobs it finishes first."""

    COMPONENT: ClassVar[str] = "ReleasedAnswer"

    worker_id: str
    name: str = ""
    running: int = 0


class ReleasedAnswer(Answer):
    COMPONENT: ClassVar[str] = "ReleasedWorkersAnswer"

    items: list[ReleasedView] = []
