"""Wakes the durable functions on this worker whose waits may have ended."""

from collections.abc import Iterable, Mapping

from .frame_decoding import AttemptKey
from .running_attempt import RunningAttempt


def wake_durable_functions(
    running: Mapping[AttemptKey, RunningAttempt],
    keys: Iterable[AttemptKey],
    news: Mapping[int, bytes] = frozendict(),
) -> None:
    """Tells the durable functions of these attempts to look for ended waits. `news` has the records
    that came with the wake-up, by job number."""
    for key in dict.fromkeys(keys):
        run = running.get(key)
        if run is None or (context := run.created_context) is None:
            continue
        records = news.get(key[0], b"")
        if context.in_process is not None:
            context.in_process.poll(records)
        if context.has_steps:
            function = context.function()
            function.background.spawn(function.poll(records))
