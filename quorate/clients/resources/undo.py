"""`client.undo`: reverts a bulk operation, such as a purge, within an hour."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from ...wire.base import Page
from ...wire.repairs import YES
from ...wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView
from ..pagination import iter_items
from .base import MANY_SECONDS, Resource
from .repair_requests import warned

__all__ = ["TakeBackAnswer", "Undo", "UndoableView"]


class Undo(Resource[UndoableView]):
    """Lists and reverts bulk operations. Each bulk operation returns its undo id."""

    path, view = "undo", UndoableView

    async def list(self) -> Sequence[UndoableView]:
        """Returns the operations that can still be undone, newest first."""
        return [each async for each in iter_items(self._transport, "/v1/undo", Page[UndoableView])]

    async def run(
        self,
        undo_id: str,
        *,
        dry_run: bool = False,
        confirm: str | None = None,
        tell: Callable[[int], object] = lambda jobs: None,
    ) -> TakeBackAnswer:
        """Reverts an operation. Items that were changed since are left alone and listed in the
        result. Its `left_count` also counts the jobs that the cluster had no room to keep. `tell`
        is called with the number of jobs restored so far. For `confirm`, see `Jobs.retry`."""
        preview = None
        while True:
            body = TakeBackRequest(dry_run=dry_run, confirm=confirm)
            response = await self._request(
                TakeBackAnswer, "POST", self._item_path(undo_id), body, answer_seconds=MANY_SECONDS
            )
            preview = preview or response.preview  # The first covers the whole operation.
            if not response.more:
                return warned(replace(response, preview=preview), dry_run)
            confirm = YES if preview and preview.needs_confirmation else None
            tell(response.undone)
