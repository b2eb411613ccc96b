"""What a job has done already, so that its next attempt goes on there.

Everything is one value in JSON, {"state": ..., "steps": {name: ...}}, which the cluster keeps for
the job. Whoever makes a `WorkDone` sends what it says.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from types import TracebackType
from typing import Any, Self, TypeVar

import msgspec

from ...clients import payloads
from ...errors import QuorateError
from ...wire.parsing.limits import CHECKPOINT_BYTES_MAX

T = TypeVar("T")


class CheckpointTooLarge(QuorateError, ValueError):
    """A checkpoint says where to go on, it does not carry the work."""

    code = "checkpoint_too_large"


class StepSaved(msgspec.Struct, omit_defaults=True):
    """One step as it is stored."""

    cursor: Any = None
    done: bool = False
    result: Any = None


class Saved(msgspec.Struct):
    """All of it."""

    state: Any = None
    steps: dict[str, StepSaved] = {}


class WorkDone:
    """Of one attempt, beginning with what the one before has left."""

    def __init__(self, left: bytes, save: Callable[[bytes], None]) -> None:
        self._save = save
        try:
            self._saved = msgspec.json.decode(left, type=Saved) if left else Saved()
        except msgspec.MsgspecError:  # by a worker in another language
            self._saved = Saved(msgspec.json.decode(left))

    @property
    def state(self) -> Any:
        """What was given to `keep` last."""
        return self._saved.state

    def keep(self, state: Any) -> None:
        """Raises CheckpointTooLarge, and keeps the one before."""
        self._write(Saved(state, self._saved.steps))

    def step(self, name: str) -> Step:
        """Where it stands."""
        return Step(name, self._saved.steps.get(name, StepSaved()), self._keep_step)

    def _keep_step(self, name: str, saved: StepSaved) -> None:
        self._write(Saved(self._saved.state, {**self._saved.steps, name: saved}))

    def _write(self, saved: Saved) -> None:
        text = payloads.encode(saved)
        if len(text) > CHECKPOINT_BYTES_MAX:
            raise CheckpointTooLarge(
                f"the checkpoint has {len(text)} bytes of JSON; {CHECKPOINT_BYTES_MAX} are kept: "
                "save where the work is, such as a file's name and a position"
            )
        self._save(text)
        self._saved = saved


class Step:
    """A part of a job that is done once: `with ctx.step("upload") as step: ...`.

    `is_done`: an earlier attempt came to its end. `cursor`: how far it came; setting it saves it.
    `result`: what the step gives to later ones, kept when it ends."""

    def __init__(self, name: str, saved: StepSaved, keep: Callable[[str, StepSaved], None]) -> None:
        self.name = name
        self.result: Any = saved.result
        self._saved = saved
        self._keep = keep

    @property
    def is_done(self) -> bool:
        return self._saved.done

    @property
    def cursor(self) -> Any:
        return self._saved.cursor

    @cursor.setter
    def cursor(self, value: Any) -> None:
        self._put(StepSaved(value))

    def rest(self, items: Iterable[T]) -> Iterator[T]:
        """The items that are not done yet, counted by the cursor; none if the step is done."""
        if self.is_done:
            return
        done = self.cursor or 0
        for item in islice(items, done, None):
            yield item
            done += 1
            self.cursor = done

    def _put(self, saved: StepSaved) -> None:
        self._keep(self.name, saved)
        self._saved = saved

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None and not self.is_done:
            self._put(StepSaved(None, True, self.result))
