"""A type for each kind of move, and the conversions between these types and `Move`.

On the wire, all kinds share the fields of `Move`, whose meaning depends on the kind. Other code
uses only the types here. A worker calls `to_wire` just before it sends a move, and a node calls
`from_wire` when it receives one. `field(name=...)` gives the field of `Move` that carries a value.

The docstrings of the tagged classes are also the description of the protocol in the OpenAPI
document. See `describe_kinds`.
"""

import inspect
from typing import Any, ClassVar, NamedTuple, cast, get_args

from msgspec import UNSET, Raw, Struct, UnsetType, field
from msgspec.structs import astuple

from .durable import Kind, Move
from .questions import Asked


class MoveId(NamedTuple):
    """Identifies a move. Each attempt numbers its moves from 1."""

    job_id: int
    attempt: int
    number: int


class BaseMove(Struct, frozen=True, tag_field="kind"):
    """One request of a durable function. `name` is the name of its step or wait, as JSON."""

    name: bytes = b"null"

    @property
    def kind(self) -> Kind:
        """The name of this type on the wire."""
        return cast("Kind", self.__struct_config__.tag)


class ValueMove(BaseMove, frozen=True):
    """A move that carries JSON. `types` describes the types that the JSON does not show."""

    value: Raw | UnsetType = UNSET
    types: str = ""


# -- steps and sleeps ----------------------------------------------------------------------------


class StepMove(ValueMove, frozen=True):
    """A move that saves the record of a step, which has run for `seconds`. `began` is the number of
    records that existed when the step started. `facts` has values of `RECORD_FACTS`."""

    began: int = 0
    seconds: float = 0.0
    facts: tuple[str, ...] = field(default=(), name="events")


class CompletedMove(StepMove, frozen=True, tag="completed"):
    """A step has returned `value` after `seconds`. If `result_mark` is 1, the result is a random
    value, which a retry with another payload keeps. For an undo, `facts` may say `settles key`."""

    result_mark: int = field(default=0, name="known")  # A constant such as `RANDOM_RESULT`.
    is_undo: bool = False  # It is not sent. The worker masks secrets in the result of an undo.


class FailureMove(StepMove, frozen=True):
    """A move that saves the error of a step's try."""

    failures: int = field(default=0, name="known")
    pause: float | None = None


class TriedMove(FailureMove, frozen=True, tag="tried"):
    """A try of a step has failed after `seconds`, and the step will run again. `value` is a
    RetryState, and `failures` counts the step's failures. `pause` is the step's own delay before
    its next try. If `value` has `keeps_backoff`, a longer backoff applies instead."""


class FailedMove(FailureMove, frozen=True, tag="failed"):
    """A step has failed permanently after `seconds`, and `value` is a SavedError. If the step has
    run out of retries, `failures` counts its failures. The answer may then have `uses_no_retry`,
    and `pause` is the step's own delay before that further try. `facts` may say that the step was
    `declined` on its only try, or that its decline `settles key`."""


class SleepMove(ValueMove, frozen=True, tag="sleep"):
    """A sleep of `seconds` begins."""

    began: int = 0
    seconds: float = 0.0


class SleptMove(ValueMove, frozen=True, tag="slept"):
    """A sleep has ended. The function sends this move only if other work ran concurrently."""

    began: int = 0
    seconds: float = 0.0


class TokenMove(BaseMove, frozen=True, tag="token"):
    """Asks for a token of the job's rate limits for the step `name`. If the answer has `seconds`,
    there is no token: ask again after that time. Ask only after an answer has had
    `needs_tokens`."""


# -- waits ---------------------------------------------------------------------------------------


class WaitMove(BaseMove, frozen=True, tag="wait"):
    """A wait of up to `timeout_seconds` begins, for one of `events` or for an answer to `question`.
    The worker chooses `wait_number`, which identifies the wait."""

    wait_number: int = field(default=0, name="wait")
    began: int = 0
    timeout_seconds: float = field(default=0.0, name="seconds")  # 0 means no timeout.
    events: tuple[str, ...] = ()
    question: Asked | None = None

    @property
    def awaited_names(self) -> tuple[str, ...]:
        return self.events


class ReceiveMove(BaseMove, frozen=True, tag="receive"):
    """A wait of up to `timeout_seconds` begins, for a message whose topic is in `topics`.
    `wait_number` identifies the wait."""

    question: ClassVar[None] = None

    wait_number: int = field(default=0, name="wait")
    began: int = 0
    timeout_seconds: float = field(default=0.0, name="seconds")
    topics: tuple[str, ...] = field(default=(), name="events")

    @property
    def awaited_names(self) -> tuple[str, ...]:
        return self.topics


class CallMove(ValueMove, frozen=True, tag="call"):
    """Submits the job in `value` (a CallRequest) and waits for it. `wait_number` identifies the
    wait. With `stops_for_locks`, a call that needs a lock whose holder waits for the caller gets
    `lock_circle`. Without it, that holder gives up its locks."""

    question: ClassVar[None] = None
    awaited_names: ClassVar[tuple[str, ...]] = ()

    wait_number: int = field(default=0, name="wait")
    began: int = 0
    timeout_seconds: float = field(default=0.0, name="seconds")  # Only the worker applies it.
    stops_for_locks: bool = field(default=False, name="known")


