"""Arguments and results that are lists of dicts, dataclasses or pydantic models."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel

from bench.breadth.application import app
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import Run, Setup, expect, workload
from quorate import Task


class LineModel(BaseModel):
    number: int
    sku: str
    price: float
    note: str = ""


@dataclass
class LineClass:
    number: int
    sku: str
    price: float
    note: str = ""


@app.task()
async def sum_dicts(lines: list[dict[str, Any]]) -> int:
    return sum(line["number"] for line in lines)


@app.task()
async def sum_models(lines: list[LineModel]) -> int:
    return sum(line.number for line in lines)


@app.task()
async def sum_classes(lines: list[LineClass]) -> int:
    return sum(line.number for line in lines)


def _lines(make: Callable[..., Any], count: int, **more: str) -> list[Any]:
    return [make(number=n, sku=f"sku-{n}", price=n / 4, **more) for n in range(count)]


def _declare(kind: str, task: Task[int], make: Callable[..., Any], **more: str) -> None:
    @workload(f"values.send-{kind}", "item", {1: 3000, 2800: 15}, setup=Setup.NO_SERVER)
    async def send(run: Run, sdk: Sdk) -> None:
        """Times what `submit` does before it sends: check and encode the argument."""
        from quorate.testing import eager

        lines = _lines(make, run.size, **more)
        with run.timed(run.count * run.size):
            requests = [task.job(lines) for _ in range(run.count)]
        with eager(app):
            (job,) = await app.submit_many(requests[-1:])
            expect(await job.result(), sum(range(run.size)))

    @workload(f"values.job-{kind}", "job", {1: 80, 2800: 10})
    async def job(run: Run, sdk: Sdk) -> None:
        lines = _lines(make, run.size, **more)
        with run.timed(run.count):
            sums = [await sdk.result(task, lines) for _ in range(run.count)]
        expect(sums, [sum(range(run.size))] * run.count)


_declare("dict", sum_dicts, dict, note="gift")
_declare("model", sum_models, LineModel, note="gift")
_declare("unset", sum_models, LineModel)
_declare("dataclass", sum_classes, LineClass, note="gift")


@app.task()
async def make_models(count: int) -> list[LineModel]:
    return _lines(LineModel, count)


@workload("values.result-model", "job", {1: 80, 500: 10})
async def result(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count):
        results = [await sdk.result(make_models, run.size) for _ in range(run.count)]
    expect(results, [_lines(LineModel, run.size)] * run.count)
