"""Stores the records of tenants that another cell has sent.

If the tenant lives in this cell, a newer record means that a restore or a failover has lost a
change of its settings, so the cell applies them again. A record never deletes work or a data key.
A tenant is always deleted in its own cell first. So if that cell still has a tenant that the others
have deleted, a restore has brought the tenant back, and it stays with its settings.
"""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.limits.changes import set_limit
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.tenants.records import store_record
from cluster.machine.state import State
from cluster.machine.stored.access.tables import RevokedKeys
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tenants.commands import CopyTenants
from cluster.machine.stored.tenants.rows import PayloadKey, Tenant, TenantRecord
from cluster.machine.stored.tenants.tables import NO_TENANT, next_version


@reduces(CopyTenants)
def copy_tenants(state: State, command: CopyTenants, effects: Effects) -> Result:
    if directory.identity(state) is None:
        return Rejected.CONFLICT
    for sent in command.records:
        old = state.tables.tenant_records.find(sent.name)
        if sent.name == NO_TENANT or (old is not None and sent <= old):
            continue
        record = sent
        lives_here = directory.cell_of(state, sent.name) == directory.own_cell(state)
        if lives_here and sent.is_deleted and old is not None and not old.is_deleted:
            record = replace(old, version=next_version(sent))
        if lives_here and not record.is_deleted:
            _apply_quotas(state, record, effects)
            _apply_encryption(state, record)
        if record.is_deleted:
            state.tables[RevokedKeys].drop_tenant(record.name)
        store_record(state, record)
    effects.cells_changed = True
    return DONE


def _apply_quotas(state: State, record: TenantRecord, effects: Effects) -> None:
    name, running_max, weight = record.name, record.running_max, record.weight
    quotas = record.jobs_max, record.schedules_max, record.submissions_max, record.bytes_max
    state.tables.tenants.put(Tenant(name, *quotas))
    limit = state.tables.limits.find(LimitSubject("tenant", name))
    if (limit.concurrency, limit.weight) != (running_max, weight):
        set_limit(state, SetLimit("tenant", name, concurrency=running_max, weight=weight), effects)


def _apply_encryption(state: State, record: TenantRecord) -> None:
    if not record.box:
        return
    box, made_ms = record.box, record.box_made_ms
    own = state.tables.payload_keys.find(record.name)
    # A key that is wrapped anew keeps its time. Any other key may have encrypted this cell's data.
    if own is not None and own.box and not 0 < own.made_ms == made_ms:
        box, made_ms = own.box, own.made_ms
    state.tables.payload_keys.put(PayloadKey(record.name, box, record.is_encrypted, made_ms))
