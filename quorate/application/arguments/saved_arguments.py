"""Reads and writes the record in which a job saves its arguments; see `fixed_arguments.py`."""

from collections.abc import Callable

import msgspec

from ...errors import PayloadInvalid
from ...wire import decoders
from ...wire.durable import StepView
from ...wire.durable_values import ADDED, ARGUMENTS
from ..durable.recorded_cancels_and_timeouts import SavedInterruption, interruption_of
from ..durable.step_journal import has_new_payload
from ..durable.step_store_interface import Store
from .fixed_arguments import ArgumentFixer, Past, SavedArguments, encode_fixed


def past_of(record: SavedInterruption | None, *, is_durable: bool, has_new_payload: bool) -> Past:
    if record is None:
        return Past(None, is_durable, has_new_payload)
    if record.source is None:  # The job is a clone with a payload of its own.
        return Past(None, is_durable, has_new_payload=True)
    return Past(decoders.convert(record.source, SavedArguments), is_durable, has_new_payload)


async def read_past(store: Store) -> Past:
    """Reads the job's records without declaring it a durable function."""
    records: list[StepView] = []
    has_others = False
    is_cancelled = False
    last_number = 0
    after: str | None = "0"
    while after is not None:
        page = await store.read(int(after))
        records += [each for each in page.items if each.name == [ARGUMENTS, ADDED]]
        has_others |= any(each.name != [ARGUMENTS, ADDED] for each in page.items)
        is_cancelled |= any(each.kind == "cancellation" for each in page.items)
        last_number = max([last_number, *(each.number for each in page.items)])
        after = page.next_cursor
    past = past_of(
        interruption_of(records[-1]) if records else None,
        is_durable=has_others or page.release is not None,
        has_new_payload=has_new_payload(page, last_number),
    )
    return past._replace(is_cancelled=is_cancelled)


async def fixed_payload(
    fixer: ArgumentFixer,
    payload: bytes,
    past: Past,
    store: Callable[[], Store],
    fit: Callable[[bytes], bytes] = bytes,
) -> bytes:
    """Returns what to start the job's executor with. `fit` adapts a payload to the code, or refuses
    it. A function that has begun is not refused for what its validators say today."""
    if not fixer.is_enabled:
        return fit(payload)
    is_valid = fixer.is_valid(payload)
    if is_valid or not past.is_resumed:
        payload = fit(payload)
        if not (is_valid and (fixer.may_change or past.saved)):
            return payload
    try:
        fixed = fixer.fix(payload, past, is_valid=is_valid)
    except PayloadInvalid, msgspec.DecodeError:
        return fit(payload)  # The executor reports the error.
    # The cluster ends a cancelled job that saves work before it has declared its clean-up.
    if fixed.urgent is not None and not past.is_cancelled:
        record = SavedInterruption(ADDED, ARGUMENTS, source=fixed.urgent)
        answer = await store().send_move(record.as_move())
        if not answer.code and fixed.urgent == fixed.unsaved:
            fixed.unsaved = None
    return encode_fixed(fixed)
