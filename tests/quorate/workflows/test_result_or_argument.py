"""A first parameter could take the previous result or an argument. A failed run raises what a
failed job does."""

from dataclasses import dataclass
from typing import Any

import pytest
from value_workers import serving

from quorate import (
    JobCancelled,
    JobFailed,
    NonRetryable,
    PayloadInvalid,
    Scheduler,
    TaskDefinitionError,
    WorkflowFailed,
)
from quorate.testing import eager


@dataclass
class Order:
    number: int


def price(count):
    return 2 * count


def render(amount=0, unit="EUR"):
    return f"{amount} {unit}"


def power(x, n=2):
    return x**n


def notify(user, is_urgent=False):
    return [user, is_urgent]


def greet(name: str = "all", times: int = 1):
    return name * times


def clean(count):
    print(count)


def counted(count) -> int:
    return count


def chained(first: Any, second: Any, *args: Any, **kwargs: Any) -> Any:
    app = Scheduler(name="shop")
    links = [app.task(first).job(3), app.task(second).job(*args, **kwargs)]
    with eager(app):
        return app.chain(links).submit_sync().result()


def test_a_link_without_its_first_argument_gets_the_previous_result() -> None:
    assert chained(price, render, unit="USD") == "6 USD"
    assert chained(price, render, unit="USD", priority=1) == "6 USD"
    assert chained(price, power, n=3) == 216


def test_a_link_keeps_its_own_arguments_where_no_result_is_meant() -> None:
    assert chained(price, power, x=3) == 9
    assert chained(price, power, 3, 2) == 9
    assert chained(price, power, 3, n=2) == 9
    assert chained(clean, power, 3) == 9
    assert chained(clean, render, unit="USD") == "0 USD"
    assert chained(price, notify, "ann") == ["ann", False]
    assert chained(price, greet, "ann") == "ann"
    assert chained(counted, greet, times=2) == "allall"


def test_a_link_that_is_valid_with_and_without_the_result_is_refused() -> None:
    with pytest.raises(TaskDefinitionError, match="could be x, or n after the previous result"):
        chained(price, power, 3)


def shipped(check: Any, ship: Any, argument: Any, condition: Any = lambda step: step) -> Any:
    app = Scheduler(name="shop")
    flow = app.workflow("orders")
    flow.task(after=condition(flow.task(name="check")(check)))(ship)
    with eager(app):
        return flow.submit_sync(argument).result()


def check(order):
    return "ok"


def ship(order):
    return order


def ship_number(order: int):
    return order


def test_the_argument_wins_if_the_result_cannot_be_meant() -> None:
    def typed_check(order) -> str:
        return "ok"

    assert shipped(typed_check, ship_number, 7) == 7


def test_a_result_that_fits_wins() -> None:
    def enrich(order):
        order += 1
        return order

    def parse(order):
        return int(order)

    def renumber(order: Order) -> Order:
        return Order(8)

    def ship_order(order: Order):
        return order.number

    assert shipped(enrich, ship, 7) == 8
    assert shipped(enrich, ship, 7, lambda step: step.output > 1) == 8
    assert shipped(parse, ship_number, "8") == 8
    assert shipped(parse, ship_number, "8", lambda step: step.output > 1) == 8
    assert shipped(renumber, ship_order, Order(7)) == 8


def test_a_step_gets_both_if_it_names_its_predecessor() -> None:
    def with_both(check, order):
        return [check, order]

    assert shipped(check, with_both, 7) == ["ok", 7]


async def test_a_failed_run_raises_the_error_of_its_job() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("late")
    flow.wait("paid", event="paid", timeout=1)

    @app.task
    async def decline():
        raise NonRetryable("declined")

    async with serving(app, "stream"):
        run = await app.chain(decline).submit()
        with pytest.raises(JobFailed, match="declined") as raised:
            await run.result(60)
        (step,) = (await run.view()).steps
        error = raised.value
        assert type(error) is WorkflowFailed and error.workflow_id == run.id
        assert (error.job_id, error.error_type, error.attempt) == (step.job_id, "NonRetryable", 1)

        run = await flow.submit()
        with pytest.raises(JobFailed) as raised:
            await run.result(60)
        assert (raised.value.job_id, raised.value.error_type) == (run.id, None)

        run = await flow.submit()
        await run.cancel()
        with pytest.raises(JobCancelled, match=f"workflow {run.id} was cancelled"):
            await run.result(60)


def test_a_message_names_the_key_that_json_cannot_write() -> None:
    with pytest.raises(PayloadInvalid, match=r"`\$.amount\[0\].grid` has the key \(1, 2\)"):
        Scheduler(name="shop").task(render).job([{"grid": {(1, 2): 3}}])


def test_a_message_counts_one_argument_in_the_singular() -> None:
    with pytest.raises(TypeError, match="takes 1 argument by position, but 2 were given"):
        Scheduler(name="shop").task(price).job(1, 2)
