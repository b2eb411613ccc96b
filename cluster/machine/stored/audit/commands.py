"""The commands for the audit trail."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.stored.audit.rows import Label


class Signed(Struct, array_like=True, frozen=True, gc=False, tag=70):
    """Wraps an encoded command with its author, and returns that command's result.

    If a request was split into several commands and only this one is audited, `jobs` is the number
    of jobs in the whole request. Otherwise it is 0. `definition` is the JSON of the definition that
    the command deletes or replaces, for `AuditDefinitions`.
    """

    by: Label
    command: bytes
    jobs: Count = 0
    definition: bytes = b""


class NoteAct(Struct, array_like=True, frozen=True, gc=False, tag=71):
    """Record an action that is not a command of the state machine, such as a leadership
    transfer."""

    by: Label
    action: Label
    target: Annotated[str, Meta(max_length=1_000)] = ""
