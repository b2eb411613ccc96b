"""`SyncContext`, the context that a plain (not async) function receives."""

from typing import TYPE_CHECKING, Any

from ..context import Context

if TYPE_CHECKING:
    from .plain_calls import PlainDurableMethods

    class _Plain(PlainDurableMethods, Context):  # type: ignore[misc]
        def send(self, piece: Any) -> None: ...  # type: ignore[override]
else:
    _Plain = Context


class SyncContext(_Plain):
    """`Context` in a plain function: the same calls return values instead of awaitables."""

    __slots__ = ()

    _is_sync = True
