"""Checks a payload that a person has written against the contract in the task's manifest.

Only a worker can tell that a payload fits. This check refuses only what no version of the task can
read, so it stays silent about a task without a manifest, or with code that converts its input.
"""

from contextlib import suppress
from typing import Any

from msgspec import UNSET, Raw, UnsetType

from cluster.actors.applications.call_comparison import exact_form
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.applications.assigned_contracts import lane_owner
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.decoding import escape_pointer_segment
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.jobs.declared_task_defaults import DEFAULT_QUEUE, with_defaults
from cluster.services.jobs.lenient_schemas import certain_violation, is_replaced
from cluster.services.manifests.stored_manifests import stored_manifest
from quorate.wire import decoders
from quorate.wire.applications import DeclaredTaskRequest, ParameterRequest
from quorate.wire.parsing.job_fields import CallbackRequest
from quorate.wire.parsing.nesting_depth import is_too_deep
from quorate.wire.question_answer_validation import SchemaViolation

CHECKED_BYTES_MAX = 64 << 10  # A larger payload or schema is left to the worker.
VERSIONS_MAX = 3  # Each one needs its manifest decoded.
VERSIONS_CACHED = 16


class DeclaredTasks:
    """Caches the tasks in the manifests that were used last."""

    def __init__(self) -> None:
        self._by_version: dict[tuple[str, int], dict[str, DeclaredTaskRequest]] = {}

    def of(self, node: NodeParts, version: Version) -> dict[str, DeclaredTaskRequest]:
        key = version.name, version.created_ms
        if key not in self._by_version:
            if len(self._by_version) >= VERSIONS_CACHED:
                self._by_version.clear()
            self._by_version[key] = stored_manifest(node, version).tasks
        return self._by_version[key]


def require_fitting_payload(
    node: NodeParts, task: str, queue: str | None, text: Raw | UnsetType, *, checks_names: bool
) -> None:
    """Raises ProblemError for a payload that the task cannot read. With `checks_names`, an argument
    that is missing or unknown counts too, although a release that is not deployed may take it."""
    if not (versions := versions_of_task(node, task, queue)):
        return
    if (payload := None if text is UNSET else _parsed(text)) is UNSET:
        return
    misfits = [payload_misfit(each, payload, checks_names=checks_names) for each in versions]
    if all(misfits) and (misfit := misfits[0]):
        detail = f"the task {task} cannot read this: {misfit.text}"
        raise validation_error(f"/payload{misfit.pointer}", detail)


def versions_of_task(node: NodeParts, task: str, queue: str | None) -> list[DeclaredTaskRequest]:
    """Returns the declarations of the task in each version that may run a new job, the current one
    first. Returns none if one of them is unknown."""
    state = node.raft.state
    if not state.tables.applications.by_name:
        return []
    if not queue:
        queue = with_defaults(node, CallbackRequest(name=task), only=("queue",)).queue or None
    stored_queue = with_tenant(queue or DEFAULT_QUEUE)
    current = state.tables.versions.find(lane_owner(state, JobSpec(task, stored_queue)).version)
    if current is None or not PRINCIPAL.get().sees(stored_queue):
        return []
    if prefix_owner(current.name) not in ("", prefix_owner(stored_queue)):
        return []
    versions = {current.outline.tasks[task].contract: current}
    for each in state.tables.versions.of(current.application):
        may_run = each.rank > current.rank or any(active_workers(state, each))
        if may_run and task in each.outline.tasks:
            versions.setdefault(each.outline.tasks[task].contract, each)
    if len(versions) <= VERSIONS_MAX:
        with suppress(ProblemError, DataKeyMissing):  # The manifest's key is gone.
            declared = node.singletons.of(DeclaredTasks)
            return [declared.of(node, each)[task] for each in versions.values()]
    return []


def payload_misfit(
    task: DeclaredTaskRequest, payload: Any, *, checks_names: bool
) -> SchemaViolation | None:
    """Follows the forms of `payload_binding.py`: the arguments by name, or the first one alone."""
    if not (parameters := _checked_parameters(task)) or is_replaced(payload):
        return None
    first, *others = parameters
    is_alone_enough = all(each.optional for each in others)
    alone = _argument_misfit(first, payload) if is_alone_enough else None
    if is_alone_enough and (alone is None or (payload is None and first.optional)):
        return None
    if isinstance(payload, dict) and (others or payload.keys() <= {first.name, "job"}):
        fields = payload
    elif isinstance(payload, dict) and first.name in payload and not checks_names:
        fields = payload  # The next release may have more parameters.
    elif payload is None and others:
        fields = {}
    elif is_alone_enough or not checks_names:
        return alone
    else:
        names = ", ".join(each.name for each in parameters)
        return SchemaViolation("", f"expected an object with the arguments {names}")
    misfit = named_misfit(task, fields)
    return misfit or (_name_misfit(parameters, fields) if checks_names else None)


def named_misfit(task: DeclaredTaskRequest, fields: dict[str, Any]) -> SchemaViolation | None:
    """Checks the values of those parameters that have a field."""
    for each in _checked_parameters(task):
        if each.name in fields and (misfit := _argument_misfit(each, fields[each.name])):
            return SchemaViolation(_pointer(each.name) + misfit.pointer, misfit.text)
    return None


def _name_misfit(
    parameters: list[ParameterRequest], fields: dict[str, Any]
) -> SchemaViolation | None:
    names = [each.name for each in parameters]
    if not any(name.startswith("*") for name in names):
        for name in fields:
            if name not in (*names, "job"):
                text = f"there is no such parameter; the parameters are {', '.join(names)}"
                return SchemaViolation(_pointer(name), text)
    for each in parameters:
        if not each.optional and each.name not in fields:
            return SchemaViolation(_pointer(each.name), "this argument is missing")
    return None


def _checked_parameters(task: DeclaredTaskRequest) -> list[ParameterRequest]:
    if task.has_framework_payload or not task.contract:
        return []
    return [] if task.exact and task.exact.converts_input else exact_form(task).parameters


def _argument_misfit(parameter: ParameterRequest, value: Any) -> SchemaViolation | None:
    if parameter.schema is UNSET or parameter.name.startswith("*"):
        return None
    return certain_violation(_parsed(parameter.schema), value)


def _parsed(text: Raw) -> Any:
    """Returns UNSET for JSON that is not checked."""
    if len(text) > CHECKED_BYTES_MAX or is_too_deep(bytes(text)):
        return UNSET
    try:
        return decoders.decode(text, type=Any)
    except ValueError:
        return UNSET  # A number is out of range.


def _pointer(name: str) -> str:
    return f"/{escape_pointer_segment(name)}"
