"""Decodes very large log entries incrementally, so that the event loop stays responsive.

Only submissions with many groups (jobs with differing options) are split. Any other command is
decoded in one piece.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import Raw, Struct

from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import (
    Batch,
    Command,
    JobGroup,
    MixedGroup,
    SubmitJobs,
    SubmitMixed,
    Unreadable,
    decode_batch,
    decode_command,
    decode_raw_batch,
)
from cluster.machine.stored.jobs.commands import DatedGroup, SubmitDated, SubmitLinked
from cluster.machine.stored.jobs.rows import LinkedGroup

LARGE_BYTES = 256 << 10
GROUPS_PER_YIELD = 500

Submission = SubmitJobs | SubmitMixed | SubmitLinked | SubmitDated


class _RawSubmission(Struct, array_like=True, frozen=True, gc=False):
    """Any command in SUBMISSIONS, with its groups still encoded."""

    tag: int
    groups: list[Raw]
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0


# Maps the tag of each submission command to its class and the decoder of its groups.
SUBMISSIONS: dict[object, tuple[type[Submission], Callable[[Raw], JobGroup]]] = {
    1: (SubmitJobs, msgspec.msgpack.Decoder(JobGroup).decode),
    61: (SubmitMixed, msgspec.msgpack.Decoder(MixedGroup).decode),
    75: (SubmitLinked, msgspec.msgpack.Decoder(LinkedGroup).decode),
    266: (SubmitDated, msgspec.msgpack.Decoder(DatedGroup).decode),
}
_decode_submission = msgspec.msgpack.Decoder(_RawSubmission).decode


def decode_in_steps(data: bytes) -> Yielding[Batch]:
    """Decode a batch like `decode_batch`, but yield between the parts of a large entry."""
    if len(data) <= LARGE_BYTES:
        return decode_batch(data)
    try:
        batch = decode_raw_batch(data)
    except msgspec.MsgspecError, RecursionError:
        return decode_batch(data)  # raises the proper error
    if all(len(raw) <= LARGE_BYTES for raw in batch.commands):
        return decode_batch(data)
    commands: list[Command | Unreadable] = []
    for raw in batch.commands:
        commands.append((yield from _decode_large(raw)) or decode_command(raw))
        if len(raw) > LARGE_BYTES:
            yield
    return Batch(batch.epoch, batch.now_ms, commands, batch.setbacks)


def _decode_large(raw: Raw) -> Yielding[Submission | None]:
    """Decode a large submission in chunks. Returns None for a command that should be decoded
    whole."""
    if len(raw) <= LARGE_BYTES:
        return None
    try:
        submission = _decode_submission(raw)
        if len(submission.groups) <= GROUPS_PER_YIELD or submission.tag not in SUBMISSIONS:
            return None
        command, decode_group = SUBMISSIONS[submission.tag]
        groups: list[Any] = []
        for start in range(0, len(submission.groups), GROUPS_PER_YIELD):
            yield
            groups += map(decode_group, submission.groups[start : start + GROUPS_PER_YIELD])
    except msgspec.MsgspecError, RecursionError:
        return None
    return command(
        groups, submission.request_key, submission.fingerprint, submission.request_ttl_ms
    )
