"""What a submission into the outbox returns."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from ...clients.handle import Handle
from ...clients.sync import LoopThread, SyncHandle
from ...errors import QuorateError

if TYPE_CHECKING:
    from ...clients.client import Client

R = TypeVar("R")


class NotSubmitted(QuorateError):
    """The job is in the outbox: the cluster gets it once its transaction has committed."""

    code = "not_submitted"


class Written(Handle[R]):
    """A job that stands in a table of the user's database. It has no id, and nobody can tell
    whether its transaction will commit, so all that a handle can be asked raises NotSubmitted."""

    name: str = ""

    def __repr__(self) -> str:
        return f"<a job of {self.name} in the outbox>"

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise NotSubmitted(
            f"the job of {self.name} is in the outbox: it begins once the transaction has "
            "committed, and has no id before. Give it a `key`, and the cluster finds it by that"
        )

    job = status = why = events = cancel = wait = result = reading = cast(
        "Callable[..., Any]", _refuse
    )


class _Nothing:
    """In place of the thread that would wait for answers."""

    def run(self, work: Any) -> NoReturn:
        raise AssertionError("nothing of a written job can be waited for")

    call = run


def written(name: str) -> Written[Any]:
    """A job of this task, now that it is written."""
    return Written(cast("Client", None), "", name=name)


def written_sync(name: str) -> SyncHandle[Any]:
    """The same for code without an event loop."""
    return SyncHandle(written(name), cast(LoopThread, _Nothing()))
