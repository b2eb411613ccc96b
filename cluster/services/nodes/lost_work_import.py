"""Takes back the work that a failover lost."""

from base64 import b64decode
from contextlib import suppress
from hashlib import sha256
from typing import cast

import msgspec
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.encryption_at_rest import CannotEncrypt
from cluster.actors.payloads.tenant_key_cache import associated_data_of
from cluster.actors.proposals.audit_context import SIGNER
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.jobs.resource_type import jobs_audit_target
from cluster.machine.reducers.workflows.unique_keys import holder
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import NoteAct
from cluster.machine.stored.imports.commands import (
    Imported,
    ImportLost,
    ImportSignals,
    Item,
    StoredJob,
    StoredWorkflow,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Dependency
from cluster.services.access.key_namespaces import key_prefixes
from cluster.services.access.proposing import propose
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.job_dependencies import resolve_dependency
from cluster.services.jobs.unique_key_scoping import unique_key_holders
from cluster.services.nodes.identity import own_generation
from cluster.services.nodes.lost_work_conflicts import find_successor, remaining_conflict
from cluster.services.nodes.lost_work_keys import separated_items
from quorate.wire import decoders
from quorate.wire.lost_work import (
    OTHER_CLUSTER,
    REFUSALS,
    LostWorkAnswer,
    LostWorkOutcome,
    LostWorkRequest,
    Refusal,
    copy_request_key,
    export_key,
)

BYTES_MAX = 24 << 20  # A log entry must fit into one message between nodes.


class Source(msgspec.Struct, array_like=True, frozen=True):
    """The cluster that lost the work. All cells of an installation have the same `secret_hash`,
    which is empty without access control."""

    incarnation: str
    cell: str
    secret_hash: bytes

    @classmethod
    def of(cls, state: State, incarnation: str) -> Source:
        opening = state.tables.access.opening
        digest = b"" if opening is None else sha256(b"import " + opening.node_secret).digest()
        return cls(incarnation, directory.own_cell(state), digest)


async def import_lost_work(node: NodeParts, request: LostWorkRequest) -> LostWorkAnswer:
    source, command = _decode(request.data)
    _require_same_cluster(node, source)
    _require_wrapping_keys(node, command)
    if isinstance(command, ImportSignals):
        return await _import_signals(node, command)
    async with separated_items(node, command.items) as undecided:
        result = await _import(node, command, undecided)
    if result.new_ids and (signer := SIGNER.get()):
        await propose(node, NoteAct(signer, "import", jobs_audit_target(result.new_ids)))
    pairs = zip(command.items, result.outcomes, strict=True)
    return LostWorkAnswer([await _render(node, command, item, each) for item, each in pairs])


async def _import_signals(node: NodeParts, command: ImportSignals) -> LostWorkAnswer:
    result: Imported = await propose(node, command)
    outcomes = [
        _refused(node.raft.state, signal.id, signal.name, outcome)
        if isinstance(outcome, str)
        else LostWorkOutcome(signal.id, signal.id)
        for signal, outcome in zip(command.signals, result.outcomes, strict=True)
    ]
    if (count := result.outcomes.count(0)) and (signer := SIGNER.get()):
        await propose(node, NoteAct(signer, "import", f"{count} events and answers"))
    return LostWorkAnswer(outcomes)


async def _import(node: NodeParts, command: ImportLost, undecided: set[int]) -> Imported:
    ended: dict[int, Dependency] = {}
    for item in command.items:
        if isinstance(item, StoredWorkflow) and item.row.state == lifecycle.RUNNING:
            item.superseded_by = _submitted_copy(node, item)
        elif isinstance(item, StoredJob) and not receipts.imported_as(
            node.raft.state, item.origin.id, is_rerun=item.is_rerun
        ):
            if not lifecycle.is_finished(item.letter().job.state):
                copy_id = _submitted_copy(node, item)
                item.superseded_by = copy_id or await find_successor(node, command, item)
                if not item.superseded_by and item.origin.id in undecided:
                    item.superseded_by = None
            await _add_ended_dependencies(node, item, ended)
    result: Imported = await propose(node, replace(command, ended=tuple(ended.values())))
    return result


async def _render(
    node: NodeParts, command: ImportLost, item: Item, outcome: int | str
) -> LostWorkOutcome:
    state, origin = node.raft.state, item.origin
    if isinstance(outcome, int):
        conflict = await remaining_conflict(node, command, item, outcome)
        return LostWorkOutcome(str(origin.id), str(outcome), conflict)
    return _refused(state, str(origin.id), origin.queue, outcome)


def _refused(state: State, item_id: str, name: str, refusal: str) -> LostWorkOutcome:
    cell = directory.owner_of(state, name) if refusal == "other_cell" else None
    return LostWorkOutcome(item_id, None, REFUSALS[cast(Refusal, refusal)], cell)


def _decode(text: str) -> tuple[Source, ImportLost]:
    if len(text) // 4 * 3 > BYTES_MAX:
        raise ProblemError("payload_too_large", f"an import may have {BYTES_MAX >> 20} MiB at most")
    try:
        return decoders.decode_msgpack(
            b64decode(text), type=tuple[Source, ImportLost | ImportSignals]
        )
    except ValueError, msgspec.DecodeError, RecursionError:
        problem = "the data cannot be read: run `quorate cluster lost` with the nodes' release"
        raise ProblemError("validation", problem, pointer="/data") from None


def _require_same_cluster(node: NodeParts, source: Source) -> None:
    """Only the cluster that lost the work, and cells that were split from it, have not used the
    work's ids for something else."""
    state = node.raft.state
    own = Source.of(state, node.raft.consensus.members().incarnation)
    lineage = [own.cell]
    while (row := directory.cells(state).find(lineage[-1])) and row.parent not in ("", *lineage):
        lineage.append(row.parent)
    is_related = b"" != source.secret_hash == own.secret_hash and source.cell in lineage
    if source.incarnation != own.incarnation and not is_related:
        raise ProblemError("conflict", OTHER_CLUSTER)
    if not state.first_id_after_restore:
        raise ProblemError(
            "conflict", "this cluster has not failed over: give the new primary in --nodes"
        )


def _require_wrapping_keys(node: NodeParts, command: ImportLost) -> None:
    """The import restores a lost data key. Its tenant would stop if no node could unwrap it."""
    for row in command.payload_keys:
        if row.box and node.raft.state.tables.payload_keys.find(row.tenant) is None:
            wrapping = node.data_keys.wrapping_key(row.tenant)
            with suppress(CannotEncrypt):
                if wrapping.is_on and wrapping.open(row.box, associated_data_of(row.tenant)):
                    continue
            raise ProblemError(
                "conflict",
                f"lost jobs of {row.tenant} are encrypted with a key that this node lacks: copy "
                f"the line `{row.tenant}=...` from the old primary's encryption_key_file",
            )


def _submitted_copy(node: NodeParts, item: StoredJob | StoredWorkflow) -> int:
    """Return the copy that an operator has submitted for this item, or 0. A copy with the item's
    own unique key is found only by its idempotency key here."""
    state, queue = node.raft.state, item.origin.queue
    prefixes = key_prefixes(node, queue)
    request_key = copy_request_key(item.origin.id, item.created_ms)
    for prefix in prefixes:
        if (record := state.tables.requests.get(prefix + request_key)) and record.count:
            return record.first
    keys = (export_key(each, item.origin.id) for each in range(own_generation(node.raft) + 1))
    if isinstance(item, StoredWorkflow):
        return max(holder(state, prefix + key) for key in keys for prefix in prefixes)
    task = item.letter().job.spec_row.spec.name
    return next((job for key in keys for job in unique_key_holders(node, key, task, queue)), 0)


async def _add_ended_dependencies(
    node: NodeParts, item: StoredJob, ended: dict[int, Dependency]
) -> None:
    waits = item.waits_for
    for lost_id in waits.open if waits is not None and not waits.in_order else ():
        job_id = receipts.imported_as(node.raft.state, lost_id) or lost_id
        with suppress(ProblemError):  # The state machine refuses the item if it needs this job.
            if job_id not in ended and (found := await resolve_dependency(node, job_id, 0)).status:
                ended[job_id] = found
