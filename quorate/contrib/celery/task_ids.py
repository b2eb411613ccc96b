"""Task ids, and the tags by which their jobs are found.

Every task id is a UUID unless the caller chose another text. An id that has to be known before the
task is sent is random, and its job is found by a tag. A tag of its own makes a job cost more memory
and makes lookups slower, so any other id contains the id of its job instead: it is a UUID of
version 8 whose last 48 bits are the job id. The 74 random bits before them are the nonce, which the
job's payload repeats. Nobody can derive the id of one task from that of another.
"""

from __future__ import annotations

import os
import re
import uuid

from .request import Message

_WITH_JOB_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-([0-9a-f]{12})")


def nonce(name: str, key: str | None) -> str:
    """Returns the random part of a task id. Submissions with the same unique key share a job, so
    they need the same nonce."""
    if key is None:  # The same bits as from uuid4, at a fraction of its cost.
        bits = os.urandom(10).hex()
        return f"{bits[:8]}-{bits[8:12]}-8{bits[13:16]}-{'89ab'[int(bits[16], 16) % 4]}{bits[17:]}"
    text = str(uuid.uuid5(uuid.NAMESPACE_OID, f"{name} {key}"))
    return f"{text[:14]}8{text[15:23]}"


def task_id_of(message: Message, job_id: str) -> str:
    """Returns the task id of a job. A job that a schedule, a hook or an earlier release submitted
    is known by its job id."""
    if message.id is None and message.nonce is not None:
        return f"{message.nonce}-{int(job_id):012x}"
    return message.id or job_id


def job_id_in(task_id: str) -> str | None:
    """Returns the job id that a task id contains, or None. The caller must check that this job
    really has the task id.
    """
    if task_id.isascii() and task_id.isdecimal():
        return task_id
    match = _WITH_JOB_ID.fullmatch(task_id)
    return None if match is None else str(int(match[1], 16))


def task_tag(task_id: str) -> str:
    return f"task_id:{task_id}"


def chord_tag(chord: str) -> str:
    """Returns the tag of every job that works towards a result in the chord's header."""
    return f"chord:{chord}"
