"""Request and response types for locks and semaphores."""

from typing import Annotated, ClassVar

from msgspec import Meta

from .base import WAIT_SECONDS_MAX, Answer, Request, Time

TTL_SECONDS_MAX = 3_600.0
PLACES_MAX = 1_000  # The largest size of a semaphore.

Owner = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=200,
        description="A unique name for the caller. Use the same one for repeated requests.",
    ),
]
Ttl = Annotated[
    float,
    Meta(
        gt=0, le=TTL_SECONDS_MAX, description="The lease: how long the lock lasts without renewal."
    ),
]


class LockRequest(Request):
    owner: Owner
    ttl_seconds: Ttl = 30.0
    wait_seconds: Annotated[
        float,
        Meta(ge=0, le=WAIT_SECONDS_MAX, description="How long to wait if the lock is held."),
    ] = 0.0


class LockRenewal(Request):
    owner: Owner
    ttl_seconds: Ttl = 30.0


class LockSize(Request):
    size: Annotated[
        int,
        Meta(ge=1, le=PLACES_MAX, description="How many may hold the lock at once. Default: 1."),
    ]


class LockHolder(Answer):
    COMPONENT: ClassVar[str] = "HolderAnswer"

    owner: str = ""
    fence: int = 0
    since: Time | None = None
    expires_at: Time | None = None
    places: int = 1


class LockView(Answer):
    """A lock. `fence` is the fencing token, which grows with every owner. With several holders,
    `owner` is the caller or else the first holder. It is empty if the lock is free."""

    name: str
    owner: str = ""
    fence: int = 0
    since: Time | None = None
    expires_at: Time | None = None
    ttl_seconds: float = 0.0
    waiting: list[str] = []
    size: int = 1
    free: int = 0
    holders: list[LockHolder] = []
