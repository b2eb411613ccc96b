"""Converts the mailbox operations that workers report for durable functions into log records."""

import re

from msgspec import UNSET

from cluster.machine.durable.step_journal import (
    Await,
    CloseMailbox,
    GiveBack,
    JournalOperation,
    Publish,
    Reply,
    Wait,
)
from cluster.machine.mailboxes.table import TOPIC_PREFIX
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import to_ms
from quorate.wire.durable import Move
from quorate.wire.mailboxes import NAME_PATTERN, NAME_RULE, VALUE_BYTES_MAX
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL
from quorate.wire.parsing.nesting_depth import is_too_deep
from quorate.wire.parsing.stored_secret_references import escape_secret_refs

MAILBOX_KINDS = frozenset(("receive", "reply", "reject", "give_back", "publish", "close_mailbox"))


def mailbox_operation(now_ms: int, job_id: int, move: Move) -> JournalOperation:
    """Validates one mailbox operation and builds its record for the log. Raises ProblemError."""
    move_identity = job_id, move.attempt, move.number
    if move.kind == "close_mailbox":
        return CloseMailbox(*move_identity)
    if move.kind == "give_back":
        return GiveBack(*move_identity, move.wait, move.known)
    if move.kind == "receive":
        topics = tuple(TOPIC_PREFIX + name for name in _validated_names(move))
        due_ms = now_ms + to_ms(move.seconds) if to_ms(move.seconds) else 0
        return Await(*move_identity, Wait(move.wait, bytes(move.name), due_ms, topics, move.began))
    value = EXPLICIT_NULL if move.value is UNSET else bytes(move.value)
    if len(value) > VALUE_BYTES_MAX:
        text = (
            f"The value has {len(value):,} bytes, and {VALUE_BYTES_MAX:,} are allowed. Store the "
            "data elsewhere and give its address."
        )
        raise ProblemError("payload_too_large", text)
    if is_too_deep(value):
        raise ProblemError("validation", "The value is nested too deeply.")
    value = escape_secret_refs(value)
    if move.kind == "publish":
        return Publish(*move_identity, _validated_names(move)[0], value, move.types)
    return Reply(*move_identity, move.wait, value, move.kind == "reject", move.types)


def _validated_names(move: Move) -> list[str]:
    if not move.events or not all(re.fullmatch(NAME_PATTERN, name) for name in move.events):
        raise ProblemError("validation", f"each event name in `events` must have {NAME_RULE}.")
    return move.events
