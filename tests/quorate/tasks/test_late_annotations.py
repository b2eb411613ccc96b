"""Tests annotations with unquoted forward references, which Python 3.14 allows."""

import msgspec
import pytest

import quorate
from quorate import Scheduler
from quorate.testing import run_task

app = Scheduler(name="shop")
flow = app.workflow("release")


@app.task()
def double(order: Order) -> Order:
    return Order(order.number * 2)


class Doubler:
    def __call__(self, order: Order) -> Order:
        return Order(order.number * 2)


doubled_by_object = app.task("doubler")(Doubler())


@flow.task()
def build() -> None: ...


@flow.task()
def tell(build: EndedJob) -> None: ...


class Order(msgspec.Struct):
    number: int


EndedJob = quorate.EndedJob


@pytest.mark.parametrize("task", [double, doubled_by_object])
async def test_payloads_are_read_as_the_annotation_says(task: quorate.Task[Order]) -> None:
    assert await run_task(task, {"number": 2}) == Order(4)


def test_a_step_that_asks_how_another_ended_waits_for_its_end() -> None:
    assert flow.definition()[1]["after"] == [build.ended]
