"""Carries a run's metadata and parent over to the graph with which the run is rerun."""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from cluster.machine.stored.jobs.tables.notes import NO_NOTES, Notes, decode_notes
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.services.jobs.submitting_job import notes_of_step, with_notes
from quorate.wire.parsing.job_fields import METADATA_MAX


def with_run_metadata(
    plans: tuple[StepPlan, ...], runs: Sequence[Workflow]
) -> tuple[StepPlan, ...]:
    """A step keeps the metadata of the old step with its id. A new step gets the metadata that all
    old steps have. The step's own values win. Several runs share one graph, so only the metadata on
    which they agree is kept."""
    old = defaultdict[str, set[bytes]](set)
    for run in runs:
        for plan in run.plans:
            if plan.has_job:
                old[plan.id].add(notes_of_step(plan))
    of_all_steps = _common(set().union(*old.values()))
    return tuple(
        _inheriting(plan, _common(old[plan.id]) if plan.id in old else of_all_steps)
        for plan in plans
    )


def _common(texts: set[bytes]) -> Notes:
    first, *others = [*map(decode_notes, sorted(texts))] or [NO_NOTES]
    metadata = {
        name: value
        for name, value in first.metadata.items()
        if all(each.metadata.get(name) == value for each in others)
    }
    is_one_parent = all(each.parent == first.parent for each in others)
    return replace(first if is_one_parent else NO_NOTES, metadata=metadata)


def _inheriting(plan: StepPlan, old: Notes) -> StepPlan:
    if not plan.has_job:
        return plan
    own = decode_notes(notes_of_step(plan))
    inherited = [pair for pair in old.metadata.items() if pair[0] not in own.metadata]
    metadata = dict(inherited[: METADATA_MAX - len(own.metadata)]) | own.metadata
    return with_notes(plan, replace(old, description=own.description, metadata=metadata).text)
