"""Quorate's own tasks, in a module that nothing imports."""

from quorate import Scheduler

app = Scheduler(name="shop")


@app.task()
def double(number: int) -> int:
    return 2 * number
