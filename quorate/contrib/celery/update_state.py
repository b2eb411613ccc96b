"""Implements `update_state` by storing the state and its `meta` in the job's progress."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import QuorateError
from ...wire.parsing.size_limits import PROGRESS_CHARS_MAX
from .exceptions import OperationalError
from .states_beyond_job_status import state_of

if TYPE_CHECKING:
    from .canvas_submission import WorkerSender

logger = logging.getLogger("quorate.celery")


def report_state(sender: WorkerSender, state: str, meta: Any) -> None:
    """Reports a state. A state that is too large for the progress is stored in a record."""
    fields = state_of(state, meta)
    text = msgspec.json.encode(fields).decode()
    if len(text) > PROGRESS_CHARS_MAX:
        try:
            fields = {"state": state, "record": sender.store.run(sender.store.write([], fields))}
        except (QuorateError, OperationalError) as error:  # A report must not fail the task.
            logger.warning(
                "The meta data of update_state(state=%s) could not be stored: %s", state, error
            )
            fields = state_of(state, None)
        text = msgspec.json.encode(fields).decode()
    sender.context.progress(_fraction(meta), text)


def _fraction(meta: Any) -> float | None:
    """Returns the progress for the dashboard, if `meta` has `total` and `current` or `done`."""
    if isinstance(meta, dict):
        current, total = meta.get("current", meta.get("done")), meta.get("total")
        if isinstance(current, (int, float)) and isinstance(total, (int, float)) and total > 0:
            return current / total
    return None


def read(message: str | None) -> dict[str, Any] | None:
    """Returns the state that `tell` has stored, or None for any other progress message."""
    try:
        fields = msgspec.json.decode(message or "")
    except msgspec.DecodeError:
        return None
    is_state = isinstance(fields, dict) and len(fields) == 2 and "state" in fields
    return fields if is_state else None
