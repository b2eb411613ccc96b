"""The jobs that a bulk action selects, and its result for each of them."""

from collections.abc import Sequence
from itertools import repeat
from typing import NamedTuple

from msgspec import Struct

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.services.access.queue_scope import hide_invisible_ids
from cluster.services.base.errors import (
    ProblemError,
    problem_from_rejection,
)
from cluster.services.base.job_ids import job_id_of, unknown_job
from cluster.services.jobs.selection_bounds import UNBOUNDED, Bounds
from cluster.services.jobs.submission import PART_JOBS
from cluster.services.undo.covered_jobs import describe_filter, describe_ids
from quorate.wire.bulk_operations import (
    IDS_MAX,
    ItemResult,
)


def failed_item(id_text: str, problem: ProblemError) -> ItemResult:
    return ItemResult(
        id=id_text,
        ok=False,
        status=None,
        code=problem.code,
        detail=problem.detail,
        preview=problem.preview,
    )


async def per_job_results(
    node: NodeParts,
    selection: BulkSelection,
    codes: list[int],
    status: str,
) -> list[ItemResult]:
    """Builds one result per job. `codes` has the result codes of the valid ids, in order."""
    remaining_codes, items, slicer = iter(codes), list[ItemResult](), TimeSlicer(node.clock)
    if len(codes) == len(selection.ids) and not any(codes):  # the usual case: all succeeded
        for start in range(0, len(codes), PART_JOBS):
            id_texts = selection.id_texts[start : start + PART_JOBS]
            items += map(ItemResult, id_texts, repeat(True), repeat(status))
            await slicer.pause()
        return items
    for job_id, text in zip(selection.ids, selection.id_texts, strict=True):
        await slicer.step()
        code = Rejected.UNKNOWN_JOB if job_id is None else next(remaining_codes)
        if code == Rejected.UNKNOWN_JOB:  # Hidden jobs get the same message as missing ones.
            items.append(failed_item(text, unknown_job(text)))
        elif code:
            items.append(failed_item(text, problem_from_rejection(Rejected(code))))
        else:
            items.append(ItemResult(text, True, status))
    return items


# Selects the jobs of a bulk request, by ids or by a filter, up to IDS_MAX.


class BulkSelection(NamedTuple):
    """The jobs that a bulk request acts on. `more` is true if further jobs match the filter."""

    ids: Sequence[int | None]  # None where the input is not a valid id
    id_texts: list[str]  # the ids as the client sent them
    more: bool = False
    hidden: int = 0  # how many jobs a repair refuses because the caller may not see them
    later_ids: Sequence[int] = ()  # further matching jobs, all of them if the bounds count all

    def valid_ids(self) -> list[int]:
        return [job_id for job_id in self.ids if job_id is not None]

    def without(self, excluded: frozenset[int]) -> BulkSelection:
        if not excluded:
            return self
        kept = [position for position, each in enumerate(self.ids) if each not in excluded]
        return self._replace(
            ids=[self.ids[position] for position in kept],
            id_texts=[self.id_texts[position] for position in kept],
        )

    def describe(self, job_filter: Struct | None, bounds: Bounds = UNBOUNDED) -> str:
        if job_filter is None:
            return describe_ids(self.valid_ids())
        return describe_filter(job_filter, len(bounds.excluded))


def by_ids(ids: Sequence[str | int]) -> BulkSelection:
    return BulkSelection([job_id_of(i) for i in ids], [str(i) for i in ids])


def visible_by_ids(node: NodeParts, ids: Sequence[str | int]) -> BulkSelection:
    """Selects jobs by id, and treats jobs that the caller may not see as invalid ids."""
    selection = by_ids(ids)
    return selection._replace(ids=hide_invisible_ids(node, selection.ids))


def limited_selection(ids: list[int]) -> BulkSelection:
    chosen = ids[:IDS_MAX]
    id_texts = [str(i) for i in chosen]
    return BulkSelection(chosen, id_texts, len(ids) > IDS_MAX, later_ids=ids[IDS_MAX:])
