"""The Django integration. The code is in `quorate.contrib.django`.

Names are imported lazily, because Django imports this package before its applications are ready.
"""

from typing import TYPE_CHECKING, Any

from quorate.contrib import django as _implementation

__all__ = ["TaskBackend", "app", "job_options"]

if TYPE_CHECKING:
    from quorate.contrib.django import TaskBackend, app, job_options
else:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(_implementation, name)
