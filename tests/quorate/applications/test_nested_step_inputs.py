"""Results that a step gets inside a larger value are compared with its parameter too."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from quorate import Scheduler
from quorate.errors import TaskDefinitionError

PRICE = {"$output": "price"}


@dataclass
class Prices:
    price: Decimal
    count: int


async def price() -> Decimal:
    return Decimal("12.50")


async def count() -> int:
    return 2


def consumer(annotation: Any) -> Any:
    async def bill(prices: Any) -> None: ...

    bill.__annotations__["prices"] = annotation
    return bill


def refusal(is_refused: bool) -> AbstractContextManager[object]:
    return pytest.raises(TaskDefinitionError, match="as JSON") if is_refused else nullcontext()


@pytest.mark.parametrize(
    ("annotation", "is_refused"), [(Any, False), (dict[str, Any], True), (Prices, False)]
)
@pytest.mark.parametrize("step_id", ["prices", "other"])
def test_an_included_workflow_with_several_last_steps(
    step_id: str, annotation: Any, is_refused: bool
) -> None:
    app = Scheduler(name="shop")
    inner, outer = app.workflow("inner"), app.workflow("outer")
    inner.task()(price)
    inner.task()(count)
    included = outer.include(inner, step_id)
    with refusal(is_refused):
        outer.task(after=included)(consumer(annotation))


@pytest.mark.parametrize(
    ("payload", "annotation", "is_refused"),
    [
        ({"price": PRICE, "count": 1}, dict, True),
        ({"price": PRICE, "count": 1}, Prices, False),
        ({"all": [1, PRICE]}, dict[str, list[Any]], True),
        ({"all": [1, PRICE]}, dict[str, list[Decimal]], False),
        ([1, PRICE], tuple[Decimal, Any], True),
        ([1, PRICE], tuple[Any, Decimal], False),
        ([{"$output": "count"}], Any, False),
    ],
)
def test_a_nested_reference(payload: Any, annotation: Any, is_refused: bool) -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("order")
    earlier = [flow.task()(price), flow.task()(count)]
    with refusal(is_refused):
        flow.add(app.task()(consumer(annotation)), after=earlier, payload=payload)
