"""Decides which steps and calls start afresh when a function is retried from a step.

Only the API can do that, because the names of steps may be encrypted.
"""

from __future__ import annotations

from typing import Any

from cluster.actors.services_for_api import Services
from cluster.api.access.response_decryption import decrypt_payload
from cluster.api.jobs.step_journal_queries import decode_step_name
from cluster.machine.durable.step_journal import (
    COMPLETED,
    ENDED,
    ENDING_MARK,
    FAILED,
    JOB_UNSUCCESSFUL,
    KEY_MARK,
    Function,
    Record,
)
from quorate.wire.durable import name_text
from quorate.wire.durable_values import KEY_USED


def records_with_new_keys(
    services: Services, row: Function, from_step: Any, keep_count: int
) -> tuple[int, ...]:
    """Returns the indexes of the key uses and failed calls that the retry forgets.

    Unfinished work keeps its key if it was running in parallel with `from_step`, unless a step has
    followed it, which may have compensated for it. A failure that the retry keeps has its key too.
    """
    records, last_indexes, candidates = row.records, dict[str, int](), list[tuple[int, str]]()
    for index, record in enumerate(records):
        name = decode_step_name(decrypt_payload(services, record.name))
        is_key_use = isinstance(name, list) and name[-1:] == [KEY_USED]
        text = name_text(name[:-1] if is_key_use else name)
        last_indexes[text] = index
        if is_key_use or (record.kind == JOB_UNSUCCESSFUL and index >= keep_count):
            candidates.append((index, text))
    dropped = [*enumerate(records)][keep_count:]
    first_input = next((n for n, each in dropped if not _is_note(each)), len(records))
    followers = (n for n, each in dropped if _has_completed(each) and each.began > keep_count)
    last_follower = max(followers, default=-1)

    def keeps_key(text: str) -> bool:
        index = last_indexes[text]
        last = records[index]
        if text == name_text(from_step) or _has_completed(last):
            return False
        if index < keep_count:
            return last.kind == FAILED
        return last.began <= first_input and index > last_follower

    return tuple(index for index, text in candidates if not keeps_key(text))


def _is_note(record: Record) -> bool:
    return record.kind == COMPLETED and record.event_number in (ENDING_MARK, KEY_MARK)


def _has_completed(record: Record) -> bool:
    """Undos and decisions do not count."""
    return record.kind == ENDED or (record.kind == COMPLETED and not record.event_number)
