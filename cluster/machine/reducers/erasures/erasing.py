"""Removes the values of erased work from the state. Unique keys and schedules' ledgers stay, so
erased work does not run again."""

from msgspec import json
from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, CreatedId, Rejected, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.audit.apply_and_audit import write_entry
from cluster.machine.reducers.broker.records import delete_records
from cluster.machine.reducers.dead_letters.retry_and_purge import delete_dead_letter
from cluster.machine.reducers.durable.views import questions
from cluster.machine.reducers.erasures.obstacles import is_unfinished
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    free_unique,
    keep_erased_key,
)
from cluster.machine.reducers.jobs.watchers import notify_purged
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.undo.deleted_tenant_cleanup import drop_lone_follow_ups
from cluster.machine.state import State
from cluster.machine.stored.audit.rows import JSON_NULL
from cluster.machine.stored.broker.commands import DeleteRecords
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls
from cluster.machine.stored.erasures.commands import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.stored.erasures.rows import CleanedStore, Erasure, ScrubRequest
from cluster.machine.stored.erasures.tables import CleanedStores, ScrubRequests, pack_ids
from cluster.machine.stored.undo.tables import LIST_ONLY_KINDS, UndoLog

IDS_PER_AUDIT_ENTRY = 200


@reduces(EraseWork)
def erase_work(state: State, command: EraseWork, effects: Effects) -> Yielding[Result]:
    table = erasures(state)
    if table.is_full and table.evicted_to == table.files_deleted_to:
        return Rejected.FULL
    for work_id in (*command.job_ids, *command.workflow_ids, *command.parent_ids):
        if work_id >= state.next_job_id or is_unfinished(state, work_id):
            return Rejected.IN_USE
    for work_id, key in command.unique_keys.items():
        keep_erased_key(state, key, work_id)
        yield
    yield from _erase_jobs(state, command)
    for flow in filter(None, map(state.tables.workflows.by_id.get, command.workflow_ids)):
        state.tables.workflows.forget(flow)
        yield
    yield from delete_records(state, DeleteRecords(command.broker_records, []), effects)
    row = Erasure(
        table.last_number + 1,
        state.now_ms,
        command.tenant,
        packed_jobs=pack_ids(command.job_ids),
        packed_workflows=pack_ids(command.workflow_ids),
        files=command.files,
    )
    table.add(row)
    if command.by:
        _audit(state, command.by, row)
    effects.erasures_changed = True
    return CreatedId(row.number)


def _erase_jobs(state: State, command: EraseWork) -> Yielding[None]:
    tables = state.tables
    for job_id in command.job_ids:
        if (letter := delete_dead_letter(state, job_id)) is not None:
            notify_purged(state, job_id, letter.job.payload)
        tables.callers.drop(job_id)
        tables[StreamedCalls].drop(job_id)
        tables.loose_ends.drop(job_id)
        if (mailbox := tables.mailboxes.by_job.get(job_id)) is not None:
            tables.mailboxes.drop(mailbox)
        free_unique(state, command.cache_keys.get(job_id, ""), job_id)
        yield
    job_ids = set(command.job_ids)
    ended = questions(state).ended
    for question in [each for each in ended.values() if each.job_id in job_ids]:
        del ended[question.id]
    for undo_id in sorted(tables.undo_log.pages):
        yield from _erase_undo_data(tables.undo_log, undo_id, job_ids)


def _erase_undo_data(log: UndoLog, undo_id: int, job_ids: set[int]) -> Yielding[None]:
    is_changed = False
    for number in sorted(log.pages.get(undo_id, ())):
        page = log.pages.get(undo_id, {}).get(number)  # It may have been evicted meanwhile.
        if page is None or page.kind in (*LIST_ONLY_KINDS, "schedule"):
            continue
        image = page.before_image()
        if not job_ids.isdisjoint(image.described_ids()):
            log.keep_jobs(page, {*image.letters.jobs.ids} - job_ids, int(Rejected.ERASED))
            is_changed = True
        yield
    if is_changed:
        drop_lone_follow_ups(log, undo_id)


def _audit(state: State, by: str, row: Erasure) -> None:
    for kind, ids in (("jobs", row.job_ids), ("workflows", row.workflow_ids)):
        for start in range(0, len(ids), IDS_PER_AUDIT_ENTRY):
            erased = json.encode({kind: [*map(str, ids[start : start + IDS_PER_AUDIT_ENTRY])]})
            write_entry(state, by, "erase", f"erasure {row.number}", erased, JSON_NULL)


@reduces(SettleErasedFiles)
def settle_files(state: State, command: SettleErasedFiles, effects: Effects) -> Yielding[Result]:
    table = erasures(state)
    shared = set(command.shared)
    settled = shared.union(command.deleted)
    for row in [*table.awaiting_files.values()]:
        pending = tuple(each for each in row.files if each not in settled)
        kept = tuple(each for each in row.files if each in shared)
        table.put(replace(row, files=pending, shared_files=row.shared_files + kept))
        yield
    effects.erasures_changed = True
    return DONE


@reduces(RequestScrub)
def request_scrub(state: State, command: RequestScrub, effects: Effects) -> Result:
    table = state.tables[ScrubRequests]
    table.put(ScrubRequest(table.last.number + 1, state.now_ms))
    effects.erasures_changed = True
    return CreatedId(table.last.number)


@reduces(NoteCleanedStore)
def note_cleaned_store(state: State, command: NoteCleanedStore, effects: Effects) -> Result:
    table = state.tables[CleanedStores]
    earlier = table.find(command.address)
    versioning = command.versioning
    # The old versions of earlier files do not go away when a later worker cannot tell.
    if earlier is not None and earlier.versioning == "on" and versioning == "unknown":
        versioning = "on"
    table.put(CleanedStore(command.address, versioning, state.now_ms))
    return DONE
