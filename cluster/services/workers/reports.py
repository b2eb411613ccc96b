"""The results that workers report, and the limits on their logs and error messages."""

from cluster.actors.workers.connection_types import AttemptError
from quorate.wire.frames.from_worker import (
    LABEL_CHARACTERS_MAX,
    Completed,
    Failed,
    FailedItem,
    Released,
)

LOG_CHARACTERS_MAX = 16_384
MESSAGE_CHARACTERS_MAX = 10_000

ResultFrame = Completed | Failed | Released


def merge_completed(parts: list[Completed]) -> Completed:
    """Merges several `Completed` frames into one."""
    if len(parts) == 1:
        return parts[0]
    combined = Completed(parts[0].seq, [], [])
    if any(part.outputs for part in parts):
        combined.outputs = []
    if any(part.logs for part in parts):
        combined.logs = []
    if [part for part in parts if part.output_types]:
        combined.output_types = []
    for part in parts:
        combined.job_ids += part.job_ids
        combined.attempts += part.attempts
        padding = [None] * len(part.job_ids)
        if combined.outputs is not None:
            combined.outputs += part.outputs or padding
        if combined.logs is not None:
            combined.logs += part.logs or padding
        if combined.output_types is not None:
            combined.output_types += part.output_types or padding
    return combined


# The `seq` of every part of a split frame but the last. No worker can send it.
PARTIAL_SEQ = 1 << 64


def split_frame(frame: ResultFrame, items_max: int) -> list[ResultFrame]:
    """Splits a frame into parts of at most `items_max` results. Only the last keeps its `seq`."""
    count = len(frame.job_ids if isinstance(frame, Completed) else frame.items)
    if count <= items_max:
        return [frame]
    split_frames: list[ResultFrame] = []
    for start in range(0, count, items_max):
        stop = min(start + items_max, count)
        if isinstance(frame, Completed):
            split_frames.append(frame.only(list(range(start, stop))))
        elif isinstance(frame, Failed):
            split_frames.append(Failed(frame.seq, frame.items[start:stop]))
        else:
            split_frames.append(Released(frame.seq, frame.items[start:stop]))
    for part in split_frames[:-1]:
        part.seq = PARTIAL_SEQ
    return split_frames


class BadFrame(Exception):
    """A frame violates the protocol. The exception's message is sent to the worker."""


def to_attempt_error(item: FailedItem) -> AttemptError:
    """Converts a reported failure to an `AttemptError`, with its texts truncated for storage."""
    return AttemptError(
        job_id=item.job_id,
        attempt=item.attempt,
        error_type=item.error_type[:LABEL_CHARACTERS_MAX],
        error_message=item.error_message[:MESSAGE_CHARACTERS_MAX],
        retryable=item.retryable,
        log=truncate_log(item.log),
        retry_after_ms=item.retry_after_ms,
        postpones=item.postpones,
        is_outage=item.is_outage,
        shares_call=item.shares_call,
        keeps_backoff=item.keeps_backoff,
    )


def truncate_log(text: str | None) -> str | None:
    """Truncates a log to its last LOG_CHARACTERS_MAX characters."""
    return text if text is None or len(text) <= LOG_CHARACTERS_MAX else text[-LOG_CHARACTERS_MAX:]
