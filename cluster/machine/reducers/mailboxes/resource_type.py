"""Deletes a tenant's rows of mailboxes."""

from collections.abc import Iterator

from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.mailboxes.resource_type import MAILBOX_TYPE


@tenant_deletion(MAILBOX_TYPE)
def _delete_mailbox_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    table, tables = state.tables.mailboxes, state.tables
    for mailbox in [mailbox for mailbox in table.by_job.values() if mailbox.tenant == tenant]:
        # A job that still exists was moved out of the tenant's queues.
        if mailbox.job_id not in tables.jobs:
            table.drop(mailbox)
        yield
