"""The idempotency keys of steps (`Context.step_key`).

A step that ends without a result may have had its effect, so it keeps its key when it runs again.
But a retry from a step renews the keys of the job. So a try that has read its key and got no result
saves a *key use*, which that retry keeps. A step that succeeds at once saves nothing.
"""

from hashlib import blake2b

import msgspec

from ...wire.durable_values import KEY_USED, OF_CALL
from ...wire.moves import CompletedMove
from .recorded_cancels_and_timeouts import KeyParts, SavedInterruption
from .step_journal import UNDO_END, undo_key
lazy from .step_journal import StepJournal


def idempotency_key(journal: StepJournal, job_id: str, key: bytes) -> str:
    """Without a seed, the key depends on the job's creation time, because job ids can recur after a
    restore."""
    parts = _parts_of(journal, key)
    job = journal.key_seed or f"{job_id} {journal.created_at}"
    identity = f"{job} {parts.key_round} ".encode() + journal.key_name(key)
    identity += b" undone" * parts.times_undone
    return blake2b(identity, digest_size=16).hexdigest()


def _parts_of(journal: StepJournal, key: bytes) -> KeyParts:
    if journal.key_round is None:  # There was no retry, or an earlier release stored it.
        return KeyParts(journal.restarts, 0)
    use, times_undone = journal.key_uses.get(key), journal.times_undone.get(undo_key(key), 0)
    if use is not None and use.key is not None and use.key.times_undone == times_undone:
        return use.key
    return KeyParts(journal.key_round, times_undone)


def note_use(
    journal: StepJournal, key: bytes, began: int, *, is_call: bool = False
) -> CompletedMove | None:
    """Returns the move that saves the use of a step's key, unless that is saved already."""
    use = journal.key_uses.get(key)
    if key.endswith(UNDO_END) or (use is not None and use.restarts == journal.restarts):
        return None
    use = SavedInterruption(KEY_USED, msgspec.json.decode(key), after=began, is_call=is_call)
    use.restarts, use.key = journal.restarts, _parts_of(journal, key)
    use.key_name = msgspec.json.decode(journal.key_name(key))
    use.source = [*map(msgspec.json.decode, sorted(journal.taken_patches))] or None
    journal.key_uses[key] = use
    return msgspec.structs.replace(use.as_move(), facts=(OF_CALL,) if is_call else ())
