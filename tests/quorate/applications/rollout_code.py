"""Generates the releases of an application, and calls of their tasks, for `rollout_histories`.

`Release.takes` says from the generated code alone whether a call fits. It uses nothing of Quorate.
"""

import dataclasses
import functools
from collections.abc import Awaitable, Callable
from enum import Enum
from random import Random
from typing import Any, NamedTuple

import msgspec
import pydantic

Arguments = dict[str, Any]

NAMES = ("order", "days", "size", "user")  # of parameters and of fields, so that they can collide
COLORS = ("red", "green", "blue")
KINDS = ("int", "int", "float", "str", "Color", "Box", "Box", "dict")
DEFAULTS = {"int": -1, "float": -1.5, "str": "default"}  # The other kinds default to None.
STEPS = ("dedupe", "publish", "report")  # that may follow `fetch` in the workflow
EVENTS = ("deleted", "banned")
POOLS = {"ship": "web", "fetch": "web", "bill": "billing", "store": "web"}  # by role


class Parameter(NamedTuple):
    name: str
    kind: str
    is_optional: bool

    def __repr__(self) -> str:
        default = DEFAULTS.get(self.kind)
        rest = " | None" * (default is None) + f" = {default!r}"
        return f"{self.name}: {self.kind}" + rest * self.is_optional


class TaskCode(NamedTuple):
    name: str
    queue: str
    parameters: tuple[Parameter, ...]


@dataclasses.dataclass(frozen=True, eq=False)
class Release:
    """One state of the code. `fields` belong to the model `Box`, and `colors` to the enum `Color`.
    `schedules` has periods in seconds, and `revision` is what the schedules pass.
    The last three fields are for `workflow_histories`. `graph` has the input of each step."""

    name: str
    tasks: dict[str, TaskCode]  # by role
    library: str
    fields: tuple[Parameter, ...]
    colors: tuple[str, ...] = COLORS[:2]
    steps: tuple[str, ...] = ("publish",)
    schedules: dict[str, int] = dataclasses.field(default_factory=lambda: {"always": 4})
    revision: str = "first"
    event: str | None = EVENTS[0]
    graph: tuple[tuple[str, str], ...] = (("extract", ""), ("load", "extract"))
    continues_runs: bool = False
    homes: tuple[str, str] = ("web", "web")  # the pools of the workflow, and of the task `remind`

    @property
    def model(self) -> Any:
        return _model(self.library, self.fields)

    def takes(self, role: str, caller: Release, passed: Arguments) -> bool:
        """Returns whether this code has a place for every value of a call, and needs no other."""
        ours, theirs = self.tasks[role], caller.tasks[role]
        is_served = ours.name == theirs.name and theirs.queue in (ours.queue, "default")
        return is_served and self._takes_all(ours.parameters, passed)

    def _takes_all(self, parameters: tuple[Parameter, ...], values: Arguments) -> bool:
        return values.keys() <= {each.name for each in parameters} and all(
            self._takes_value(each, values[each.name]) if each.name in values else each.is_optional
            for each in parameters
        )

    def _takes_value(self, parameter: Parameter, value: Any) -> bool:
        if value is None:
            return parameter.is_optional and parameter in self.fields
        if parameter.kind == "Box":
            return isinstance(value, dict) and self._takes_all(self.fields, value)
        if parameter.kind == "Color":
            return value in self.colors
        types = {"int": int, "float": int | float, "str": str, "dict": dict}
        return isinstance(value, types[parameter.kind])

    def arguments(self, rng: Random, parameters: tuple[Parameter, ...]) -> Arguments:
        """Returns the arguments of a correct call."""
        given = (each for each in parameters if not each.is_optional or rng.random() < 0.6)
        return {each.name: self.value(rng, each.kind) for each in given}

    def value(self, rng: Random, kind: str) -> Any:
        if kind == "Box":
            return self.model(**self.arguments(rng, self.fields))
        if kind == "Color":
            return _enum(self.colors)(rng.choice(self.colors))
        number = rng.randrange(1, 10_000)
        mapping = {rng.choice(NAMES): number}
        return {"int": number, "float": number + 0.5, "str": f"s{number}", "dict": mapping}[kind]

    def function(self, role: str, record: Callable[[Arguments], Awaitable[None]]) -> Any:
        """Returns the function of a task. It passes its arguments to `record`."""
        parameters = ", ".join(map(repr, self.tasks[role].parameters))
        source = f"async def {role}({parameters}) -> None: await record(locals())"
        types = {"Box": self.model, "Color": _enum(self.colors)}
        names = {"__name__": __name__, "record": record, **types}
        exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
        return names[role]


