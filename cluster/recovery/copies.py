"""Decides which exported requests may be submitted in place of an import, and what they lack."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from cluster.machine.imports.commands import Item, StoredJob, StoredMessage, StoredWorkflow
from cluster.machine.imports.receipts import KEPT_MS
from cluster.machine.jobs.storage.submit_commands import ON_CONFLICT_AFTER
from cluster.recovery.export import Request
from cluster.recovery.tail import Tail
from quorate.wire.lost_work import Copy, copy_request_key, export_key

IMPORT_IT = "import it, or export and submit it yourself"
LEADING_JOB_ID = re.compile(r"(?:[^.]+\.)??(?:(\d+)\D|job (\d+)$)")  # A tenant may precede it.


def copies(
    tail: Tail, requests: Iterable[tuple[Item, Request | None]], report: dict[str, Any]
) -> list[Copy]:
    flows = {int(each["workflow_id"]): each for each in report["workflows"]}
    result, started, replaceable = list[Copy](), set[str](), dict[str, list[Copy]]()
    for item, exported in requests:
        if isinstance(item, StoredMessage):
            continue
        lost_id, request = item.origin.id, exported or {}
        copy = Copy("job", str(lost_id), copy_request_key(lost_id, item.created_ms), request)
        if isinstance(item, StoredWorkflow):
            copy.kind, key, ttl_field = "workflow", request.get("key", ""), "key_ttl_seconds"
            _check_workflow(copy, item, flows[lost_id])
        else:
            key, ttl_field = request["unique_key"], "unique_ttl_seconds"
            _check_job(copy, item, tail)
        copy.has_own_key = key != export_key(report["generation"], lost_id)
        if not copy.has_own_key:  # A later import finds the copy by this key.
            request[ttl_field] = KEPT_MS // 1000
        elif (found := LEADING_JOB_ID.match(key)) and (job_id := found[1] or found[2]) in started:
            copy.refusal = f"its key names job {job_id}, whose copy may submit it too: {IMPORT_IT}"
        if isinstance(item, StoredJob):
            job = item.letter().job
            if job.attempt:
                started.add(copy.id)
            if item.is_replaceable and job.extra is not None:
                replaceable.setdefault(job.extra.unique_key, []).append(copy)
        result.append(copy)
    # After an interruption, the copy of an earlier job would look like newer work to the last one.
    for *earlier, last in replaceable.values():
        for copy in earlier:
            copy.successor = last.id
    return result


def _check_job(copy: Copy, item: StoredJob, tail: Tail) -> None:
    if not item.is_rerun and (tail.steps[item.origin.id] or item.calls):
        copy.refusal = f"a copy would repeat its completed steps with other step keys: {IMPORT_IT}"
    elif item.on_conflict == ON_CONFLICT_AFTER and item.follows:
        copy.refusal = (
            f"job {item.follows[-1].id} may have taken a newer submission of its unique key: "
            "submit the current payload again"
        )
    elif item.checkpoint is not None or item.function is not None:
        copy.omission = "its copy starts from the beginning, without its checkpoint or its waits"


def _check_workflow(copy: Copy, item: StoredWorkflow, entry: dict[str, Any]) -> None:
    if not copy.request:
        copy.refusal = "no request gives the same steps, so only an import restores it"
    elif entry["status"] in ("paused", "undoing"):
        copy.refusal = f"it was {entry['status']}, and a copy would run its steps: {IMPORT_IT}"
    elif entry["steps"] and not item.is_rerun:
        copy.omission = "its copy runs the completed steps again"
