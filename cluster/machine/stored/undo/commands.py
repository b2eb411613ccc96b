"""The commands that open an undo entry, and restore its pages."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Id
from cluster.machine.stored.audit.rows import Label
from cluster.machine.stored.durable.rows import Decision

COVERED_CHARACTERS_MAX = 300


class BeginUndo(Struct, array_like=True, frozen=True, gc=False, tag=181):
    """Open an undo entry for the commands that will name its id. The entry counts against the
    storage share of `tenant`. `covered` describes the selected jobs to people."""

    action: Label
    by: Label = ""
    tenant: Label = ""
    covered: Annotated[str, Meta(max_length=COVERED_CHARACTERS_MAX)] = ""


class Undo(Struct, array_like=True, frozen=True, gc=False, tag=182):
    """Restore one page of an undo entry. The state machine does not keep finished jobs, so the
    leader lists in `completed` the dependencies that have completed."""

    undo_id: Id
    page: Count
    completed: list[Id] = []
    decisions: dict[int, Decision] | None = None  # from level 16 on, for cancelled functions
