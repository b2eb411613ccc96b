"""The receipts and the idempotency keys of imported items.

A receipt is an entry in the table of idempotency keys. That table keeps long-lived keys on disk,
and both sides of a split inherit it.
"""

from cluster.machine.base.command_results import Submitted
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import was_debounced_since
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    find_prior_result,
    keep_until_expiry,
    remember_request,
)
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import ImportLost, Origin, StoredJob
from cluster.machine.stored.jobs.commands import SubmitJobs
from cluster.machine.stored.jobs.rows import REQUEST
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.jobs.tables.outbox_deduplication import NUMBERED_PREFIX
from quorate.wire.lost_work import IMPORT_DAYS_MAX

# Older work is refused, so no receipt expires while its item can still be imported.
KEPT_MS = IMPORT_DAYS_MAX * 86_400_000
PREFIX = "\x1dimported "  # Users' keys are printable.


def imported_as(state: State, item_id: int | str, *, is_rerun: bool = False) -> int:
    """Return the id that stands for a lost item in this cluster, or 0 if it has no receipt. With
    `is_rerun`, the import of the finished item does not count."""
    record = state.tables.requests.get(f"{PREFIX}{item_id}")
    return 0 if record is None or record.count < is_rerun else record.first


def write_receipt(
    state: State, command: ImportLost, item_id: int | str, as_id: int, *, is_rerun: bool
) -> None:
    record = KeyRecord(0, as_id, int(is_rerun), None, max(command.cut_ms, state.now_ms) + KEPT_MS)
    keep_until_expiry(state, REQUEST, f"{PREFIX}{item_id}", record)


def is_newer(state: State, command: ImportLost, job_id: int) -> bool:
    """Return whether a job or workflow of this cluster was created after the failover."""
    return job_id >= command.first_lost_id and not imported_as(state, job_id)


def resubmitted_as(state: State, command: ImportLost, item: StoredJob) -> int:
    """Return the replicated job that has taken a submission of the item's unique key after the
    failover, or 0."""
    ids = (each.id for each in item.follows if item.is_replaceable)
    return next((i for i in ids if was_debounced_since(state, i, command.first_lost_id)), 0)


def repeated_as(state: State, command: ImportLost, origin: Origin) -> int:
    """Return the id that the item's sender got when it repeated its request after the failover, or
    0 if it has not done so."""
    record = command.requests.get(origin.request_key)
    if record is None:
        return 0
    result = find_prior_result(state, SubmitJobs([], origin.request_key, record.fingerprint))
    if not isinstance(result, Submitted):
        return 0
    ids = range(result.first, result.first + result.count) if result.ids is None else result.ids
    found = max(ids[origin.position], 0) if origin.position < len(ids) else 0
    is_redirected = len(ids) == 1 and result.first != found == imported_as(state, result.first)
    return 0 if found == origin.id or is_redirected else found


def redirect_request(state: State, command: ImportLost, key: str, lost_id: int, as_id: int) -> None:
    """Store the idempotency key of a superseded item, so that a repeated request gets the newer
    work instead of replacing it. The lost id in `first` tells `repeated_as` that no client has
    repeated the request. A batch keeps its original response."""
    record = command.requests.get(key)
    is_single = record is not None and (len(record.ids or ()) or record.count) == 1
    restore_request(state, command, key, Submitted(lost_id, 0, [as_id]) if is_single else None)


def restore_request(state: State, command: ImportLost, key: str, new: Submitted | None) -> None:
    """Store an idempotency key again, unless it has expired or is in use. `new` replaces the
    original response."""
    record = command.requests.get(key)
    if record is None:
        return
    ttl_ms = max(record.expires_ms - state.now_ms, 0)
    request = SubmitJobs([], key, record.fingerprint, ttl_ms)
    if (ttl_ms or key.startswith(NUMBERED_PREFIX)) and find_prior_result(state, request) is None:
        response = Submitted(record.first, record.count, record.ids)
        remember_request(state, request, response if new is None else new)
