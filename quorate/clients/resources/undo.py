"""/v1/undo: what was done to many things, taken back within an hour."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...wire.base import Items
from ...wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView
from .base import MANY_SECONDS, Resource

__all__ = ["TakeBackAnswer", "Undo", "UndoableView"]


class Undo(Resource[UndoableView]):
    """Each command that does something to many answers the id of its undo."""

    path, view = "undo", UndoableView

    async def list(self) -> Sequence[UndoableView]:
        """What can be taken back, newest first."""
        return (await self._ask(Items[UndoableView], "GET", "/v1/undo")).items

    async def run(
        self,
        undo_id: str,
        *,
        dry_run: bool = False,
        tell: Callable[[int], object] = lambda jobs: None,
    ) -> TakeBackAnswer:
        """Takes it back. What somebody has touched since stays as it is, and is named. `tell` hears
        how many jobs are back so far."""
        while True:
            body = TakeBackRequest(dry_run=dry_run)
            answer = await self._ask(
                TakeBackAnswer, "POST", self._at(undo_id), body, answer_seconds=MANY_SECONDS
            )
            if not answer.more:
                return answer
            tell(answer.undone)
