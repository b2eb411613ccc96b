"""Applies imports: decides whether each item is imported, superseded or refused.

Lost events and answers are delivered before the jobs. An event keeps the rest of its TTL, and does
not replace a newer event of its name. A waiting job whose successor has finished in the old region
is cancelled, unless other work needs it. A total timeout does not count the time for which the job
was lost.
"""

from copy import deepcopy

from cluster.machine.base.command_results import Rejected, Result, Submitted
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.imports import receipts
from cluster.machine.reducers.imports.jobs import import_job, repeat_calls_of
from cluster.machine.reducers.imports.schedule_runs import record_imported_run
from cluster.machine.reducers.imports.signals import deliver_answer, deliver_event
from cluster.machine.reducers.imports.workflows import import_workflow
from cluster.machine.reducers.mailboxes.delivery import deliver, open_mailbox, why_not_deliverable
from cluster.machine.reducers.mailboxes.handover import mailbox_for_sender
from cluster.machine.reducers.nodes.ids_after_restore import FAILOVER_IDS
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.tenants.records import record_settings
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import (
    Imported,
    ImportLost,
    ImportSignals,
    Item,
    LostAnswer,
    LostEvent,
    StoredJob,
    StoredMessage,
    StoredWorkflow,
)
from cluster.machine.stored.tenants.tables import NO_TENANT
from quorate.wire.lost_work import Refusal

ITEMS_PER_YIELD = 20
DELIVERED = 1  # What the receipt of a signal has in place of an id.


def key_owner(queue: str) -> str:
    tenant, dot, _ = queue.partition(".")
    return tenant if dot else NO_TENANT


@reduces(ImportLost)
def import_lost(state: State, command: ImportLost, effects: Effects) -> Yielding[Result]:
    result, refusals = Imported([], []), _tenant_refusals(state, command)
    for count, item in enumerate(command.items, 1):
        if count % ITEMS_PER_YIELD == 0:
            yield
        origin = item.origin
        is_rerun = not isinstance(item, StoredMessage) and item.is_rerun
        outcome: int | Refusal | None = (
            receipts.imported_as(state, origin.id, is_rerun=is_rerun)
            or _refusal(state, command, origin.queue)
            or refusals.get(key_owner(origin.queue))
        )
        if not outcome:
            # The tables keep the item's rows and change them, and a command must stay as it is.
            outcome = yield from _import(state, command, deepcopy(item), effects)
            if isinstance(outcome, int):
                receipts.write_receipt(state, command, origin.id, outcome, is_rerun=is_rerun)
            if outcome == origin.id:
                result.new_ids.append(origin.id)
                _restore_data_key(state, command, key_owner(origin.queue))
        result.outcomes.append(outcome)
    return result


@reduces(ImportSignals)
def import_signals(state: State, command: ImportSignals, effects: Effects) -> Yielding[Result]:
    result, refusals = Imported([], []), _tenant_refusals(state, command)
    for signal in command.signals:
        yield
        if receipts.imported_as(state, signal.id):
            result.outcomes.append(0)
            continue
        refusal = _refusal(state, command, signal.name) or refusals.get(signal.owner)
        if refusal is None and isinstance(signal, LostEvent):
            refusal = yield from deliver_event(state, signal, effects)
        elif refusal is None and isinstance(signal, LostAnswer):
            refusal = deliver_answer(state, signal, effects)
        if refusal is None:
            receipts.write_receipt(state, command, signal.id, DELIVERED, is_rerun=False)
            _restore_data_key(state, command, signal.owner)
        result.outcomes.append(refusal or 0)
    return result


def _refusal(state: State, command: ImportLost, name: str) -> Refusal | None:
    if state.now_ms >= command.cut_ms + receipts.KEPT_MS:
        return "too_old"
    is_elsewhere = directory.owner_of(state, name) not in (None, directory.own_cell(state))
    return "other_cell" if is_elsewhere else None


def _tenant_refusals(state: State, command: ImportLost) -> dict[str, Refusal]:
    tables, refusals = state.tables, dict[str, Refusal]()
    for old in command.payload_keys:
        new = tables.payload_keys.find(old.tenant)
        # A key that is wrapped anew keeps the time at which it was made.
        if new is not None and new.box != old.box and not 0 < new.made_ms == old.made_ms:
            refusals[old.tenant] = "other_data_key"
    for tenant in command.tenants:
        if tenant not in state.tenant_names():
            refusals[tenant] = "no_tenant"
    for entry in tables.audit.rows() if command.tenants else ():
        if entry.at_ms >= command.cut_ms and entry.deleted_tenant:
            refusals[entry.deleted_tenant] = "tenant_deleted"
    return refusals


def _restore_data_key(state: State, command: ImportLost, tenant: str) -> None:
    """Store a data key that was itself lost, because the imported item is encrypted with it."""
    for row in command.payload_keys:
        if row.tenant == tenant and state.tables.payload_keys.find(tenant) is None:
            state.tables.payload_keys.put(row)
            record_settings(state, tenant)


def _import(
    state: State, command: ImportLost, item: Item, effects: Effects
) -> Yielding[int | Refusal]:
    """Return the id that stands for the item from now on, or why the item is refused."""
    origin = item.origin
    if origin.id >= state.next_job_id:  # It comes from a rival generation, which skipped more ids.
        state.next_job_id = origin.id + FAILOVER_IDS
    if origin.parent_id:
        parent_id = receipts.imported_as(state, origin.parent_id)
        if parent_id != origin.parent_id:
            return parent_id or "parent_missing"
    if isinstance(item, StoredMessage):
        return _import_message(state, command, item, effects)
    if isinstance(item, StoredWorkflow):
        outcome = yield from import_workflow(state, command, item, effects)
    else:
        outcome = import_job(state, command, item, effects)
    job = item if isinstance(item, StoredJob) else None
    keys = [origin.request_key, *(job.other_keys if job else ())]
    if outcome == origin.id:
        for key in keys:
            receipts.restore_request(state, command, key, None)
        record_imported_run(state, item)
    elif isinstance(outcome, int):
        # A recipient's own key returns with its message.
        for key in keys[1:] if job and job.is_recipient else keys:
            receipts.redirect_request(state, command, key, origin.id, outcome)
        if job:
            repeat_calls_of(state, origin.id, effects)
    return outcome


def _import_message(
    state: State, command: ImportLost, item: StoredMessage, effects: Effects
) -> int | Refusal:
    origin, message = item.origin, item.message
    if newer_id := receipts.repeated_as(state, command, origin):
        return newer_id
    job_id = receipts.imported_as(state, item.job_id) or (0 if item.is_job_lost else item.job_id)
    if not job_id:
        return "parent_missing"
    if job_id != item.job_id or not item.is_job_lost:
        rejection = why_not_deliverable(state, job_id, origin.queue, message)
        if rejection is Rejected.FINISHED and message.job is not None:
            successor = mailbox_for_sender(state, message.job, origin.queue, effects)
            if successor is not None:
                job_id = successor.job_id
                rejection = why_not_deliverable(state, job_id, origin.queue, message)
        if rejection is not None:
            is_full = rejection in (Rejected.MAILBOX_FULL, Rejected.MAILBOXES_FULL)
            return "no_room" if is_full else "no_recipient"
        mailbox = open_mailbox(state, job_id, origin.queue)
        if mailbox.find(message.id) is None:
            state.tables.mailboxes.add_unread(mailbox, [message])
            deliver(state, job_id, effects)
    response = None if job_id == item.job_id else Submitted(job_id, 0, [job_id, message.id])
    receipts.restore_request(state, command, origin.request_key, response)
    return origin.id
