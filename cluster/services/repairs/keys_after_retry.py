"""Decides which steps and calls start afresh when a function is retried from a step.

Only the API can do that, because the names of steps may be encrypted.
"""

from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.journals.steps_kept_on_retry import is_key_use
from cluster.machine.stored.durable.rows import JOB_UNSUCCESSFUL, Function, Repair
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.step_journal_queries import decode_step_name
from quorate.wire.durable import name_text
from quorate.wire.durable_values import KEY_USED


def records_with_new_keys(
    node: NodeParts, row: Function, from_step: Any, keep_count: int
) -> tuple[int, ...]:
    """Returns the indexes of the key uses and failed calls that the retry forgets.

    Work without a result keeps its key, unless it is `from_step`, or a later step has completed,
    which may have compensated for it. An earlier retry has decided that for the key uses it kept.
    """
    records, last_indexes, candidates = row.records, dict[str, int](), list[tuple[int, str]]()
    for index, record in enumerate(records):
        name = decode_step_name(decrypt_payload(node, record.name))
        is_note = isinstance(name, list) and name[-1:] == [KEY_USED]
        text = name_text(name[:-1] if is_note else name)
        last_indexes[text] = index
        if (
            is_note
            or is_key_use(record)
            or (record.kind == JOB_UNSUCCESSFUL and index >= keep_count)
        ):
            candidates.append((index, text))
    kept_before = (row.repair or Repair()).kept_count

    def keeps_key(text: str) -> bool:
        index = last_indexes[text]
        last = records[index]
        if text == name_text(from_step) or (last.is_result and index >= keep_count):
            return False
        if index < (kept_before if last.is_note or is_key_use(last) else keep_count):
            return True
        return not any(each.is_result and each.began > last.began for each in records[index:])

    return tuple(index for index, text in candidates if not keeps_key(text))
