"""Adds and removes a tenant's name prefix: `mail` in the tenant `red` is stored as `red.mail`.

Names are translated where requests are read and responses are written, so lower layers need not
know about tenants. A tenant field in every row would leak data wherever one check was forgotten. A
caller without a tenant sees the full names.
"""

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine.reducers.tenants.task_names import task_display_name
from cluster.machine.stored.limits.tables.limits import without_scope
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR, qualified_task_name
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.name_validation import validation_error


def reject_reserved_tenant(name: str, pointer: str) -> None:
    """Raises ProblemError for the reserved tenant name, which no key can belong to."""
    if name == NO_TENANT:
        text = (
            f"{name} is reserved for everything without a tenant: leave the tenant out, and "
            "limit the key to queues if needed"
        )
        raise validation_error(pointer, text)


def with_tenant(name: str) -> str:
    """Adds the caller's tenant prefix to a name from a request. An empty name stays empty. A job on
    a shared worker may also give a full name, such as that of its own queue."""
    principal = PRINCIPAL.get()
    if not name or (principal.shared_key and name.startswith(principal.prefix)):
        return name
    return principal.prefix + name


def task_name_for_caller(name: str) -> str:
    """Converts the stored name of a task, or of another subject of a setting, for the caller."""
    name = without_scope(name)
    if TENANT_SEPARATOR not in name:
        return without_tenant(name)
    return task_display_name(name.removeprefix(qualified_task_name(PRINCIPAL.get().tenant, "")))


def without_tenant(name: str) -> str:
    """Removes the caller's tenant prefix from a stored name. This is the inverse of
    `with_tenant`."""
    return name.removeprefix(PRINCIPAL.get().prefix)
