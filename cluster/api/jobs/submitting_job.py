"""Records which job has submitted a job or workflow, in the notes of the new jobs.

The notes also get fingerprints of the ancestors' metadata, so that an erasure by metadata finds a
job whose parent has been erased or has expired. The metadata itself would outlive that erasure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import islice, repeat

from msgspec.structs import replace

from cluster.actors.services_for_api import Services
from cluster.api.access.sending_job import NAMED_PARENTS
from cluster.api.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.api.jobs.description_and_metadata import KeysAndNotes
from cluster.machine import views
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.jobs.description_and_metadata import NO_NOTES, Notes, decode_notes
from cluster.machine.jobs.links.commands import Needs
from cluster.machine.workflows.commands import StepPlan
from quorate.wire import parent_jobs
from quorate.wire.parsing.job_fields import METADATA_MAX
from quorate.wire.parsing.trace_ids import trace_seed_of


def fingerprints(services: Services, tenant: str, metadata: Mapping[str, str]) -> dict[str, str]:
    key = blake2b(repr(services.raft.state.public_id_secret).encode()).digest()
    return {
        name: blake2b(f"{tenant}={name}={value}".encode(), digest_size=8, key=key).hexdigest()
        for name, value in metadata.items()
    }


def _named_parents(services: Services) -> list[int]:
    """Returns the parent of all the request's jobs, or that of each job, or nothing."""
    if not (text := NAMED_PARENTS.get()) or services.raft.feature_level < LEVEL_17:
        return []
    return parent_jobs.decode(text, trace_seed_of(services.raft.consensus.cluster_id))


def _notes_of_child(services: Services, parent_id: int) -> Notes:
    # A background task can outlive the job that has started it, and then works for others.
    if (parent := views.job(services.raft.state, parent_id)) is None:
        return NO_NOTES
    notes = decode_notes(parent.notes)
    marks = fingerprints(services, services.data_keys.owner_of(parent.spec.queue), notes.metadata)
    older = ((name, mark) for name, mark in notes.ancestry.items() if name not in marks)
    marks.update([*islice(older, max(0, METADATA_MAX - len(marks)))])
    return Notes(parent=parent_id, ancestry=marks)


def with_parent_of(text: bytes, source: Notes) -> bytes:
    """Returns encoded notes with the parent of `source`, or without one if `source` has none."""
    return replace(decode_notes(text), parent=source.parent, ancestry=source.ancestry).text


def with_parents(
    services: Services, extras: Sequence[KeysOrNotes], positions: Iterable[int]
) -> Sequence[KeysOrNotes]:
    """Adds the parents to the keys and notes of the jobs at these positions of the request."""
    if not (parents := _named_parents(services)):
        return extras
    sources = {each: _notes_of_child(services, each) for each in {0, *parents}}
    texts: dict[tuple[bytes, int], bytes] = {}
    result: list[KeysOrNotes] = []
    for position, extra in zip(positions, extras or repeat(None), strict=False):
        index = position if len(parents) > 1 else 0
        source = sources[parents[index] if index < len(parents) else 0]
        if source.parent:
            own = extra if isinstance(extra, KeysAndNotes) else KeysAndNotes(extra, b"")
            if (own.notes, source.parent) not in texts:
                texts[own.notes, source.parent] = with_parent_of(own.notes, source)
            result.append(KeysAndNotes(own.keys, texts[own.notes, source.parent]))
        else:
            result.append(extra)
    return result


def with_parent(services: Services, text: bytes) -> bytes:
    """Adds the parent to the encoded notes of a request's only job."""
    parents = _named_parents(services)
    return with_parent_of(text, _notes_of_child(services, parents[0])) if parents else text


def steps_with_parent(services: Services, plans: tuple[StepPlan, ...]) -> tuple[StepPlan, ...]:
    if not (text := with_parent(services, b"")):
        return plans
    source = decode_notes(text)
    return tuple(
        with_notes(plan, with_parent_of(notes_of_step(plan), source)) if plan.has_job else plan
        for plan in plans
    )


def notes_of_step(plan: StepPlan) -> bytes:
    return b"" if plan.needs is None else plan.needs.notes


def with_notes(plan: StepPlan, text: bytes) -> StepPlan:
    needs = replace(plan.needs or Needs(), notes=text)
    return replace(plan, needs=None if needs == Needs() else needs)
