"""Submits jobs to the outbox of a database instead of directly to the cluster."""

from collections.abc import Sequence
from typing import Any

from ...clients.handle import Handle
from ...clients.job_request_builder import JobRequest
from ...clients.sync import SyncHandle
from ...extend import checked_requests
from .insert_in_transaction import insert_jobs, insert_jobs_sync
from .placeholder_handles import outbox_handle, sync_outbox_handle
from .relay_wakeup import wake_relays
from .row_contracts import contract_suffix
from .row_tenants import with_tenant_field


async def submit(requests: Sequence[JobRequest], connection: Any) -> list[Handle[Any]]:
    """Writes jobs to the outbox, inside the connection's open transaction.

    Args:
        requests: The jobs to write.
        connection: An async or blocking connection, a SQLAlchemy session or a Django alias.

    Returns:
        One `Written` handle per job. These jobs have no ids yet.

    Raises:
        ValidationError: A job is invalid.
        OutboxMissing: The database has no outbox table. Other driver errors pass through.
        TypeError: The connection is not supported.
    """
    await insert_jobs(connection, _rows(requests))
    wake_relays()
    return [outbox_handle(request.name) for request in requests]


def submit_sync(requests: Sequence[JobRequest], connection: Any) -> list[SyncHandle[Any]]:
    """Writes jobs to the outbox like `submit`, but blocks, and needs a blocking connection."""
    insert_jobs_sync(connection, _rows(requests))
    wake_relays()
    return [sync_outbox_handle(request.name) for request in requests]


def _rows(requests: Sequence[JobRequest]) -> list[bytes]:
    pairs = zip(checked_requests(requests), requests, strict=True)
    return [with_tenant_field(text) + contract_suffix(request.contract) for text, request in pairs]
