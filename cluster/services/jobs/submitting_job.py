"""Records which job has submitted a job or workflow, in the notes of the new jobs.

The notes also get fingerprints of the ancestors' metadata, so that an erasure by metadata finds a
job whose parent has been erased or has expired. The metadata itself would outlive that erasure.
The id of the first ancestor is stored with the fingerprints, for an erasure by id.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import islice, repeat

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.jobs.key_and_date_filter import leading_id
from cluster.machine.stored.durable.commands import Call
from cluster.machine.stored.jobs.rows import Callback, Needs
from cluster.machine.stored.jobs.tables.notes import NO_NOTES, Notes, decode_notes
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.sending_job import NAMED_PARENTS
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.services.jobs.description_and_metadata import KeysAndNotes
from quorate.wire import parent_jobs
from quorate.wire.parsing import encoded_attributes as attributes
from quorate.wire.parsing.job_fields import METADATA_MAX
from quorate.wire.parsing.trace_ids import trace_seed_of

ORIGIN = ""  # The name of the first ancestor in `Notes.ancestry`. No metadata has this name.

QueueNotes = tuple[bytes, str]  # The encoded notes of a job or step, and its queue.


def origin_mark(work_id: int) -> str:
    return f"#{work_id}"


def workflow_of(view: JobView) -> int:
    return next((step[0] for tag in view.spec.tags[::-1] if (step := attributes.step_in(tag))), 0)


def key_parent(view: JobView) -> int:
    return leading_id(attributes.given_key(view.spec.queue, view.unique_key))


def has_shared_key(view: JobView, notes: Notes) -> bool:
    """Returns whether others than its parent can have submitted the job or its workflow too."""
    return notes.in_shared_run or (bool(view.unique_key) and key_parent(view) != notes.parent)


def notes_of_steps(flow: Workflow) -> list[QueueNotes]:
    """Returns the notes of the steps, each with its queue."""
    return [(plan.needs.notes, plan.spec.queue) for plan in flow.plans if plan.needs is not None]


def metadata_pairs(notes: Iterable[bytes]) -> set[tuple[str, str]]:
    return {pair for each in {*notes} for pair in decode_notes(each).metadata.items()}


def agreed_metadata(node: NodeParts, steps: Collection[QueueNotes]) -> dict[str, str]:
    """Returns the metadata of one tenant's steps, without names that have several values."""
    if len({*map(node.data_keys.owner_of, {queue for _, queue in steps})}) > 1:
        return {}
    pairs = metadata_pairs(notes for notes, _ in steps)
    counts = Counter(name for name, _ in pairs)
    return {name: value for name, value in sorted(pairs) if counts[name] == 1}


def fingerprints(node: NodeParts, tenant: str, metadata: Mapping[str, str]) -> dict[str, str]:
    key = blake2b(repr(node.raft.state.public_id_secret).encode()).digest()
    return {
        name: blake2b(f"{tenant}={name}={value}".encode(), digest_size=8, key=key).hexdigest()
        for name, value in metadata.items()
    }


def named_parents(node: NodeParts) -> list[int]:
    """Returns the parent of all the request's jobs, or that of each job, or nothing."""
    if not (text := NAMED_PARENTS.get()):
        return []
    return parent_jobs.decode(text, trace_seed_of(node.raft.consensus.cluster_id))


def _notes_of_child(node: NodeParts, parent_id: int) -> Notes:
    # A background task can outlive the job that has started it, and then works for others.
    parent = views.job(node.raft.state, parent_id)
    if parent is None or not PRINCIPAL.get().sees(parent.spec.queue):
        return NO_NOTES
    notes = decode_notes(parent.notes)
    tenant = node.data_keys.owner_of(parent.spec.queue)
    metadata = notes.metadata
    origin = parent_id
    flow = node.raft.state.tables.workflows.by_id.get(workflow_of(parent))
    # Anybody can imitate a workflow's tag, so the tag does not lead into another tenant.
    if flow is not None and node.data_keys.owner_of(flow.plans[0].spec.queue) == tenant:
        metadata = agreed_metadata(node, notes_of_steps(flow)) | metadata
        origin = flow.id
    marks = fingerprints(node, tenant, metadata)
    older = (name for name in notes.ancestry if name not in marks and name != ORIGIN)
    inherited = [*islice(older, max(0, METADATA_MAX - len(marks)))]
    marks |= {name: notes.ancestry[name] for name in inherited}
    marks[ORIGIN] = notes.ancestry.get(ORIGIN) or origin_mark(origin)
    if not has_shared_key(parent, notes):
        inherited = [name for name in inherited if name in notes.shared_names]
    shared_names = dict.fromkeys([*inherited, *notes.shared_metadata])
    return Notes(parent=parent_id, ancestry=marks, shared_names=tuple(shared_names))


