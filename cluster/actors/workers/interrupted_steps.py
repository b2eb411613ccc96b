"""Finds the steps that streamed chunks and were then interrupted.

A worker announces the restart of each step that it runs again. It cannot do that for a step that a
new release has renamed or removed, because an interrupted step leaves no record. The leader knows
which steps have streamed, so it looks for those steps in the step journal.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import DecodeError, json

from cluster.actors.payloads.tenant_key_cache import DataKeys, KeyMissing
from cluster.machine.durable.step_journal import COMPLETED, FAILED, Function
from quorate.wire.durable import CUT_OFF, decision_name


def interrupted_steps(
    streamed: Mapping[bytes, int], attempt: int, row: Function | None, data_keys: DataKeys | None
) -> list[bytes]:
    """Return the steps that streamed in `attempt`, and have not completed, failed or been cut off.

    `streamed` maps each step to the function's `restarts` at that time. `BeginAgain` and a retry by
    hand delete records, so a missing record proves nothing for a step from before them.
    """
    restarts, records = (0, ()) if row is None else (row.restarts, row.records)
    ended = {
        each.name
        for each in records
        if each.attempt >= attempt and each.kind in (COMPLETED, FAILED)
    }
    if data_keys is not None and data_keys.is_on:
        try:
            ended = {data_keys.opened(name) for name in ended}
        except KeyMissing:
            return []
    ended = set(map(_canonical, ended))
    names = {step: _canonical(step) for step, then in streamed.items() if then == restarts}
    return [
        step
        for step, name in names.items()
        if name not in ended and decision_name(name, CUT_OFF) not in ended
    ]


def _canonical(name: bytes) -> bytes:
    """Remove differences in spaces and escapes from the JSON of a name."""
    try:
        return json.encode(json.decode(name))
    except (DecodeError, UnicodeDecodeError, RecursionError):
        return name
