"""Defines the log entry (`Batch`) and encodes and decodes the commands in it.

A command carries the leader's decisions (`retry_at_ms`, `next_fire_ms`, ids chosen by the
dispatcher), never formulas, so policies can change between releases while old logs replay exactly.
Tags are append-only, and fields are appended with defaults; `tests/machine/test_golden_log.py`
checks that. `feature_level_support` decides which commands a mixed-release cluster may use. This
module also re-exports the commands for jobs, schedules, calendars and workers.

The decoder checks what needs no state: the bounds of numbers, and that columns have equal lengths.
Reducers may rely on both.
"""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta, Raw, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.stored.jobs.commands import (
    IN_ORDER_POLICIES,
    AssignJobs,
    AssignMany,
    AssignNew,
    AssignRun,
    AssignSubmitted,
    CancelJobs,
    ChangeJob,
    CompleteJobs,
    CompleteMany,
    FailByOutage,
    FailJobs,
    JobPostponement,
    MixedGroup,
    PostponeJobs,
    PurgeDead,
    ReleaseJobs,
    RetryJobs,
    SubmitJobs,
    SubmitLinked,
    SubmitMixed,
)
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_AFTER,
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REJECT,
    ON_CONFLICT_REPLACE,
    ON_CONFLICT_RETURN,
    JobChanges,
    JobFailure,
    JobGroup,
)
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.nodes.commands import BeginLife, RaiseLevel, SetTimeBack
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.schedules.commands import (
    DeleteCalendar,
    DeleteSchedule,
    FireSchedule,
    PauseSchedule,
    PutCalendar,
    PutLinkedSchedule,
    PutSchedule,
    ReplanSchedule,
    ResumeSchedule,
    SetReleases,
    StartBackfill,
    StopBackfill,
    TriggerSchedule,
)
from cluster.machine.stored.workers.commands import (
    DrainWorker,
    RegisterWorker,
    RemoveWorker,
    UpdateWorker,
)

INT64_MAX = (1 << 63) - 1

COMMANDS = tuple(
    each
    for resource_type in RESOURCE_TYPES
    for each in (*resource_type.commands, *resource_type.audited)
)
TAGS: dict[Any, type] = {each.__struct_config__.tag: each for each in COMMANDS}
assert len(TAGS) == len({*COMMANDS}), f"two commands have one tag; {max(TAGS) + 1} is free"

if TYPE_CHECKING:
    Command: TypeAlias = Struct
else:
    Command = reduce(or_, COMMANDS)


class Unreadable(Struct, frozen=True, gc=False):
    """A placeholder in a decoded batch for a command that failed validation. It is never
    encoded."""

    why: str


class Batch(Struct, array_like=True, frozen=True, gc=False):
    """One log entry. `epoch` is the Raft term of the proposing leader, and `now_ms` is its clock.
    `setbacks` is the number of times that replicated time had been set back before this entry."""

    epoch: Annotated[int, Meta(ge=0, le=INT64_MAX)]
    now_ms: Ms
    commands: list[Command]
    setbacks: Count = 0


class RawBatch(Struct, array_like=True, frozen=True, gc=False):
    epoch: Annotated[int, Meta(ge=0, le=INT64_MAX)]
    now_ms: Ms
    commands: list[Raw]
    setbacks: Count = 0


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Batch)
decode_raw_batch = msgspec.msgpack.Decoder(RawBatch).decode
_command_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_entry(epoch: int, now_ms: int, commands: Sequence[object], setbacks: int) -> bytes:
    """Encode a log entry. `setbacks` is omitted while it is 0, which is the format of every
    release."""
    entry = (epoch, now_ms, commands)
    return _encoder.encode((*entry, setbacks) if setbacks else entry)


def encode_batch(batch: Batch) -> bytes:
    return encode_entry(batch.epoch, batch.now_ms, batch.commands, batch.setbacks)


def decode_batch(data: bytes) -> Batch:
    """Decode a log entry. Raises `msgspec.DecodeError` (or its subclass `ValidationError`) if the
    data is not a batch. An invalid command becomes an `Unreadable` and does not affect the other
    commands."""
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError, RecursionError:
        return _decode_one_by_one(data)


def _decode_one_by_one(data: bytes) -> Batch:
    try:
        batch = decode_raw_batch(data)
    except RecursionError as error:
        raise msgspec.DecodeError("the batch of commands is nested too deeply") from error
    commands = [decode_command(raw) for raw in batch.commands]
    return Batch(batch.epoch, batch.now_ms, commands, batch.setbacks)


def decode_command(raw: Raw) -> Command | Unreadable:
    try:
        return _command_decoder.decode(raw)
    except (msgspec.MsgspecError, RecursionError) as error:
        return Unreadable(str(error))
