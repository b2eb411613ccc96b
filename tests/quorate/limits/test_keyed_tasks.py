"""Tests that a task's limit keys and costs are computed from the arguments of each job."""

import pytest
from msgspec import Struct

from quorate import Scheduler
from quorate.errors import PayloadInvalid, TaskDefinitionError
from quorate.testing import ContextStub


class Page(Struct):
    customer: int
    text: str = ""


app = Scheduler("http://127.0.0.1:1", name="shop")


@app.task(
    keys={"customer": lambda page: page.customer or None, "api": "openai"},
    costs={"api": lambda page: len(page.text), "customer": 2},
    resources={"gpu": 1},
)
def summarise(page: Page) -> str:
    return page.text


@app.task(keys={"pair": lambda b, a: f"{a}-{b}"})
def add(a: int, b: int = 0) -> int:
    return a + b


def test_keys_follow_from_the_payload() -> None:
    request = summarise.job(Page(7, "four"))
    assert (request.keys, request.costs) == (
        {"customer": "7", "api": "openai"}, {"api": 4, "customer": 2}
    )  # fmt: skip
    assert request.resources == {"gpu": 1}
    nobody = summarise.job(Page(0))
    assert (nobody.keys, nobody.costs) == ({"api": "openai"}, {"api": 0})
    assert add.job(1, b=2).keys == {"pair": "1-2"}
    assert app._request(("add", {"a": 3, "b": 4})).keys == {"pair": "3-4"}
    assert summarise.with_options(keys={"customer": "x"}).job(Page(7)).keys == {"customer": "x"}


def test_keys_of_runs_follow_from_the_payload_of_their_schedule() -> None:
    app.every(5, payload=Page(7, "four"))(summarise)
    options = app.schedules.pop().options
    assert (options["keys"], options["costs"]) == (
        {"customer": "7", "api": "openai"}, {"api": 4, "customer": 2}
    )  # fmt: skip
    assert options["resources"] == {"gpu": 1}
    with pytest.raises(PayloadInvalid, match="task summarise"):
        app.every(5)(summarise)


def test_a_function_of_other_arguments_is_refused() -> None:
    @app.task(keys={"x": lambda left, right: left})
    def one(value: int) -> int:
        return value

    with pytest.raises(
        TaskDefinitionError, match="takes left, right, but the job's arguments are value"
    ):
        one.job(1)


def test_what_a_job_used_can_be_read() -> None:
    context = ContextStub()
    context.used("api", 3)
    assert context.used_costs == {"api": 3}
    with pytest.raises(ValueError, match="whole number"):
        context.used("api", -1)
