"""Where a function finds and saves what it has done: the cluster, or a test's memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol

from msgspec import UNSET, Raw, Struct, UnsetType

from ...errors import RetryLater
from ...wire.durable import Kind, MoveAnswer, StepsAnswer
from ...wire.questions import Asked

LOST = ("stale_attempt", "unknown_job", "not_cancellable")  # another attempt has the job, or none


class Said(Struct, frozen=True):
    """What a function says, as `quorate.wire.durable.Move` has it."""

    kind: Kind
    name: bytes = b"null"
    value: Raw | UnsetType = UNSET
    began: int = 0
    seconds: float = 0.0
    events: tuple[str, ...] = ()
    wait: int = 0
    known: int = 0
    pause: float | None = None  # until the next try, if the step itself has said so
    question: Asked | None = None
    is_shown: bool = False  # to people, so secrets in it are hidden


ASKS = Said("close")  # whether the job is here: no wait has the number 0


class Patience(NamedTuple):
    """How long a function stays at its worker while nothing but waits is left."""

    stay_seconds: float = 60.0
    held_seconds: float = 0.05  # where others could use what the job has
    away_seconds_min: float = 2.0  # for less it is not worth to leave


IN_THREAD = Patience(stay_seconds=1.0)  # a plain function holds one while it waits


class Store(Protocol):
    """Of one attempt. `read` and `say` try until they have an answer, or are cancelled."""

    patience: Patience = Patience()
    is_alone: bool = False  # no cluster is there that could run other jobs
    # If it is alone, what runs the job of a `ctx.call` in place of a plain call; for `eager`.
    run_call: Callable[[Any], Awaitable[Any]] | None = None
    refusal: RetryLater | None = None  # as the cluster saves no steps yet

    def time(self) -> float:
        """By which waits end."""
        return asyncio.get_running_loop().time()

    def now(self) -> datetime:
        """The time of day that goes with `time`."""
        return datetime.now(UTC)

    def is_held(self, asked_at: float | None = None) -> bool:
        """Whether no other attempt can have the job. `asked_at`: the cluster was asked then, and
        has said that it is here."""
        return True

    def listen(self, listener: Callable[[], None]) -> None:
        """It is called when a wait may have ended, unless somebody else tells the function."""
        return

    def stays(self, tasks: Collection[asyncio.Task[Any]], seconds: float) -> None:
        """The function would leave for so long, but these tasks wait under timers of their own."""
        return

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        """What has ended since so many things had, and what is waited for. `news`: without what
        steps have returned."""

    async def metadata(self) -> Mapping[str, str]:
        """What the job was submitted with, beside its payload."""
        return {}

    async def keep_output(self, output: bytes) -> bytes:
        """What the cluster gets of a job's output: itself, or a reference to where it is stored."""
        return output

    def say(self, said: Said) -> Awaitable[MoveAnswer]:
        """Done once it is on a majority of disks, or refused. What is said first comes first."""


async def held(store: Store, say: Callable[[Said], Awaitable[MoveAnswer]]) -> MoveAnswer:
    """Returns when the job is certainly here: else others may have done its next step. Or what the
    cluster has against it."""
    asked_at, answer = None, MoveAnswer()
    while not answer.code and not store.is_held(asked_at):
        asked_at = asyncio.get_running_loop().time()
        answer = await say(ASKS)
    return answer


class NoStore(Store):
    """Outside of a cluster nothing is saved: a plain call runs each step."""

    is_alone = True

    async def read(self, after: int, *, news: bool = False) -> StepsAnswer:
        return StepsAnswer([])

    async def say(self, said: Said) -> MoveAnswer:
        if said.kind in ("wait", "receive"):
            told = (
                "nobody can end this wait, as no worker runs the task: submit it, or test it with "
            )
            return MoveAnswer("no_cluster", f"{told}quorate.testing.run_task")
        return MoveAnswer("news" if said.kind == "leave" else "")
