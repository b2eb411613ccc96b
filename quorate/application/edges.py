"""What the steps of a workflow wait for."""

from __future__ import annotations

from typing import Literal

import msgspec

from ..clients.resources.workflows import Condition

On = Literal["success", "failure", "ended"]
Plain = str | int | float | bool | None


class Edge(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step to wait for, and for what of it."""

    step: str
    on: On = "success"
    at_least: int | None = None
    when: Condition | None = None


class Output:
    """What a step returns. Compared with something plain it is for `after`: `check.output == "ok"`,
    `check.output["total"] > 100`. What is not there counts as None."""

    __slots__ = ("_pointer", "_step")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, step: str, pointer: str = "") -> None:
        self._step = step
        self._pointer = pointer

    def __getitem__(self, name: str | int) -> Output:
        part = str(name).replace("~", "~0").replace("/", "~1")
        return Output(self._step, f"{self._pointer}/{part}")

    def __bool__(self) -> bool:
        raise TypeError("it is not there yet: compare it, as in after=check.output['total'] > 100")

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
