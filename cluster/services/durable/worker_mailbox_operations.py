"""Converts the mailbox operations that workers report for durable functions into log records."""

import re
from collections.abc import Sequence

from msgspec import UNSET

from cluster.machine.stored.durable.commands import (
    Await,
    CloseMailbox,
    GiveBack,
    JournalOperation,
    Publish,
    Reply,
)
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.mailboxes.tables import TOPIC_PREFIX
from cluster.services.base.errors import ProblemError
from cluster.services.base.times import to_ms
from quorate.wire.mailboxes import NAME_PATTERN, NAME_RULE, VALUE_BYTES_MAX
from quorate.wire.moves import (
    CloseMailboxMove,
    GiveBackMove,
    MailboxMove,
    MoveId,
    PublishMove,
    ReceiveMove,
    RejectMove,
    ReplyMove,
    ValueMove,
)
from quorate.wire.parsing.encoded_attributes import EXPLICIT_NULL
from quorate.wire.parsing.nesting_depth import is_too_deep
from quorate.wire.parsing.stored_secret_references import escape_secret_refs


def mailbox_operation(
    now_ms: int, move_id: MoveId, move: ReceiveMove | MailboxMove
) -> JournalOperation:
    """Validates one mailbox operation and builds its record for the log. Raises ProblemError."""
    match move:
        case ReceiveMove():
            require_valid_names(move.topics)
            timeout_ms = to_ms(move.timeout_seconds)
            wait = Wait(
                number=move.wait_number,
                name=move.name,
                due_ms=now_ms + timeout_ms if timeout_ms else 0,
                events=tuple(TOPIC_PREFIX + topic for topic in move.topics),
                began=move.began,
            )
            return Await(*move_id, wait)
        case ReplyMove() | RejectMove():
            is_rejection = isinstance(move, RejectMove)
            return Reply(*move_id, move.message_id, _stored_value(move), is_rejection, move.types)
        case GiveBackMove():
            return GiveBack(*move_id, move.message_id, move.event_record)
        case PublishMove():
            value = _stored_value(move)
            require_valid_names([move.state_name])
            return Publish(*move_id, move.state_name, value, move.types)
        case CloseMailboxMove():
            return CloseMailbox(*move_id)


def _stored_value(move: ValueMove) -> bytes:
    value = EXPLICIT_NULL if move.value is UNSET else bytes(move.value)
    if len(value) > VALUE_BYTES_MAX:
        text = (
            f"The value has {len(value):,} bytes, and {VALUE_BYTES_MAX:,} are allowed. Store the "
            "data elsewhere and give its address."
        )
        raise ProblemError("payload_too_large", text)
    if is_too_deep(value):
        raise ProblemError("validation", "The value is nested too deeply.")
    return escape_secret_refs(value)


def require_valid_names(names: Sequence[str]) -> None:
    if not names or not all(re.fullmatch(NAME_PATTERN, name) for name in names):
        raise ProblemError("validation", f"each event name in `events` must have {NAME_RULE}.")
