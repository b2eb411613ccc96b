"""Qualifies task names by tenant, so that settings for two tenants' `charge` tasks are distinct.

A pause, limit or circuit breaker on the plain task name applies to all tenants. From feature level
9 on, a tenant's own setting also applies. It is stored under a name that no task can have.
"""

TENANT_SEPARATOR = "\x1f"


def qualified_task_name(tenant: str, task: str) -> str:
    return f"{tenant}{TENANT_SEPARATOR}{task}"


def tenant_task_name(lane: tuple[str, str]) -> str:
    """Return the tenant-qualified task name of a lane, or "" if its queue has no tenant."""
    tenant, dot, _ = lane[0].partition(".")
    return qualified_task_name(tenant, lane[1]) if dot else ""


def task_owner(task: str) -> str:
    """Return the tenant in a name that `qualified_task_name` has made, or "" for a plain task
    name."""
    tenant, separator, _ = task.partition(TENANT_SEPARATOR)
    return tenant if separator else ""
