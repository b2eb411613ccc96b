"""Lets a replayed member complete its chord when the result backend is not Quorate's.

Celery's Redis backend keeps the outcomes of a failed chord until they expire. Before a member runs
again, its failure is removed from them. Celery then counts the member anew, and sends the body.
Other backends keep no outcomes, so the worker can only warn.
"""

import logging
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from celery import states
from kombu.utils.encoding import bytes_to_str

logger = logging.getLogger("quorate.broker")


class _Member(NamedTuple):
    task_id: str
    group_id: str
    body: Any


def prepare_replay(backend: Any, request: Any) -> None:
    """Is called before a task runs again. If the task has failed, so have the later tasks of its
    chain, and these may be members of chords too."""
    members = [*_members_among(request.chain or ())]
    if request.chord and request.group:
        members.append(_Member(request.id, request.group, request.chord))
    has_failed = bool(members) and _has_failed(backend, request.id)
    if not has_failed and not request.ignore_result:
        return
    is_redis = hasattr(backend, "_chord_zset")
    for member in members:
        if is_redis and _uncount_failure(backend, member):
            if member.task_id != request.id:
                backend.forget(member.task_id)  # Otherwise Celery would not count another failure.
        elif has_failed:
            logger.warning(
                "Task %s is a replayed member of a chord, but the result backend does not have the "
                "state of that chord. If the chord has failed, its body is not sent. Send the "
                "chord again.",
                request.id,
            )


def _members_among(signatures: Iterable[Any]) -> Iterator[_Member]:
    for signature in signatures:
        options = signature["options"]
        if options.get("chord") and options.get("group_id"):
            yield _Member(options["task_id"], options["group_id"], options["chord"])
        if signature.get("subtask_type") == "chord" and signature["kwargs"].get("body"):
            yield from _members_among([signature["kwargs"]["body"]])


def _has_failed(backend: Any, task_id: str | None) -> bool:
    return bool(task_id) and backend.get_task_meta(task_id, cache=False)["status"] == states.FAILURE


def _uncount_failure(backend: Any, member: _Member) -> bool:
    """Returns False if the chord's state has expired. A chord that has already failed loses all its
    failures, so that it does not fail again before the last of them is replayed."""
    outcomes_key, added_key, size_key, counted_key = (
        backend.get_key_for_group(member.group_id, suffix) for suffix in (".j", ".t", ".s", ".d")
    )
    is_sorted = backend._chord_zset
    with backend.client.pipeline() as pipe:
        (pipe.zrange if is_sorted else pipe.lrange)(outcomes_key, 0, -1)
        outcomes, added, size, counted = (
            pipe.get(added_key).get(size_key).smembers(counted_key).execute()
        )
    ended_count = len(outcomes) - int(added or 0)
    if size is not None:
        has_ended = ended_count >= int(size)
    elif not outcomes:
        return False
    # Either the header is still being sent, or Celery 5.7 has deleted the size of a failed chord.
    elif has_ended := _has_failed(backend, member.body["options"].get("task_id")):
        backend.set_chord_size(member.group_id, ended_count)
    failed_ids = set()
    with backend.client.pipeline() as pipe:
        for outcome in outcomes:
            _, task_id, state, _ = backend.decode(outcome)
            if state == states.FAILURE and (has_ended or task_id == member.task_id):
                failed_ids.add(task_id)
                if is_sorted:
                    pipe.zrem(outcomes_key, outcome)
                else:
                    pipe.lrem(outcomes_key, 0, outcome)
        for entry in counted:  # Celery 5.7 lists each counted member as `id:index`.
            if bytes_to_str(entry).rpartition(":")[0] in failed_ids:
                pipe.srem(counted_key, entry)
        pipe.execute()
    return True