class MissedMove(BaseMove, frozen=True, tag="missed"):
    """The wait that `wait_number` identifies has timed out."""

    wait_number: int = field(default=0, name="wait")
    began: int = 0
    seconds: float = 0.0  # The duration to record if the node does not know the wait.


class CloseMove(BaseMove, frozen=True, tag="close"):
    """Abandons the wait that `wait_number` identifies. For a call, it cancels the called job."""

    wait_number: int = field(default=0, name="wait")


# -- the life of a function ----------------------------------------------------------------------


class BeginMove(ValueMove, frozen=True, tag="begin"):
    """The attempt runs a durable function, and `value` is a FunctionStart. A cancellation then only
    adds a `cancellation` record and wakes the function. The job ends when an attempt fails with the
    error type `cancelled`."""


class CleanUpMove(StepMove, frozen=True, tag="clean_up"):
    """Saves a record that has the same effect on cancellations as the move `begin`."""


class LeaveMove(ValueMove, frozen=True, tag="leave"):
    """Suspends the function for `idle_seconds`, unless more than `ended_waits` waits have ended. If
    steps wait, `value` is a Suspension that describes them."""

    idle_seconds: float = field(default=0.0, name="seconds")
    ended_waits: int = field(default=0, name="known")


class AgainMove(ValueMove, frozen=True, tag="again"):
    """The job restarts with `value` as its payload."""


# -- the mailbox ---------------------------------------------------------------------------------


class ReplyMove(ValueMove, frozen=True, tag="reply"):
    """Answers the message whose id is `message_id` with `value`."""

    message_id: int = field(default=0, name="wait")


class RejectMove(ValueMove, frozen=True, tag="reject"):
    """Rejects the message whose id is `message_id`. `value` is the reason."""

    message_id: int = field(default=0, name="wait")


class GiveBackMove(BaseMove, frozen=True, tag="give_back"):
    """Makes the message whose id is `message_id` unread again if this attempt ends or restarts the
    job. The id 0 withdraws earlier `give_back` moves. With `event_record`, the move applies to the
    event in the record with that number, which a restart then keeps under the name
    `["(unclaimed event)", N]`."""

    message_id: int = field(default=0, name="wait")
    event_record: int = field(default=0, name="known")


class PublishMove(ValueMove, frozen=True, tag="publish"):
    """Sets the state that is named in `state_name` to `value`."""

    state_name: str = field(default="", name="events")


class CloseMailboxMove(BaseMove, frozen=True, tag="close_mailbox"):
    """Further messages are refused."""


# These moves open a wait. `awaited_names` has the events or topics that can end it.
OpeningMove = WaitMove | ReceiveMove | CallMove
# These moves change the mailbox at once.
MailboxMove = ReplyMove | RejectMove | GiveBackMove | PublishMove | CloseMailboxMove
# These moves may connect a job to another shard.
LinkingMove = CallMove | WaitMove | AgainMove
AnyMove = (
    CompletedMove
    | TriedMove
    | FailedMove
    | SleepMove
    | SleptMove
    | TokenMove
    | OpeningMove
    | MissedMove
    | CloseMove
    | BeginMove
    | CleanUpMove
    | LeaveMove
    | AgainMove
    | MailboxMove
)
TYPES_BY_KIND: dict[str, type[AnyMove]] = {
    each.__struct_config__.tag: each for each in get_args(AnyMove)
}


def to_wire(move_id: MoveId, move: AnyMove) -> Move:
    fields = dict(zip(move.__struct_encode_fields__, astuple(move), strict=True))
    fields["name"] = Raw(move.name)
    match move:
        case CompletedMove():
            del fields["is_undo"]
        case CallMove():
            fields["known"] = int(move.stops_for_locks)
        case PublishMove():
            fields["events"] = [move.state_name]
    fields["events"] = list(fields.get("events", ()))
    return Move(
        job_id=str(move_id.job_id),
        attempt=move_id.attempt,
        number=move_id.number,
        kind=move.kind,
        **fields,
    )


def from_wire(request: Move) -> AnyMove:
    """Ignores the fields that the move's kind does not have."""
    move_type = TYPES_BY_KIND[request.kind]
    converted: dict[str, Any] = {
        "name": bytes(request.name),
        "events": tuple(request.events),
        "is_undo": False,
    }
    if move_type is CallMove:
        converted["known"] = bool(request.known)
    elif move_type is PublishMove:
        converted["events"] = next(iter(request.events), "")
    values = [
        converted[name] if name in converted else getattr(request, name)
        for name in move_type.__struct_encode_fields__
    ]
    return move_type(*values)


def describe_kinds() -> str:
    """Returns a Markdown list of the kinds, in which each field has its name on the wire."""
    items = []
    for kind, move_type in TYPES_BY_KIND.items():
        text = inspect.cleandoc(move_type.__doc__ or "")
        names = zip(move_type.__struct_fields__, move_type.__struct_encode_fields__, strict=True)
        for name, wire_name in names:
            text = text.replace(f"`{name}`", f"`{wire_name}`")
        items.append(f"* `{kind}`: {text}".replace("\n", "\n  "))
    return "\n".join(items)
