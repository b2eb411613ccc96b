"""Deletes a tenant's rows of templates."""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.effects import Effects
from cluster.machine.reducers.put_and_delete import delete_prefixed_rows
from cluster.machine.reducers.registry import tenant_deletion
from cluster.machine.reducers.templates.versions import templates
from cluster.machine.state import State
from cluster.machine.stored.templates.resource_type import TEMPLATE_TYPE
from cluster.machine.stored.templates.tables import Templates


@tenant_deletion(TEMPLATE_TYPE)
def _delete_template_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a deleted tenant's templates and its access to shared ones, because its name may be
    reused."""
    yield from delete_prefixed_rows(state, Templates, tenant)
    table = templates(state)
    for row in map(table.find, [*table.shared]):
        if row is not None and tenant in row.shared:
            table.put(replace(row, shared=tuple(each for each in row.shared if each != tenant)))
        yield
