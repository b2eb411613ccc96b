"""Computes the `keys` and `costs` of a job from its arguments."""

from collections.abc import Callable, Mapping
from typing import Any

from ..clients.values.type_hints import signature_of
from ..errors import TaskDefinitionError
from .arguments.argument_keys import Argument
lazy from .tasks import Task

COMPUTED = ("keys", "costs")
Values = Mapping[str, Any]


def is_computed(options: Values) -> bool:
    """Returns whether any key or cost is a function. Raises TypeError if either option is not a
    mapping."""
    for name in COMPUTED:
        if name in options and any(map(callable, require_mapping(options, name).values())):
            return True
    return False


def require_mapping(options: Values, name: str) -> Values:
    """Returns the option `keys` or `costs`. Raises TypeError if it is not a mapping."""
    values = options.get(name) or {}
    if not isinstance(values, (dict, Mapping)):
        raise TypeError(f"the option {name} must be a mapping: write {name}={{'customer': ...}}")
    return values


def require_fixed(options: Values, task: str) -> None:
    """Rejects computed keys and costs, for a job whose arguments are not known in advance."""
    for option in COMPUTED:
        for key, value in require_mapping(options, option).items():
            if isinstance(value, Argument):
                raise TaskDefinitionError(
                    f"{task} is a step or an undo, so the cluster reads keys[{key!r}] as the task "
                    f"declares it. Put {value!r} and the key's cost in the task's decorator"
                )
            if callable(value):
                advice = "a fixed value or an Argument" if option == "keys" else "a number"
                raise TaskDefinitionError(
                    f"{task} is a step or an undo, so no function can compute its "
                    f"{option}[{key!r}]. Give {advice}"
                )


def options_for_later(task: Task[Any]) -> Values:
    """Returns the options of a step or an undo. They lack the keys that the task declares with
    `Argument`, which the cluster adds with their costs. Raises like `require_fixed`."""
    options = task.options
    if not is_computed(options):
        return options
    declared = task.app.tasks.get(task.name, task).options
    declared_keys = {} if task.framework_call is not None else require_mapping(declared, "keys")
    keys, costs = ({**require_mapping(options, option)} for option in COMPUTED)
    for key, value in declared_keys.items():
        cost = costs.get(key, 1)
        has_declared_cost = cost == require_mapping(declared, "costs").get(key, 1)
        if isinstance(value, Argument) and value._has_path_of(keys.get(key)) and has_declared_cost:
            del keys[key]
            if not callable(cost):
                costs.pop(key, None)
    fixed = {**options, "keys": keys, "costs": costs}
    require_fixed(fixed, task.name)
    return fixed


def compute_keys(options: Values, arguments: Values, task: str) -> dict[str, Any]:
    """Returns the options with each function replaced by its value. A key whose function returns
    None is left out."""
    return compute_with_defaults(options, arguments, task, {})


def compute_with_defaults(
    options: Values, arguments: Values, task: str, defaults: Values
) -> dict[str, Any]:
    """Like `compute_keys`. `defaults` has the values of the parameters that `arguments` lacks."""
    resolved = dict(options)
    for name in COMPUTED:
        if name in options:
            values = {
                key: _evaluate(value, arguments, defaults, f"task {task}, {name}[{key!r}]")
                for key, value in options[name].items()
            }
            resolved[name] = {
                key: str(value) if name == "keys" else value
                for key, value in values.items()
                if value is not None
            }
    if "costs" in resolved:
        keys = resolved.get("keys", {})
        resolved["costs"] = {key: cost for key, cost in resolved["costs"].items() if key in keys}
    return resolved


def _evaluate(value: Any, arguments: Values, defaults: Values, where: str) -> Any:
    if isinstance(value, Argument):
        complete = {**defaults, **arguments}
        if (name := value._names[0]) not in (*complete, "job"):  # The cluster fills in `job`.
            raise TaskDefinitionError(
                f"{where}: the job has no argument `{name}`, so {value!r} gives no value. Correct "
                "the name, or pass the argument, which may be None"
            )
        return value(complete)
    if callable(value):
        return value(**_select_arguments(value, arguments, defaults, where))
    return value


def _select_arguments(
    function: Callable[..., Any], arguments: Values, defaults: Values, where: str
) -> dict[str, Any]:
    """Selects the job's arguments that a key function takes, by name. A single parameter with
    another name receives the first argument."""
    parameters = signature_of(function).parameters
    required_names = [name for name, each in parameters.items() if each.default is each.empty]
    arguments = {**arguments, **{n: defaults[n] for n in required_names if n in defaults}}
    if all(name in arguments for name in required_names):
        return {name: arguments[name] for name in parameters if name in arguments}
    if len(required_names) == 1 and arguments:
        return {required_names[0]: next(iter(arguments.values()))}
    raise TaskDefinitionError(
        f"{where}: the function that computes this limit key or rate-limit cost takes "
        f"{', '.join(required_names)}, but the job's arguments are "
        f"{', '.join(arguments) or 'empty'}"
    )