@functools.cache
def _enum(colors: tuple[str, ...]) -> Any:
    return Enum("Color", {each: each for each in colors})


@functools.lru_cache(maxsize=100)
def _model(library: str, fields: tuple[Parameter, ...]) -> Any:
    declared: list[Any] = [
        (each.name, int | None, None) if each.is_optional else (each.name, int) for each in fields
    ]
    if library == "pydantic":
        by_name: Any = {name: (*rest, ...)[:2] for name, *rest in declared}
        return pydantic.create_model("Box", **by_name)
    define = msgspec.defstruct if library == "msgspec" else dataclasses.make_dataclass
    return define("Box", declared)


def plain(arguments: Arguments) -> Arguments:
    """Replaces models by dictionaries, and the members of an enum by their values."""
    return msgspec.to_builtins(arguments, enc_hook=dict)


def first_release(rng: Random) -> Release:
    def parameters(count: int, kinds: tuple[str, ...]) -> tuple[Parameter, ...]:
        names = rng.sample(NAMES, count)
        return _ordered([Parameter(name, rng.choice(kinds), rng.random() < 0.5) for name in names])

    counts = {"ship": rng.randint(0, 3), "bill": rng.randint(1, 2), "fetch": 1}
    tasks = {
        role: TaskCode(role, rng.choice(["default", role]), parameters(count, KINDS))
        for role, count in counts.items()
    }
    tasks["store"] = TaskCode("store", "default", (Parameter("box", "Box", False),))
    library = rng.choice(["dataclasses", "msgspec", "pydantic"])
    return Release("v1", tasks, library, parameters(2, ("int",)))


def changed_release(rng: Random, release: Release, name: str) -> Release:
    for _ in range(rng.randint(0, 6)):
        release = dataclasses.replace(release, **_change(rng, release, name))
    return dataclasses.replace(release, name=name)


def _change(rng: Random, old: Release, name: str) -> dict[str, Any]:
    role = rng.choice(["ship", "bill", "fetch"])  # `store` changes with the model `Box`.
    task = old.tasks[role]
    parameters = _edited(rng, task.parameters, KINDS)
    if role == "fetch" and (not parameters or sum(not e.is_optional for e in parameters) > 1):
        parameters = task.parameters  # A run has one input.

    def with_task(**changes: Any) -> dict[str, Any]:
        return {"tasks": {**old.tasks, role: task._replace(**changes)}}

    schedules = ("always", "extra")[: rng.randint(1, 2)]
    changes = [
        *[with_task(parameters=parameters)] * 7,
        *[{"fields": _edited(rng, old.fields, ("int",)) or old.fields}] * 3,
        *[{"steps": tuple(each for each in STEPS if rng.random() < 0.5)}] * 2,
        *[{"schedules": {each: rng.choice([3, 4, 5]) for each in schedules}}] * 2,
        with_task(name=rng.choice([role, f"{role}2"])),
        with_task(queue=rng.choice(["default", role, f"{role}_low"])),
        {"colors": tuple(rng.sample(COLORS, rng.randint(1, 3)))},
        {"revision": name},
        {"event": rng.choice([None, *EVENTS])},
    ]
    return rng.choice(changes)


def _edited(
    rng: Random, old: tuple[Parameter, ...], kinds: tuple[str, ...]
) -> tuple[Parameter, ...]:
    new, unused = [*old], [name for name in NAMES if all(each.name != name for each in old)]
    index = rng.randrange(len(old) or 1)
    edits = ["add", "add", "remove", "rename", "retype", "default", "reorder"]
    match rng.choice(edits) if old else "add":
        case "add" if unused:
            added = Parameter(rng.choice(unused), rng.choice(kinds), rng.random() < 0.7)
            new.insert(rng.randint(0, len(old)), added)
        case "remove":
            del new[index]
        case "rename" if unused:
            new[index] = old[index]._replace(name=rng.choice(unused))
        case "retype":
            new[index] = old[index]._replace(kind=rng.choice(kinds))
        case "default":
            new[index] = old[index]._replace(is_optional=not old[index].is_optional)
        case _:
            rng.shuffle(new)
    return _ordered(new)


def _ordered(parameters: list[Parameter]) -> tuple[Parameter, ...]:
    return tuple(sorted(parameters, key=lambda each: each.is_optional))
