"""Values from a person are checked against the task's contract, and none that fits is refused."""

import enum
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from api_fakes import Api

from cluster.services.jobs.argument_checks import payload_misfit
from quorate import Scheduler
from quorate.application.manifest import manifest_of
from quorate.errors import PayloadInvalid

YEARLY = {"schedule": "0 0 1 1 *"}


def shop(days_type: Any = int) -> Scheduler:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(name="charge", queue="money")
    def charge(price: Decimal, ids: list[int]) -> None: ...

    @app.task(name="clean")
    def clean(days: days_type, dry: bool = False) -> None: ...

    flow = app.workflow("billing")
    flow.add(charge)
    app.template()(charge)
    app.template()(flow)
    return app


async def start(api: Api, app: Scheduler) -> None:
    body = {
        "manifest": manifest_of(app, None),
        "queues": ["default", "money"],
        "starts_worker": True,
    }
    answer = await api("POST", "/v1/apps/shop/versions", body)
    assert answer.status == 200, answer.json


@pytest.mark.parametrize("template", ["charge", "billing"])
async def test_a_template_refuses_what_its_task_cannot_read(api: Api, template: str) -> None:
    await start(api, shop())
    good = {"price": "1.50", "ids": [1, 2]}
    for verb in ("preview", "submit"):
        path = f"/v1/templates/{template}/{verb}"
        price = await api("POST", path, {"parameters": good | {"price": "abc"}})
        assert (price.status, price.pointer) == (422, "/parameters/price")
        assert "expected a decimal number" in price.json["detail"]
        ids = await api("POST", path, {"parameters": good | {"ids": [1, "two"]}})
        assert (ids.status, ids.pointer) == (422, "/parameters/ids/1")
        assert (await api("POST", path, {"parameters": good})).status < 300


@pytest.mark.parametrize(
    ("work", "field", "good", "bad", "pointer"),
    [
        ({"name": "clean"}, "payload", {"days": 3}, {"days": "many"}, "/payload/days"),
        (
            {"template": "billing"},
            "parameters",
            {"price": "1", "ids": []},
            {"price": "abc", "ids": []},
            "/parameters/price",
        ),
    ],
)
async def test_a_schedule_refuses_what_its_task_cannot_read(
    api: Api, work: Any, field: str, good: Any, bad: Any, pointer: str
) -> None:
    await start(api, shop())
    schedule = YEARLY | work
    assert (await api("PUT", "/v1/schedules/s", schedule | {field: good})).status == 201
    for refused in (
        await api("POST", "/v1/schedules", schedule | {field: bad}),
        await api("PUT", "/v1/schedules/s", schedule | {field: bad}),
        await api("PATCH", "/v1/schedules/s", {field: bad}),
    ):
        assert (refused.status, refused.pointer) == (422, pointer)
    assert (await api.get("/v1/schedules/s"))[field] == good


async def test_a_schedule_may_be_ahead_of_the_code(api: Api) -> None:
    await start(api, shop())
    for payload in ({"days": 3, "next_release": 1}, {"days": "{{ quorate.run_date }}"}):
        answer = await api("PUT", "/v1/schedules/s", YEARLY | {"name": "clean", "payload": payload})
        assert answer.status < 300, answer.json


async def test_a_form_can_have_a_payload_checked(api: Api) -> None:
    async def check(task: str, **body: Any) -> str:
        answer = await api("POST", f"/v1/tasks/{task}/check", body)
        return "" if answer.status == 204 else answer.pointer

    await start(api, shop())
    assert await check("clean", payload={"days": "many"}) == "/payload/days"
    assert await check("clean", payload={"days": 1, "dayz": 1}) == "/payload/dayz"
    assert await check("clean") == "/payload/days"
    assert await check("charge", queue="money", payload={"price": "1"}) == "/payload/ids"
    assert await check("clean", payload=7) == ""
    assert await check("clean", payload={"days": "x" * 100_000}) == ""
    assert await check("unknown", payload={"days": "many"}) == ""
    await start(api, shop(days_type=str))
    assert await check("clean", payload={"days": "many"}) == ""


class Color(enum.Enum):
    RED = "red"


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass
class Line:
    x: int
    on: date | None = None


class Tagged(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    x: int


class Fields(TypedDict):
    x: int


class Model(pydantic.BaseModel, extra="forbid"):
    x: int = pydantic.Field(alias="y")


class Counted(pydantic.BaseModel):
    x: Annotated[int, pydantic.BeforeValidator(lambda value: len(str(value)))]


PLAIN_TYPES: list[Any] = [
    *(int, float, bool, str, bytes, Decimal, UUID, date, datetime, time, timedelta, Path, Fraction),
    *(Color, Rights, Point, Line, Tagged, Fields, Model, Counted, Line | Tagged, int | None, Any),
    *(Literal["red", 1], Literal[1, 2], list[int], set[int], tuple[int, str], dict[str, int]),
    *(dict[int, int], dict[tuple[int, int], int], Annotated[int, msgspec.Meta(ge=2)]),
]
SCALARS = [
    *(None, True, 0, 1, 3, 1.0, 1.5, 1893456000, "", "1", " 1 ", "1_0", "1.5", "1/2", "nan", "yes"),
    *("red", "abc", "2030-01-31", "2030-01-31T00:00:00", "2030-01-31 10:00Z", "10:00", "10:00:00"),
    *("PT1H", "1 day", "1893456000", str(UUID(int=1)), UUID(int=1).hex, UUID(int=1).urn),
]
VALUES = [
    *SCALARS,
    *([], [1], [1, 1], ["1"], [1, "a"], [[[1, 2], 3]], {}, {"x": 1}, {"x": "1"}, {"x": "abc"}),
    *({"y": 1}, {"x": 1, "z": 1}, {"1": 1}, {"[1,2]": 1}, {"value": 1}, {"value": "abc"}),
]


def one_parameter(kind: Any) -> Any:
    def task(value: kind) -> None: ...

    return task


def with_default(kind: Any) -> Any:
    def task(value: kind = None, other: int = 0) -> None: ...

    return task


def in_model(kind: Any) -> Any:
    return one_parameter(pydantic.create_model("Outer", value=(kind, ...)))


@pytest.mark.parametrize("function_of", [one_parameter, with_default, in_model])
def test_no_payload_that_a_worker_reads_is_refused(function_of: Any) -> None:
    wrongly_refused = []
    refusals = 0
    for kind in PLAIN_TYPES:
        if function_of is in_model and kind in (Tagged, Line | Tagged):
            continue  # pydantic has no support for structs.
        app = Scheduler("http://127.0.0.1:1", name="shop")
        task = app.task("t")(function_of(kind))
        declared = manifest_of(app, None).tasks["t"]
        for payload in (*VALUES, *({"value": each} for each in VALUES)):
            if payload_misfit(declared, payload, checks_names=True) is None:
                continue
            refusals += 1
            try:
                task.signature().bind(msgspec.json.encode(payload))
            except PayloadInvalid:
                continue
            wrongly_refused.append((kind, payload))
    assert wrongly_refused == []
    assert refusals > 1_500
