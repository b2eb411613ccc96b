"""Notices when a replay would drop a field of a saved value that earlier code has read.

A value may have fields that its type has always ignored, so the value alone does not show a loss.
A job therefore records the contract of each type with fields, and the first call that uses the
type. If that call has another type in a replay, the recorded type is a *predecessor* of the new
type. The values from its time are then checked like a job's arguments.

Only a replay needs these records, so an attempt saves them in one write when it ends without
completing its job. A killed worker saves none. A type with a predecessor is saved before its call.

A field that none of the job's own types has had is ignored, also in a message or a child's result
from another release.
"""

from contextlib import suppress
from functools import lru_cache
from typing import Any

from msgspec import Raw, Struct, convert, json

from ...clients.values import type_structure as types
from ...clients.values.codec import Codec
from ...errors import PayloadInvalid
from ...wire.contracts import Contract
from ...wire.durable import StepView
from ...wire.durable_values import ADDED, TYPES
from ..arguments.contracts import default_digests
from ..arguments.dropped_fields import dropped_fields
from ..arguments.sender_classes import with_sender_classes
from ..arguments.sender_shapes import (
    has_fields,
    numbered_names,
    parameter_shapes,
    shapes_text,
)
from . import step_names as names
from .recorded_cancels_and_timeouts import SavedInterruption
lazy from .attempt_status import AttemptStatus
lazy from .recorded_cancels_and_timeouts import Decisions
lazy from .step_journal import StepJournal
lazy from .step_store_interface import SendMove

VALUE = "value"  # the only parameter of these contracts
RECORDS_MAX = 20  # With more records, a job records only the first call of each type.
PLAIN_DICT = shapes_text({VALUE: dict})


class TypeRecord(Struct, omit_defaults=True):
    """Says that a call reads its value with this contract. With `is_given_up`, an operator has
    accepted that earlier values lose fields of the contract."""

    call: Any
    contract: str
    is_given_up: bool = False
    since: int | None = None  # If it is saved after its call: the journal's length before the call.


@lru_cache(maxsize=1_000)
def contract_of_type(codec: Codec) -> Contract | None:
    """Returns None for a type without fields, keys or numbered members."""
    with suppress(NameError):  # A class has annotations that cannot be resolved.
        shapes = shapes_text({VALUE: codec.kind})
        parts = types.types_in([codec.kind]) if shapes else []
        if any(
            types.is_record(each) or types.is_mapping(each) or numbered_names(each)
            for each in parts
        ):
            return Contract(VALUE, defaults=default_digests([codec.kind]), shapes=shapes)
    return None


def _changed_meaning(text: bytes, codec: Codec, earlier: Contract) -> str:
    """Returns why the codec would read a value as another member or class, or ""."""
    try:
        with_sender_classes(Raw(text), codec.kind, parameter_shapes(earlier.shapes, VALUE), VALUE)
    except PayloadInvalid as error:
        return str(error)
    return ""


