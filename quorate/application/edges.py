"""The edges of a workflow's DAG: the dependencies of a step and their conditions."""

from __future__ import annotations

from typing import Literal

import msgspec

from ..clients.resources.workflows import Condition

On = Literal["success", "failure", "ended"]
Plain = str | int | float | bool | None


class Edge(msgspec.Struct, frozen=True, omit_defaults=True):
    """A dependency on a step, with the outcome or condition that satisfies it."""

    step: str
    on: On = "success"
    at_least: int | None = None
    when: Condition | None = None


class Output:
    """A placeholder for the result of a step.

    Compare it with a JSON scalar to get a condition for `after`, as in `check.output == "ok"` or
    `check.output["total"] > 100`. A missing field counts as None.
    """

    __slots__ = ("_pointer", "_step")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, step: str, pointer: str = "") -> None:
        self._step = step
        self._pointer = pointer

    def __getitem__(self, name: str | int) -> Output:
        part = str(name).replace("~", "~0").replace("/", "~1")
        return Output(self._step, f"{self._pointer}/{part}")

    def __bool__(self) -> bool:
        raise TypeError(
            "a step's output has no value until the workflow runs: compare it, as in "
            "after=check.output['total'] > 100"
        )

    def __eq__(self, value: Plain) -> Edge:  # type: ignore[override]
        return self._edge("==", value)

    def __ne__(self, value: Plain) -> Edge:  # type: ignore[override]
        return self._edge("!=", value)

    def __lt__(self, value: str | float) -> Edge:
        return self._edge("<", value)

    def __le__(self, value: str | float) -> Edge:
        return self._edge("<=", value)

    def __gt__(self, value: str | float) -> Edge:
        return self._edge(">", value)

    def __ge__(self, value: str | float) -> Edge:
        return self._edge(">=", value)

    def _edge(self, op: str, value: Plain) -> Edge:
        return Edge(self._step, when=Condition(op, value, self._pointer))
