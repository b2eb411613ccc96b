"""Ordinary arguments and results pass quietly, and a refusal names the change to make."""

from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import UTC, date, timedelta, timezone
from enum import Enum, IntEnum
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any, Literal, NotRequired, Required, TypedDict
from zoneinfo import ZoneInfo

import pytest

from quorate import Context, PayloadInvalid, Scheduler, TaskDefinitionError, Worker
from quorate.clients import one_time_warnings
from quorate.testing import local_node, run_task

if TYPE_CHECKING:
    from collections.abc import Sequence


@pytest.fixture
def shop() -> Scheduler:
    one_time_warnings._warned.clear()
    return Scheduler("http://127.0.0.1:1", name="shop")


@pytest.fixture
async def connected() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        yield app
        await app.close()


async def test_none_reaches_an_unannotated_parameter(connected: Scheduler) -> None:
    seen = []

    @connected.task(keys={"size": lambda limit: str(limit).lower()})
    async def export(limit=100):
        seen.append(limit)
        return [limit]

    @connected.task()
    async def annotated(limit: int = 100):
        return [limit]

    @connected.task()
    async def caller(ctx: Context):
        return await ctx.call("export", export, limit=None)

    assert export.job(limit=None).keys == {"size": "none"}
    async with Worker(connected):
        for job, expected in [
            (await export.submit(limit=None), None),
            (await caller.submit(), None),
            (await export.submit(), 100),
            (await export.submit(None), None),
            (await export.submit(payload=None), None),
        ]:
            assert await job.result(10) == [expected]
        seen.clear()
        run = await connected.chain(annotated.job(), export.job(limit=None)).submit()
        await run.wait(10)
        assert seen == [None]


async def test_correct_code_is_quiet(shop: Scheduler, caplog: pytest.LogCaptureFixture) -> None:
    @shop.task()
    async def handle(event: dict):
        return event["event"], date(2001, 3, 1)

    @shop.task()
    async def forward(event, channel="mail"): ...

    handle.job(payload={"event": "paid"})
    forward.job({"event": "paid"})
    assert await run_task(handle, {"event": "paid"}) == ["paid", date(2001, 3, 1)]
    assert caplog.messages == []


def test_an_import_for_type_checkers_is_named(shop: Scheduler) -> None:
    @shop.task()
    def archive(ids: Sequence[int]) -> None: ...

    with pytest.raises(TaskDefinitionError, match=r"`Sequence` .* `lazy from ... import Sequence`"):
        archive.signature()


async def test_a_result_without_json_says_that_the_work_is_done(connected: Scheduler) -> None:
    @connected.task()
    def create():
        return object()

    message = "has finished, but its result cannot be converted to JSON"
    with pytest.raises(PayloadInvalid, match=message):
        await run_task(create)
    async with Worker(connected):
        view = await (await create.submit()).wait(10)
    assert (view.status, view.attempt) == ("failed", 1)
    assert message in view.error_message


@pytest.mark.parametrize("zone", [ZoneInfo("Europe/Berlin"), UTC])
async def test_a_schedule_takes_a_time_zone_object(connected: Scheduler, zone: Any) -> None:
    @connected.cron("0 3 * * *", timezone=zone)
    @connected.task()
    def clean() -> None: ...

    await connected.sync_schedules()
    assert (await connected.client.schedules.get("clean")).timezone == str(zone)


def test_a_time_zone_needs_a_name(shop: Scheduler) -> None:
    @shop.task()
    def clean() -> None: ...

    with pytest.raises(TaskDefinitionError, match='timezone="Europe/Berlin"'):
        shop.cron("0 3 * * *", timezone=timezone(timedelta(hours=2)))(clean)


class Event(Enum):
    created = "c"
    deleted = "d"
    moved = "m"


class Level(IntEnum):
    low = 1


@dataclass
class Notice:
    event: Literal[Event.created]


class Said(TypedDict, total=False):
    role: Required[Literal["user"]]
    content: Required[str | Iterable[dict[str, str]]]


class Called(TypedDict):
    role: Literal["tool"]
    day: date


class Thread(TypedDict):
    last: Said | Called
    title: NotRequired[str]


Change = Literal[Event.created, Event.deleted]
SAID = {"role": "user", "content": [{"text": "hello"}], "undeclared": 1}
CALLED = {"role": "tool", "day": date(2001, 3, 1)}


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize(
    ("kind", "value", "wrong"),
    [
        (Change, Event.deleted, Event.moved),
        (list[Change | None], [Event.created, None], ["x"]),
        (dict[Change, int], {Event.created: 1}, {"x": 1}),
        (list[Literal[Level.low, "all"]], [Level.low, "all"], [True]),
        (Notice, Notice(Event.created), {"event": "d"}),
        (Said | Called, SAID, {"role": "robot"}),
        (list[Said | Called | None], [SAID, CALLED, None], [7]),
        (Thread, {"last": CALLED}, {"last": {"role": "tool"}}),
    ],
)
def test_enum_literals_and_unions_of_typed_dicts(
    shop: Scheduler, kind: Any, value: Any, wrong: Any, is_alone: bool
) -> None:
    def alone(value): ...

    def beside(value, other=0): ...

    function = alone if is_alone else beside
    function.__annotations__["value"] = kind
    task = shop.task()(function)
    bound = task.signature().bind(bytes(task.job(value=value).payload))
    assert repr(bound["value"]) == repr(value)
    with pytest.raises(PayloadInvalid):
        task.job(value=wrong)


async def test_such_a_result_stays_plain_json(shop: Scheduler) -> None:
    @shop.task()
    async def latest() -> Change:
        return Event.created

    assert await run_task(latest) == "c"


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (IPv4Address(7), "IPv4Address"),
        (Event.moved, "Event"),
    ],
)
def test_a_refused_value_names_its_annotation(shop: Scheduler, value: Any, name: str) -> None:
    @shop.task()
    def record(edit): ...

    with pytest.raises(PayloadInvalid, match=rf"`\$.owner` .* Name {name} in the type annotation"):
        record.job({"owner": value})
