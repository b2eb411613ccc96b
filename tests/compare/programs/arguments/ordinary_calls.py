"""Calls and declarations as applications of other queues write them."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Literal, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


class Event(Enum):
    created = "created"


class Question(TypedDict):
    question: str


class Answer(TypedDict):
    answer: str


@dataclass
class Charge:
    reference: UUID = field(default_factory=uuid4)
    label: str = ""

    def __post_init__(self) -> None:
        self.label = f"charge {self.reference}"


@app.task()
async def export(limit=100):
    effect("limit", limit)


@app.task()
async def latest() -> tuple[Literal[Event.created], Question | Answer]:
    return Event.created, {"answer": "yes"}


@app.task(**OPTIONS)
async def collect(charge: Charge) -> None:
    effect("charge", charge.reference, charge.label)
    await provider()


@scenario()
async def none_by_keyword(stage: Stage) -> None:
    await stage.start_worker()
    await (await export.submit(limit=None)).wait()


@scenario()
async def other_calls(stage: Stage) -> None:
    await stage.start_worker()
    await (await export.submit()).wait()
    await (await export.submit(None)).wait()
    await (await export.submit(payload=None)).wait()
    await (await export.submit(payload={"limit": None})).wait()
    with stage.may_refuse("result"):
        effect("latest", await (await latest.submit()).result())


@scenario()
async def derived_from_a_factory(stage: Stage) -> None:
    job = await stage.client.submit("collect", {})
    await undergo(stage, "automatic_retry", job.id)


@scenario()
async def declarations(stage: Stage) -> None:
    def announce(event: Literal[Event.created]) -> None: ...

    def reply(messages: list[Question | Answer]) -> None: ...

    with stage.may_refuse("enum literal"):
        app.task()(announce)
    with stage.may_refuse("typed dicts"):
        app.task()(reply)
    with stage.may_refuse("time zone"):
        app.cron("0 3 * * *", timezone=ZoneInfo("Europe/Berlin"))(export)
