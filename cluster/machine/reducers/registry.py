"""The decorators that register reducers, audit views and the deletion of a tenant's rows.

docs/understand/contribute.md explains how to add a replicated resource type.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeAlias

from cluster.machine.base.command_results import Result
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.state import State

Reducer: TypeAlias = "Callable[[State, Any, Effects], Result | Yielding[Result]]"
REDUCERS: dict[type, Reducer] = {}


def reduces[C, R: Result | Yielding[Result]](
    command: type[C],
) -> Callable[[Callable[[State, C, Effects], R]], Callable[[State, C, Effects], R]]:
    """Return a decorator that registers a command's reducer. A slow reducer should be a
    generator."""

    def register(
        function: Callable[[State, C, Effects], R],
    ) -> Callable[[State, C, Effects], R]:
        assert command not in REDUCERS, f"two reducers for {command.__name__}"
        REDUCERS[command] = function
        return function

    return register


# Returns the name of a command's target in the audit trail, and the values to show for it.
AuditView: TypeAlias = "Callable[[State, Any], tuple[str, Any]]"
DeleteTenantRows: TypeAlias = "Callable[[State, str, Effects], Iterator[None]]"
# Both are keyed by the name of the resource type.
AUDIT_VIEWS: dict[str, AuditView] = {}
TENANT_DELETIONS: dict[str, DeleteTenantRows] = {}


def audit_view(resource_type: ResourceType) -> Callable[[AuditView], AuditView]:
    """Return a decorator for the function that describes the target of a type's audited commands,
    before and after each."""
    return partial(_register, AUDIT_VIEWS, resource_type)


def tenant_deletion(resource_type: ResourceType) -> Callable[[DeleteTenantRows], DeleteTenantRows]:
    """Return a decorator for the generator that deletes a tenant's data of this type."""
    return partial(_register, TENANT_DELETIONS, resource_type)


def _register[F](functions: dict[str, F], resource_type: ResourceType, function: F) -> F:
    assert resource_type.name not in functions, f"two functions for {resource_type.name}"
    functions[resource_type.name] = function
    return function
