"""The types of API responses, and their decoder.

Unknown fields are ignored, so an older client can read a newer server. Every field except the id
has a default, so a newer client can read an older server.
"""

import json

import msgspec

from ..errors import OutcomeUnknown, QuorateError
from ..wire import decoders
from ..wire.base import Page
from ..wire.bulk_operations import ItemResult
from ..wire.clock import ClockCorrectionView, ClockView, PeerClockView
from ..wire.cluster import MemberView
from ..wire.jobs import (
    FINISHED,
    EndedJob,
    JobView,
    LogEntry,
    Obstacle,
    Progress,
    StartEstimate,
    TimelineEvent,
    Why,
)
from ..wire.workers import WorkerView

__all__ = [
    "FINISHED",
    "ClockCorrectionView",
    "ClockView",
    "EndedJob",
    "ItemResult",
    "JobView",
    "LogEntry",
    "MemberView",
    "Obstacle",
    "Page",
    "PeerClockView",
    "Progress",
    "StartEstimate",
    "TimelineEvent",
    "Why",
    "WorkerView",
    "read",
]


def read[T](raw: bytes, kind: type[T], method: str = "GET") -> T:
    """Decodes the JSON `raw` as `kind`. Raises QuorateError if it does not match, or OutcomeUnknown
    if the request had a `method` that writes."""
    try:
        return decoders.decode(raw, type=kind, strict=False)
    except msgspec.ValidationError as validation_error:
        # One job's number beyond a double (1e999) must not hide a whole page.
        try:
            return decoders.convert(json.loads(raw), kind, strict=False)
        except ValueError, RecursionError:
            raise _unreadable(validation_error, method) from validation_error
    except (msgspec.MsgspecError, RecursionError) as error:
        raise _unreadable(error, method) from error


def _unreadable(error: Exception, method: str) -> QuorateError:
    message = f"cannot read the node's answer: {error}"
    if method != "GET":
        return OutcomeUnknown(f"{message}; the request may have been applied")
    return QuorateError(message)