class SavedValueTypes:
    """The types of one attempt. Shapes identify a type, because defaults may vary by process."""

    def __init__(
        self, journal: StepJournal, decisions: Decisions, status: AttemptStatus, send_move: SendMove
    ) -> None:
        self._journal = journal
        self._decisions = decisions
        self._status = status
        self._send_move = send_move
        self._saved: list[tuple[int, Any, Contract]] = []  # record number, call and contract
        self._given_up: dict[Contract, int] = {}  # for the calls that began before this number
        for decision in self._journal.types:
            for record in convert(decision.source, list[TypeRecord]):
                contract = Contract.parse(record.contract)
                number = decision.number if record.since is None else record.since
                if record.is_given_up:
                    self._given_up[contract] = number
                else:
                    self._saved.append((number, record.call, contract))
        self._deferred: list[tuple[bytes, Contract, int]] = []  # call, contract and `since`
        self._first_own_number = self._journal.seen + 1
        self._recorded = {contract.shapes for _, _, contract in self._saved}
        self._record_count = len(self._saved)
        self._replaced: set[Contract] = set()  # the predecessors that a call's own record names
        self._declared_calls: set[bytes] = set()
        # By shapes: each predecessor, and the number of the record that has replaced it.
        self._predecessors: dict[str, dict[Contract, int]] = {}

    def declare(self, key: bytes, codec: Codec) -> None:
        """Notes the type of a call that begins or is replayed."""
        contract = contract_of_type(codec)
        if contract is None or key in self._declared_calls:  # A cancelled call frees its name.
            return
        self._declared_calls.add(key)
        predecessors = self._predecessors.setdefault(contract.shapes, {})
        history = [each for each in self._saved if self._journal.key_of(each[1]) == key]
        replaced_at = self._first_own_number
        for number, _, earlier in reversed(history):
            if earlier.shapes != contract.shapes:
                self._replaced.add(earlier)
                predecessors[earlier] = max(replaced_at, predecessors.get(earlier, 0))
            replaced_at = number
        if history:
            is_new = history[-1][2].shapes != contract.shapes
        elif is_new := contract.shapes not in self._recorded:
            predecessors |= dict.fromkeys(self._possible_types(key), self._first_own_number)
        elif self._needs_own_record(contract) and self._record_count < RECORDS_MAX:
            is_new = key not in self._journal.saved and key not in self._journal.opened
        if is_new:
            self._record_count += 1
            self._recorded.add(contract.shapes)
            if predecessors:
                self._save(TypeRecord(json.decode(key), contract.text))
            else:
                self._deferred.append((key, contract, self._journal.known))

    def _needs_own_record(self, contract: Contract) -> bool:
        """`_possible_types` misses a dict, and a change to another of the recorded types."""
        return contract.shapes == PLAIN_DICT or len(self._recorded - {PLAIN_DICT}) > 1

    async def save_deferred(self) -> None:
        """Saves the types that the next attempt needs."""
        records = [
            TypeRecord(json.decode(key), contract.text, since=since)
            for key, contract, since in self._deferred
        ]
        if records:
            note = SavedInterruption(ADDED, TYPES, source=records)
            await self._send_move(note.as_move())
            del self._deferred[: len(records)]

    def _possible_types(self, key: bytes) -> list[Contract]:
        """If another release has made this call, it may have used any type of an earlier call."""
        record = self._journal.saved.get(key) or self._journal.opened.get(key)
        since = self._journal.release_since
        if record is None or (since is not None and record.began > since):
            return []
        earlier = (contract for number, _, contract in self._saved if number <= record.began)
        # Earlier releases saved no types, and a dict would claim each field that the code ignored.
        return [each for each in earlier if has_fields(each.shapes)]

    async def require_fields(self, record: StepView, codec: Codec, text: bytes, value: Any) -> None:
        """Stops the job if `value`, which was decoded from `text`, has lost a field or changed."""
        if (contract := contract_of_type(codec)) is None:
            return
        for earlier, replaced_at in self._predecessors.get(contract.shapes, {}).items():
            if not self._given_up.get(earlier, 0) <= record.began < replaced_at:
                continue
            path = next(dropped_fields(json.decode(text), value, earlier, VALUE, codec.kind), "")
            problem = _changed_meaning(text, codec, earlier) if earlier in self._replaced else ""
            if path:
                field = path.removeprefix(VALUE).removeprefix(".")
                problem = f"the code would drop the field `{field}`"
            if problem and self._journal.is_accepted(record):
                self._given_up[earlier] = self._first_own_number
                self._save(TypeRecord(record.name, earlier.text, is_given_up=True))
            elif problem:
                name = names.format_key(names.read(record.name))
                await self._status.stop(
                    f"The saved result of {name!r} does not match its current type: {problem}. "
                    "Keep the earlier type until such jobs have ended."
                )

    def _save(self, record: TypeRecord) -> None:
        decision = self._decisions.add(ADDED, names.read(TYPES))
        decision.source = [record]
        decision.after = 0  # It is no work that could have followed a failure.
