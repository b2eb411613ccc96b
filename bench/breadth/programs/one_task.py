"""The smallest application of Quorate."""

from quorate import Scheduler

app = Scheduler(name="one-task")


@app.task()
def add(a: int, b: int) -> int:
    return a + b


if __name__ == "__main__":
    print(add.name)
