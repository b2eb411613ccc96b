"""The smallest application of Celery."""

from celery import Celery

app = Celery("one-task", broker="memory://")


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


if __name__ == "__main__":
    print(add.name)
