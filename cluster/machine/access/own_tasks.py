"""The tasks of one tenant, as settings name them: `charge` of two teams is two things.

A pause, limit or breaker of the plain name holds for everybody's. That of a tenant stands under a
name that no task can have, and is asked for beside it, from level HOLDS on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.machine.state import State

OF_TENANT = "\x1f"


def named(tenant: str, task: str) -> str:
    return f"{tenant}{OF_TENANT}{task}"


def own_task(lane: tuple[str, str]) -> str:
    """How settings name the task of this queue's tenant; "" for a queue that has none."""
    tenant, dot, _ = lane[0].partition(".")
    return named(tenant, lane[1]) if dot else ""


def task_owner(task: str) -> str:
    """The tenant in a name that `named` has made, or "" for a plain task name."""
    tenant, separator, _ = task.partition(OF_TENANT)
    return tenant if separator else ""


def told(task: str) -> str:
    """For who sees all tenants: as their queues are told."""
    return task.replace(OF_TENANT, ".")


def audited_name(state: State, task: str) -> str:
    return told(task) if state.has_holds else task


def all_tasks(state: State, tenant: str) -> str:
    """With this begin the names of all tasks of a tenant, as settings have them."""
    return named(tenant, "") if state.has_holds else "\0"  # before that nobody had any
