"""The audit views of jobs, and their deletion with a tenant."""

import zlib
from collections.abc import Iterator
from typing import Any

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.keys.outbox_deduplication import forget_relays
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import ChangeJob
from cluster.machine.stored.jobs.resource_type import JOB_TYPE
from cluster.machine.stored.jobs.rows import RECEIPT_PREFIX
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR

IDS_SHOWN_MAX = 20


def jobs_audit_target(job_ids: list[int]) -> str:
    more = ", ..." if len(job_ids) > IDS_SHOWN_MAX else ""
    return f"jobs {', '.join(map(str, job_ids[:IDS_SHOWN_MAX]))}{more}"


@audit_view(JOB_TYPE)
def _describe_job(state: State, command: Any) -> tuple[str, Any]:
    if not isinstance(command, ChangeJob):
        return jobs_audit_target(command.job_ids), None
    job = state.tables.jobs.get(command.job_id)
    details = job and {
        "queue": job.spec_row.spec.queue,
        "priority": job.spec_row.spec.priority,
        "run_at_ms": job.run_at_ms,
        "payload_crc32": zlib.crc32(bytes(job.payload)),
    }
    return jobs_audit_target([command.job_id]), details


@tenant_deletion(JOB_TYPE)
def _delete_job_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a deleted tenant's relays, idle queues and leftover keys. Such a key would give
    a new tenant of that name an old job in place of a new one."""
    yield from forget_relays(state, tenant, effects)
    tables, prefix = state.tables, f"{tenant}."
    if state.level < LEVEL_12 or tables.idle_queues is None:
        return
    for name in [name for name in tables.idle_queues if name.startswith(prefix)]:
        del tables.idle_queues[name], tables.queues[name]
        yield
    yield from tables.uniques.erase(
        lambda key, record: key.startswith(prefix) and record.expires_ms > 0
    )
    if state.level >= LEVEL_13:
        beginnings = prefix, RECEIPT_PREFIX + prefix
        yield from tables.requests.erase(
            lambda key, _: key.startswith(beginnings) and SCOPE_SEPARATOR in key
        )
