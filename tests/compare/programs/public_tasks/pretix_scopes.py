"""Modelled on pretix: a Celery base class loads the event and counts each task's outcomes.

The program uses the Celery-compatible API. Another service submits the task by its name.
"""

from decimal import Decimal
from typing import Any

from quorate.celery import Celery, Task
from tests.compare.program import effect, scenario
from tests.compare.stage import Stage

celery = Celery("tickets")


class SoldOut(Exception):
    pass


class ScopedTask(Task):
    def __call__(self, event: str, *args: Any, **kwargs: Any) -> Any:
        return super().__call__({"slug": event, "seats": 3}, *args, **kwargs)

    def on_success(self, value: Any, *details: Any) -> None:
        effect("outcome", value)

    def on_failure(self, error: Exception, *details: Any) -> None:
        effect("outcome", type(error).__name__, isinstance(error, self.throws))


@celery.task(name="reserve", base=ScopedTask, throws=(SoldOut,))
def reserve(event: dict[str, Any], seats: int, price: str) -> Decimal:
    effect("reservation", event, seats, price)
    if seats > event["seats"]:
        raise SoldOut(event["slug"], seats)
    return seats * Decimal(price)


# A simulated worker needs the scheduler that `quorate worker` gets from a Celery application.
app = celery.__quorate_scheduler__(__name__)


@scenario(mode=["plain"], seats=[2, 5])
async def cart(stage: Stage, seats: int) -> None:
    arguments = {"event": "gala", "seats": seats, "price": "12.50"}
    job = await stage.client.submit("reserve", {"kwargs": arguments}, queue="celery")
    await stage.start_worker()
    await stage.settle()
    await stage.command("jobs clone", job.id)
    await stage.settle()
