"""Groups and sorts ready jobs that are not simply appended, after an undo or for a rebuild."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter

from cluster.actors.dispatch.queues.lanes import Entry, Span
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.table import KeyRow
from cluster.machine.state import State
from cluster.machine.tables import Block, Job
from cluster.machine.workers.placement import Wants

Needs = tuple[bool, Wants | None]  # Whether a job has keys, and its worker requirements.
Level = tuple[tuple[str, str], Needs, int]  # ((queue, task), the kind of lane, priority)


def needs_of(keyed: Mapping[int, KeyRow], job_id: int) -> Needs:
    row = keyed.get(job_id)
    return (False, None) if row is None else (True, row.wants)


def by_level(
    entries: Sequence[Job | Block], keyed: Mapping[int, KeyRow]
) -> dict[Level, list[Entry]]:
    """Group the entries that are still ready by lane and priority."""
    found, needs = defaultdict[Level, list[Entry]](list), partial(needs_of, keyed)
    for entry in entries:
        lane, priority = entry.kind.lane, entry.kind.spec.priority
        if isinstance(entry, Block):
            for job_needs, part in Span(entry).parts(needs):
                found[lane, job_needs, priority].append(part)
        elif entry.state == lifecycle.READY:
            found[lane, needs(entry.id), priority].append(entry)
    return found


def all_by_moment(state: State) -> Iterator[list[Job | Block]]:
    """Yield all ready entries by due time and id. Many small sorts replace one large sort, which
    would hold the GIL for too long."""
    by_moment, jobs = defaultdict[int, list[Job | Block]](list), state.tables.jobs
    for entry in chain(jobs.all_rows(), jobs.blocks.values()):
        if entry.state == lifecycle.READY:
            by_moment[entry.run_at_ms].append(entry)
    for moment in sorted(by_moment):
        yield sorted(by_moment[moment], key=attrgetter("id"))
