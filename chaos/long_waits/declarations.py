"""The application, and what its async and plain tasks share."""

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from chaos.long_waits import ledger, services
from chaos.long_waits.plan import Order, Wait
from quorate import EndedJob, Retry, Scheduler

# No fault may use up a job's retries.
RETRIES: dict[str, Any] = {"max_retries": 100, "retry": Retry(strategy="fixed", base_seconds=1)}
ATTEMPT_S = 3  # the `timeout` of a job whose step hangs
HANG_TICKS = 50
TICK_S = 0.2  # the time of one row, and of one part of a hanging step
QUESTION_S = 1_200  # less than the `timeout` of an attempt
LOCK_TTL_S = 15

app = Scheduler(name="long-waits")
app.limit("account", concurrency=1)
app.limit("customer", concurrency=1)
app.limit("service", breaker=1, probe_seconds=5)


def task_for(name: str, style: str, wait: Wait | None, **keys: str) -> Any:
    """Returns the task of this style, with the options that its wait needs."""
    options: dict[str, Any] = {}
    if wait is not None and not wait.callees:
        if wait.kind == "breaker":
            keys["service"] = wait.name
        elif wait.kind == "timeout":
            options["timeout"] = ATTEMPT_S
    return app.tasks[f"{name}_{style}"].with_options(keys=keys or None, **options)


def callee_of(wait: Wait) -> tuple[Any, Wait]:
    """Returns the task that waits in its caller's place, and its argument."""
    inner = replace(wait, callees=wait.callees[1:])
    return task_for("wait", wait.callees[0], inner), inner


def customer_keys(order: Order) -> dict[str, str]:
    """An order shares its customer's limit of 1 with the jobs that it calls."""
    return {"customer": order.name} if order.has_customer_limit else {}


def charge_task(order: Order) -> Any:
    return task_for("charge", order.callee_style, order.after_charge, **customer_keys(order))


def ship_task(order: Order) -> Any:
    name = "ship_without_steps" if order.ships_without_steps else "ship"
    return task_for(name, order.callee_style, order.before_shipping, **customer_keys(order))


def charge_undoes_itself(order: Order) -> bool:
    """A call that is ended in a wait has no result, so only the undo of its step can refund."""
    return order.after_charge is not None and order.after_charge.is_endless


async def refund(job: EndedJob[Order]) -> None:
    services.refund(job.output, "job")


async def recall(job: EndedJob[Order]) -> None:
    ledger.add(job.output.name, "recall", "job")


def declare_undo(task: Any, undo: Callable[[EndedJob[Order]], Awaitable[None]]) -> None:
    name = getattr(task, "task", task).name  # A step of a workflow has a task.
    task.undo(name=f"{undo.__name__}_{name}", **RETRIES)(undo)


@app.task(**RETRIES)
async def send_event(name: str) -> None:
    await app.client.events.send(name)
