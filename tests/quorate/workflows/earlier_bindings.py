"""A workflow whose parameters 0.8.0 bound in another way."""

from typing import Any

from quorate import Scheduler

# What 0.8.0 declares for this code.
STEPS_OF_0_8: list[dict[str, Any]] = [
    {"id": "rate", "name": "etl.rate"},
    {"id": "go", "after": ["rate"], "wait_for": {"event": "go"}},
    {"id": "prices", "name": "etl.prices", "after": ["go"], "payload": None},
    {"id": "converted", "name": "etl.converted", "each": "prices"},
    {
        "id": "reduce",
        "name": "etl.reduce",
        "after": ["converted"],
        "payload": {"$output": "converted"},
    },
    *(
        {
            "id": name,
            "name": f"etl.{name}",
            "after": ["go", {"step": "rate", "when": {"op": op, "value": 100}}],
            "payload": None,
        }
        for name, op in (("manual", ">"), ("auto", "<="))
    ),
    {
        "id": "ship",
        "name": "etl.ship",
        "after": ["manual", "auto"],
        "payload": {"manual": {"$output": "manual"}, "auto": {"$output": "auto"}},
    },
]


def declare(app: Scheduler) -> Any:
    flow = app.workflow("etl")

    @flow.task()
    async def rate(amount):
        return amount

    go = flow.wait("go", event="go", after=rate)

    @flow.task(after=go)
    async def prices():
        return [{"price": 10, "rate": 3}]

    @flow.task(each=prices)
    async def converted(price, rate):
        return [price, rate]

    @flow.task()
    async def reduce(converted):
        return converted

    @flow.task(after=[go, rate.output > 100])
    async def manual():
        return "by hand"

    @flow.task(after=[go, rate.output <= 100])
    async def auto():
        return "at once"

    @flow.task(join="ended")
    async def ship(manual: str | None, auto: str | None):
        return manual or auto

    return flow
