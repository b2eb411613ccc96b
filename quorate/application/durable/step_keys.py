"""The idempotency keys of steps (`Context.step_key`).

A step that ends without a result may have had its effect, so it keeps its key when it runs again.
But a retry by hand may repeat earlier work, whose new result gives the step other arguments. The
old key would then get an error or the old answer. So a try that has read its key and got no result
saves a *key use*, with a digest of its arguments. A step that succeeds at once saves nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from ...wire.durable_values import KEY_USED
from .recorded_cancels_and_timeouts import KeyParts, SavedInterruption
from .step_journal import UNDO_END, undo_key

if TYPE_CHECKING:
    from .function_attempt import Function
    from .step_journal import StepJournal
    from .step_store_interface import DurableRequest

Call = Callable[[], Awaitable[Any]]


def idempotency_key(journal: StepJournal, job_id: str, key: bytes) -> str:
    """Without a seed, the key depends on the job's creation time, because job ids can recur after a
    restore."""
    parts = _parts_of(journal, key)
    job = journal.key_seed or f"{job_id} {journal.created_at}"
    identity = f"{job} {parts.key_round} ".encode() + journal.first_name(key)
    identity += b" undone" * parts.times_undone
    if parts.variant:
        identity += b" variant %d" % parts.variant
    return blake2b(identity, digest_size=16).hexdigest()


def _parts_of(journal: StepJournal, key: bytes) -> KeyParts:
    if journal.key_round is None:  # There was no retry, or one below feature level 14.
        return KeyParts(journal.restarts, 0)
    use, times_undone = journal.key_uses.get(key), journal.times_undone.get(undo_key(key), 0)
    if use is not None and use.key is not None and use.key.times_undone == times_undone:
        return use.key
    return KeyParts(journal.key_round, times_undone)


def note_use(journal: StepJournal, key: bytes, call: Call, began: int) -> DurableRequest | None:
    """Returns the move that saves the use of a step's key, unless that is saved already."""
    use = journal.key_uses.get(key)
    if key.endswith(UNDO_END) or (use is not None and use.restarts == journal.restarts):
        return None
    return _new_use(journal, key, _parts_of(journal, key), _digest(call), began)


async def choose_key(function: Function, key: bytes, call: Call) -> None:
    """Chooses the key of a step that has used one before a retry by hand. The choice is saved
    before the step runs, so that every later attempt has the same key."""
    journal = function.journal
    use = journal.key_uses[key]
    if use.restarts == journal.restarts or journal.key_round is None:
        return
    parts, arguments = _parts_of(journal, key), _digest(call)
    has_new_results = function.decisions.received > use.number
    if has_new_results and arguments != use.arguments:
        parts = replace(parts, variant=journal.restarts)
    await function.send_move(_new_use(journal, key, parts, arguments, function.known))


def _new_use(
    journal: StepJournal, key: bytes, parts: KeyParts, arguments: str, began: int
) -> DurableRequest:
    use = SavedInterruption(KEY_USED, msgspec.json.decode(key), after=began)
    use.restarts, use.key, use.arguments = journal.restarts, parts, arguments
    journal.key_uses[key] = use
    return use.as_move()


def _digest(call: Call) -> str:
    """Returns a digest of those arguments of a step that are data, unlike a connection."""
    digest = blake2b(digest_size=8)
    arguments, options = (call.args, call.keywords) if isinstance(call, partial) else ((), {})
    for name, value in (*(("", each) for each in arguments), *sorted(options.items())):
        if not callable(value):  # A plain step has its function as an argument.
            digest.update(name.encode() + b"=" + _as_json(value))
    return digest.hexdigest()


def _as_json(value: Any) -> bytes:
    try:
        return msgspec.json.encode(value, enc_hook=_fields_of_model, order="deterministic")
    except Exception:  # The step's own error must not be lost.
        return b"null"


def _fields_of_model(value: Any) -> Any:
    return value.model_dump() if hasattr(type(value), "model_dump") else None
