"""Writes lost work as requests with decrypted payloads, for operators who submit it themselves.

A request has no progress, such as steps. Its names keep their tenant's prefix, so it needs an API
key without a tenant.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from msgspec import Raw

from cluster.machine.state import State
from cluster.machine.stored.imports.commands import StoredJob, StoredMessage, StoredWorkflow
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import IN_ORDER_POLICIES
from cluster.machine.stored.jobs.rows import ON_CONFLICT_CACHE, ON_CONFLICT_REJECT
from cluster.machine.stored.workflows.commands import SubmitDatedWorkflow
from cluster.machine.tables import JobExtra
from cluster.recovery.tail import Creation
from cluster.services.base.times import time_text
from cluster.services.jobs.job_options import StoredOptions, request_fields, to_seconds
from cluster.services.jobs.request_to_job_groups import ON_CONFLICT
from cluster.services.workflows.failure_rules import effective_rule, plans_with_rule
from cluster.services.workflows.rebuild_submit_request import rebuild_request
from quorate.wire.parsing.encoded_attributes import (
    NO_PAYLOAD,
    parse_unique_key,
    sender_in,
    split_traceparent,
    without_private_scope,
)

Request = dict[str, Any]
Decrypt = Callable[[bytes], bytes]

POLICY_NAMES = {policy: name for name, policy in ON_CONFLICT.items()}


def job_request(
    item: StoredJob, creation: Creation, default_key: str, decrypt: Decrypt, now_ms: int
) -> Request:
    """Return a job's request. Times that have passed are left out, because nodes refuse them."""
    job, waits, callbacks = item.letter().job, item.waits_for, item.callbacks
    extra = job.extra or JobExtra()
    options = SimpleNamespace(
        spec=job.spec_row.spec,
        needs=item.needs,
        queue_timeout_ms=waits.queue_timeout_ms if waits else 0,
        total_timeout_ms=extra.deadline_ms and extra.deadline_ms - job.created_ms,
        on_success=callbacks and callbacks.on_success,
        on_failure=callbacks and callbacks.on_failure,
    )
    request = request_fields(cast(StoredOptions, options))
    payload, traceparent = split_traceparent(decrypt(bytes(job.payload)))
    due_ms, logical = waits.run_at_ms if waits else job.run_at_ms, extra.logical
    is_delayed = not job.attempt and now_ms < due_ms < lifecycle.BLOCKED_DUE_MS
    optional = {
        "payload": payload != NO_PAYLOAD and Raw(payload),
        "contract": job.spec_row.spec.contract,
        "traceparent": traceparent,
        "run_at": is_delayed and time_text(due_ms),
        "expires_at": not job.attempt and time_text(extra.expires_at_ms),
        "depends_on": waits and not waits.in_order and [*map(str, waits.open)],
        "delay_max_seconds": to_seconds(creation.deferred_ms),
        "logical_time": logical
        and _nonempty(
            {
                "nominal_at": time_text(logical.nominal_ms),
                "timezone": logical.timezone,
                "interval_start": time_text(logical.start_ms),
                "schedule_id": logical.schedule_id,
                "start_timezone": logical.start_timezone,
            }
        ),
    }
    request |= {"unique_key": default_key, **_nonempty(optional)}
    if extra.unique_key:
        queue, tenant = item.origin.queue, sender_in(job.spec_row.spec.tags)
        key = parse_unique_key(without_private_scope(queue, tenant, extra.unique_key), queue)
        policy = ON_CONFLICT_CACHE if key.is_cache else item.on_conflict
        request["unique_key"] = key.key
        if policy > ON_CONFLICT_REJECT:
            request["on_conflict"] = POLICY_NAMES[policy]
        if policy not in IN_ORDER_POLICIES:
            request["unique_ttl_seconds"] = to_seconds(extra.unique_ttl_ms)
    return request


def _nonempty(fields: Request) -> Request:
    return {name: value for name, value in fields.items() if value}


def workflow_request(
    state: State, item: StoredWorkflow, default_key: str, decrypt: Decrypt
) -> Request | None:
    """Return a workflow's request, or None if no request gives the same steps."""
    flow = item.row
    key = without_private_scope("", sender_in(flow.plans[0].spec.tags), flow.key)
    plans = plans_with_rule(flow.plans, effective_rule(state, flow.plans))
    command = SubmitDatedWorkflow(
        flow.name,
        plans,
        key or default_key,
        timeout_ms=flow.timeout_ms,
        key_ttl_ms=flow.key_ttl_ms,
        logical=flow.logical,
    )
    return rebuild_request(command, decrypt)


def message_record(item: StoredMessage) -> Request:
    message = item.message
    types = {"payload_types": message.payload_types} if message.payload_types else {}
    return {
        "message_id": str(message.id),
        "job_id": str(item.job_id),
        "topic": message.topic,
        "payload": Raw(bytes(message.payload) or NO_PAYLOAD),
        **types,
    }
