"""Decides whether a task takes every call that another version of the task takes."""

from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from cluster.actors.applications.schema_comparison import SchemaComparer
from quorate.wire.applications import DeclaredTaskRequest, ParameterRequest
from quorate.wire.contracts import Contract

ANY_KEYWORD = "**kwargs"
UNTYPED = b"{}"
NO_RESULT = b'{"type":"null"}'


def are_comparable(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    """An SDK without contracts has other words for types, and lists the parameters of wrappers."""
    return bool(new.contract) == bool(old.contract)


def exact_form(task: DeclaredTaskRequest) -> DeclaredTaskRequest:
    """Return the task with its exact schemas and contract, if it has declared any."""
    if (exact := task.exact) is None:
        return task
    parameters = [
        replace(each, schema=exact.parameters.get(each.name, each.schema))
        for each in task.parameters
    ]
    result = task.result if exact.result is UNSET else exact.result
    contract = exact.contract or task.contract
    return replace(task, parameters=parameters, result=result, contract=contract)


def basic_form(task: DeclaredTaskRequest) -> DeclaredTaskRequest:
    """Return the task without its exact schemas, and without the shapes that show its aliases."""
    contract = task.contract and Contract.parse(task.contract)._replace(shapes="").text
    return replace(task, exact=None, contract=contract)


def written_result(task: DeclaredTaskRequest) -> Raw | UnsetType:
    if task.exact is None or task.exact.written is UNSET:
        return exact_form(task).result
    return task.exact.written


def in_common_form(
    new: DeclaredTaskRequest, old: DeclaredTaskRequest
) -> tuple[DeclaredTaskRequest, DeclaredTaskRequest]:
    """A fact that only one SDK has declared is no change of the code."""
    if new.exact is None or old.exact is None:
        return replace(new, exact=None), replace(old, exact=None)
    return exact_form(new), exact_form(old)


def has_same_parameters(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    new, old = in_common_form(new, old)
    contract = Contract.parse(new.contract)
    return new.parameters == old.parameters and contract.agrees_with(Contract.parse(old.contract))


def call_problem(
    new: DeclaredTaskRequest, old: DeclaredTaskRequest, *, trusts_annotations: bool = False
) -> str:
    """Return why some call of the old task does not fit the new task, or "". With
    `trusts_annotations`, a parameter's first annotation describes what callers already pass."""
    if not are_comparable(new, old):
        return ""
    new, old = in_common_form(new, old)
    before, after = ({each.name: each for each in task.parameters} for task in (old, new))
    comparer = SchemaComparer()
    # If a parameter was renamed, `**kwargs` would take the value that is meant for the new name.
    has_new_name = any(not name.startswith("*") for name in after.keys() - before.keys())
    takes_removed = ANY_KEYWORD in after and not has_new_name
    for name in before:
        if name not in after and (name.startswith("*") or not takes_removed):
            return f"the parameter {name} is gone"
    for name, parameter in after.items():
        earlier = before.get(name)
        if not parameter.optional and (earlier is None or earlier.optional):
            return f"the parameter {name} is now required"
        if earlier is None or (trusts_annotations and _schema(earlier) == UNTYPED):
            continue
        if not _is_as_wide(comparer, parameter, earlier):
            return f"the parameter {name} no longer takes all of its values"
    if new.exact is None and _has_lost_alias(new, old):
        return "an alias of a field is gone"
    return ""


def reads_bytes_as_text(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    """Return whether the new task would take the Base64 text of the old task's `bytes` as it is."""
    new, old = in_common_form(new, old)
    before = {each.name: each for each in old.parameters}
    comparer = SchemaComparer()
    for parameter in new.parameters:
        if parameter.name in before:
            _is_as_wide(comparer, parameter, before[parameter.name])
    return comparer.reads_bytes_as_text


def _has_lost_alias(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    """Without exact schemas, only the shapes show aliases."""
    ours = Contract.parse(new.contract)
    theirs = Contract.parse(old.contract)
    is_comparable = ours.digest == theirs.digest and bool(ours.shapes)
    return is_comparable and not {*theirs.aliases} <= {*ours.aliases}


def position_problem(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> str:
    """Return which positional argument of a job without a contract would be misread, or ""."""
    if not are_comparable(new, old):
        return ""
    for name, parameter in zip(Contract.parse(old.contract).names, new.parameters, strict=False):
        if parameter.name.startswith("*"):
            break
        if parameter.name != name:
            return (
                f"the parameter {name} has moved, so a positional argument that is sent over HTTP "
                f"or by task name would go to {parameter.name}"
            )
    return ""


def may_misread_result(new: DeclaredTaskRequest, old: DeclaredTaskRequest) -> bool:
    """Return whether the new result type may refuse or change a value of the old result type."""
    if old.result is UNSET or bytes(old.result) in (UNTYPED, NO_RESULT):
        return False
    new, old = in_common_form(new, old)
    return is_narrower(new.result, old.result) or is_narrower(
        written_result(new), written_result(old)
    )


def is_narrower(new: Raw | UnsetType, old: Raw | UnsetType) -> bool:
    """An SDK without contracts declares no schemas."""
    if new is UNSET or old is UNSET:
        return False
    return not SchemaComparer().is_as_wide(bytes(new), bytes(old))


def _schema(parameter: ParameterRequest) -> bytes:
    return b"" if parameter.schema is UNSET else bytes(parameter.schema)


def _is_as_wide(comparer: SchemaComparer, new: ParameterRequest, old: ParameterRequest) -> bool:
    schemas = _schema(new), _schema(old)
    if all(schemas):
        return comparer.is_as_wide(*schemas)
    return {*new.type.split()} >= {*old.type.split()}
