"""`client.undo`: reverts a bulk operation, such as a purge, within an hour."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...wire.base import Items
from ...wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView
from .base import MANY_SECONDS, Resource

__all__ = ["TakeBackAnswer", "Undo", "UndoableView"]


class Undo(Resource[UndoableView]):
    """Lists and reverts bulk operations. Each bulk operation returns its undo id."""

    path, view = "undo", UndoableView

    async def list(self) -> Sequence[UndoableView]:
        """Returns the operations that can still be undone, newest first."""
        return (await self._request(Items[UndoableView], "GET", "/v1/undo")).items

    async def run(
        self,
        undo_id: str,
        *,
        dry_run: bool = False,
        tell: Callable[[int], object] = lambda jobs: None,
    ) -> TakeBackAnswer:
        """Reverts an operation. Items that were changed since are left alone and listed in the
        result. Its `left_count` also counts the jobs that the cluster had no room to keep. `tell`
        is called with the number of jobs restored so far."""
        while True:
            body = TakeBackRequest(dry_run=dry_run)
            response = await self._request(
                TakeBackAnswer, "POST", self._item_path(undo_id), body, answer_seconds=MANY_SECONDS
            )
            if not response.more:
                return response
            tell(response.undone)
