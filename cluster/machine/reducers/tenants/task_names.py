"""Shows the name of a task that is qualified by its tenant."""

from cluster.machine.state import State
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR, qualified_task_name


def task_display_name(task: str) -> str:
    """Return a qualified task name for display, as `tenant.task`, like the name of a queue."""
    return task.replace(TENANT_SEPARATOR, ".")


def task_name_for_audit(state: State, task: str) -> str:
    return task_display_name(task) if state.has_holds else task


def tenant_task_prefix(state: State, tenant: str) -> str:
    """Return the prefix of all qualified task names of a tenant."""
    return qualified_task_name(tenant, "") if state.has_holds else "\0"  # "\0" matches no name.
