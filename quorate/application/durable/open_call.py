"""One durable call, from its start until it returns or raises. The package describes its states."""

import asyncio
from typing import TYPE_CHECKING, Any, Literal

from msgspec import Struct

if TYPE_CHECKING:
    from ...clients.values.codec import Codec
    from ...wire.durable import StepView
    from ...wire.durable_values import FailedOn
    from .calls_from_sync_functions import ThreadWait
    from .step_result_encoding import Keeps
    from .task_scope import Branch

WAITS = ("sleep", "wait")  # The other kinds are "step", and "value" for a step that is harmless.


class OpenCall(Struct, eq=False):
    """A step, sleep or wait. The name of a cancelled call can be used again."""

    key: bytes
    kind: str
    task: asyncio.Task[Any]
    branch: Branch | None  # None for a call from a thread, or from a task that is not tracked.
    handled: BaseException | None  # The exception in whose handler the call was made.
    thread: ThreadWait | None = None  # The thread that waits for it.
    state: Literal["held", "running", "waiting", "ready"] = "held"
    is_executing: bool = False  # The step's own code runs. Saving its outcome does not count.
    is_brief: bool = True  # It ends soon by itself, unlike a long sleep or a wait for an event.
    is_shielded: bool = False  # See `Context.uninterrupted`.
    is_hurried: bool = False  # It times out at once, because a cancellation waits behind it.
    has_undo: bool = False
    is_child: bool = False  # It waits for a called job.
    awaits_sender: bool = False  # It waits for an event or a message.
    is_named_by_wording: bool = False  # A question without a name.
    is_cut_off_again: bool = False  # Its cancellation is recorded already.
    is_done_without_result: bool = False  # The step has run, and the code needs no result of it.
    result: StepView | None = None  # Saved, but not received by the code yet.
    wait: int = 0  # The number of the wait that is open for it at the cluster.
    ended: asyncio.Future[None] | None = None
    codec: Codec | None = None  # Encodes the result of a step.
    keeps: Keeps = "json"
    result_types: str = ""  # of the result that a step has returned, or that is replayed
    failed_on: FailedOn | None = None  # Set once a try of the step has failed.
    _is_cancelled: bool = False

    @property
    def defers_cancellation(self) -> bool:
        if self.has_undo and self.state == "running":
            return True  # Only a step that has completed can be undone.
        return self.is_shielded or (self.handled is not None and self.is_brief)

    def end(self) -> asyncio.Future[None]:
        if self.ended is None:
            self.ended = asyncio.get_running_loop().create_future()
        return self.ended

    def cancel_once(self) -> None:
        if not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()
