"""Decides which exported requests may be submitted in place of an import, and what they lack."""

import re
from collections.abc import Iterable
from typing import Any

from cluster.machine.reducers.imports.receipts import KEPT_MS
from cluster.machine.reducers.jobs.checkpoints import checkpoint_of
from cluster.machine.stored.imports.commands import Item, StoredJob, StoredMessage, StoredWorkflow
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import IN_ORDER_POLICIES
from cluster.machine.stored.jobs.rows import ON_CONFLICT_AFTER
from cluster.recovery.export import Request
from cluster.recovery.tail import Tail
from quorate.wire.lost_work import Copy, copy_request_key, export_key
from quorate.wire.parsing.encoded_attributes import sender_in

IMPORT_IT = "import it, or export and submit it yourself"
LEADING_JOB_ID = re.compile(r"(?:[^.]+\.)??(?:(\d+)\D|job (\d+)$)")  # A tenant may precede it.


def copies(
    tail: Tail, requests: Iterable[tuple[Item, Request | None]], report: dict[str, Any]
) -> list[Copy]:
    flows = {int(each["workflow_id"]): each for each in report["workflows"]}
    result, started = list[Copy](), set[str]()
    jobs = list[tuple[Copy, StoredJob]]()
    for item, exported in requests:
        if isinstance(item, StoredMessage):
            continue
        lost_id, request = item.origin.id, exported or {}
        copy = Copy("job", str(lost_id), copy_request_key(lost_id, item.created_ms), request)
        if isinstance(item, StoredWorkflow):
            copy.kind, key, ttl_field = "workflow", request.get("key", ""), "key_ttl_seconds"
            _check_workflow(copy, item, flows[lost_id], tail)
            started.update(flows[lost_id]["job_ids"])
        else:
            key, ttl_field = request["unique_key"], "unique_ttl_seconds"
            _check_job(copy, item, tail)
        copy.has_own_key = key != export_key(report["generation"], lost_id)
        if not copy.has_own_key:  # A later import finds the copy by this key.
            request[ttl_field] = KEPT_MS // 1000
        elif (found := LEADING_JOB_ID.match(key)) and (job_id := found[1] or found[2]) in started:
            copy.refusal = f"its key names job {job_id}, whose copy may submit it too: {IMPORT_IT}"
        if isinstance(item, StoredJob):
            jobs.append((copy, item))
            if item.letter().job.attempt:
                started.add(copy.id)
        result.append(copy)
    _link_by_key(jobs, tail, report)
    return result


def _link_by_key(jobs: list[tuple[Copy, StoredJob]], tail: Tail, report: dict[str, Any]) -> None:
    """Set the successors and predecessors of the copies."""
    expired = {int(each["job_id"]) for each in report["jobs"] if each["action"] == "expired"}
    replaceable, last_ids = dict[tuple[str, str], list[Copy]](), dict[tuple[str, str], str]()
    for copy, item in jobs:
        job = item.letter().job
        if job.extra is not None and job.extra.unique_key:
            chain = (sender_in(job.spec_row.spec.tags), job.extra.unique_key)
            if item.is_replaceable:
                replaceable.setdefault(chain, []).append(copy)
            elif item.on_conflict in IN_ORDER_POLICIES:
                before = tail.state.tables.dependents.predecessor(job.id)
                is_lost = before in tail.lost and before not in expired
                copy.predecessor = str(before) if is_lost else last_ids.get(chain, "")
            last_ids[chain] = copy.id
    # After an interruption, the copy of an earlier job would look like newer work to the last one.
    for *earlier, last in replaceable.values():
        for copy in earlier:
            copy.successor = last.id
            if copy.refusal:
                last.predecessor = copy.id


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


def _check_workflow(copy: Copy, item: StoredWorkflow, entry: dict[str, Any], tail: Tail) -> None:
    tables = tail.state.tables
    jobs = [] if item.is_rerun else [*filter(None, map(tail.job, map(int, entry["job_ids"])))]
    incomplete = [job.id for job in jobs if job.state != lifecycle.COMPLETED]
    if not copy.request:
        copy.refusal = "no request gives the same steps, so only an import restores it"
    elif entry["status"] in ("paused", "undoing"):
        copy.refusal = f"it was {entry['status']}, and a copy would run its steps: {IMPORT_IT}"
    elif begun := [i for i in incomplete if tail.steps[i] or tables.callers.find(i)]:
        copy.refusal = (
            f"a copy would repeat the completed steps of job {begun[0]} with other step keys: "
            f"{IMPORT_IT}"
        )
    elif entry["steps"] and not item.is_rerun:
        copy.omission = "its copy runs the completed steps again"
    elif any(checkpoint_of(tail.state, i) or tables.functions.find(i) for i in incomplete):
        copy.omission = "its copy starts from the beginning, without its jobs' checkpoints or waits"
