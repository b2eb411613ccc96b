"""The application to which the subjects add their tasks, with the tasks that several share."""

from quorate import Scheduler

app = Scheduler(name="breadth")


@app.task()
async def double(number: int) -> int:
    return 2 * number


@app.task()
async def length(text: str) -> int:
    return len(text)


def doubles(count: int) -> list[int]:
    """Returns the results of `double` for `range(count)`."""
    return list(range(0, 2 * count, 2))