def with_parent_of(text: bytes, source: Notes) -> bytes:
    """Returns encoded notes with the parent of `source`, or without one if `source` has none."""
    own = decode_notes(text)
    return replace(source, description=own.description, metadata=own.metadata).text


def with_parents(
    node: NodeParts, extras: Sequence[KeysOrNotes], positions: Iterable[int]
) -> Sequence[KeysOrNotes]:
    """Adds the parents to the keys and notes of the jobs at these positions of the request."""
    if not (parents := named_parents(node)):
        return extras
    sources = {each: _notes_of_child(node, each) for each in {0, *parents}}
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


def with_parent(node: NodeParts, text: bytes) -> bytes:
    """Adds the parent to the encoded notes of a request's only job."""
    parents = named_parents(node)
    return with_parent_of(text, _notes_of_child(node, parents[0])) if parents else text


def steps_with_parent(
    node: NodeParts, plans: tuple[StepPlan, ...], key: str
) -> tuple[StepPlan, ...]:
    if not (text := with_parent(node, b"")):
        return plans
    source = decode_notes(text)
    source = replace(source, in_shared_run=bool(key) and leading_id(key) != source.parent)
    return tuple(
        with_notes(plan, with_parent_of(notes_of_step(plan), source)) if plan.has_job else plan
        for plan in plans
    )


def call_with_parent(node: NodeParts, call: Call, inherited: Collection[str]) -> Call:
    """Records the caller as the parent of a called job, its callbacks and its undo. `inherited` are
    the names of the metadata that the job has only from its caller."""
    source = _notes_of_child(node, call.job_id)
    (group,) = call.groups
    keys = [attributes.given_key(group.spec.queue, key) for key in group.unique_keys or () if key]
    is_shared = any(leading_id(key) != call.job_id for key in keys)
    shared = tuple(name for name in inherited if is_shared or name in source.shared_names)
    notes = with_parent_of(call.notes, replace(source, shared_metadata=shared))
    metadata = decode_notes(call.notes).metadata
    own = {name: value for name, value in metadata.items() if name not in inherited}
    marks = fingerprints(node, node.data_keys.owner_of(group.spec.queue), own)
    source = replace(_with_marks(source, marks), in_shared_run=is_shared)
    group = replace(
        group,
        on_success=_callback_with_parent(group.on_success, source),
        on_failure=_callback_with_parent(group.on_failure, source),
    )
    return replace(call, groups=[group], undo=_callback_with_parent(call.undo, source), notes=notes)


def _with_marks(source: Notes, marks: Mapping[str, str]) -> Notes:
    """A call's callbacks and undo work for the person that the call names, and not its caller's."""
    if not marks or not source.parent:
        return source
    older = (name for name in source.ancestry if name not in marks and name != ORIGIN)
    kept = [*islice(older, max(0, METADATA_MAX - len(marks))), ORIGIN]
    return replace(
        source,
        ancestry={name: source.ancestry[name] for name in kept} | dict(marks),
        shared_names=tuple(name for name in source.shared_names if name not in marks),
    )


def _callback_with_parent(callback: Callback | None, source: Notes) -> Callback | None:
    if callback is None:
        return None
    needs = callback.needs or Needs()
    return replace(
        callback,
        needs=replace(needs, notes=with_parent_of(needs.notes, source)),
        on_success=_callback_with_parent(callback.on_success, source),
        on_failure=_callback_with_parent(callback.on_failure, source),
    )


def notes_of_step(plan: StepPlan) -> bytes:
    return b"" if plan.needs is None else plan.needs.notes


def with_notes(plan: StepPlan, text: bytes) -> StepPlan:
    needs = replace(plan.needs or Needs(), notes=text)
    return replace(plan, needs=None if needs == Needs() else needs)
