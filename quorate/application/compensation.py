"""Undo (saga compensation): the task that reverses the effect of a workflow step or a called
task."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Unpack, overload

from msgspec import UNSET

from ..clients.job_request_builder import JobRequest, job_request
from ..errors import TaskDefinitionError
from ..wire.parsing.app_release_label import ANY
from .computed_limit_keys import options_for_later
lazy from .static_task_types import TaskOptions
lazy from .tasks import Task


class Undoable:
    """A task or a workflow step, for which an undo can be declared."""

    undo_task: Task[Any] | None = None

    @property
    def _title(self) -> str:
        raise NotImplementedError

    @overload
    def undo(self, function: Callable[..., Any], /) -> Task[Any]: ...
    @overload
    def undo(
        self, /, *, finish_calls: bool = True, **options: Unpack[TaskOptions]
    ) -> Callable[[Callable[..., Any]], Task[Any]]: ...
    def undo(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        finish_calls: bool = True,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Declares the decorated function as the undo (saga compensation), which runs when a later
        part of the work fails.

        The function takes `job: EndedJob[T]`, where `T` is the type of the result. The options are
        those of `app.task`. If the caller or the workflow is cancelled or times out, work in
        progress finishes, with its retries, and is undone. A job that only waits, as for an answer
        or with `RetryLater`, ends without a result and is not undone.

        Args:
            finish_calls: If False, a cancellation interrupts a `ctx.call` of this task. An
                interrupted call has no result, and is not undone.
        """
        if not finish_calls:
            self._interrupt_calls()
        if function is None:
            return partial(self._declare_undo, options)
        return self._declare_undo(options, function)

    def _interrupt_calls(self) -> None:
        raise TaskDefinitionError(
            f"{self._title}: finish_calls applies only to a task that ctx.call runs, so omit it"
        )

    def _declare_undo(self, options: Mapping[str, Any], function: Callable[..., Any]) -> Task[Any]:
        if self.undo_task is not None:
            raise TaskDefinitionError(
                f"{self._title} already has an undo: {self.undo_task.name}. It can have only one "
                "undo (compensation) task"
            )
        self.undo_task = self._declare(function, options)
        return self.undo_task

    def _declare(self, function: Callable[..., Any], options: Mapping[str, Any]) -> Task[Any]:
        raise NotImplementedError

    def undo_request(self) -> JobRequest | None:
        """Returns the request that the cluster submits to run the undo, or None if there is no
        undo."""
        if self.undo_task is None:
            return None
        options = options_for_later(self.undo_task)
        # The undo may run long after the current release is gone.
        options = {**options, "release": ANY}
        return job_request(self.undo_task.name, UNSET, options)._without_contract()
