"""Wakes the durable functions on this worker whose waits may have ended."""

from collections.abc import Iterable, Mapping

from .frame_decoding import AttemptKey
from .running_attempt import RunningAttempt


def wake_durable_functions(
    running: Mapping[AttemptKey, RunningAttempt], keys: Iterable[AttemptKey]
) -> None:
    """Tells the durable functions of these attempts to poll their step journals for ended waits."""
    for key in [*keys]:
        run = running.get(key)
        if (
            run is not None
            and run.created_context is not None
            and run.created_context.in_process is not None
        ):
            run.created_context.in_process.poll()
        if run is None or run.created_context is None or not run.created_context.has_steps:
            continue
        function = run.created_context.function()
        function.spawn(function.poll())
