"""A field that Python code passes to a task is not dropped."""

from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
import pytest
from typing_extensions import TypedDict

from quorate import Batch, Scheduler
from quorate.errors import PayloadInvalid
from quorate.testing import eager, run_task

pytest.importorskip("pydantic")
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    computed_field,
    model_serializer,
    model_validator,
)


@dataclass
class Mail:
    to: str
    urgent: bool = False


@dataclass
class Campaign:
    mails: list[Mail] = field(default_factory=list)


class MailStruct(msgspec.Struct, tag=True):
    to: str
    urgent: bool = False


class MailModel(BaseModel):
    to: str
    urgent: bool = False


class MailDict(TypedDict, total=False):
    to: str
    urgent: bool


class Address(TypedDict):
    to: str


class Aliased(BaseModel):
    to: str = Field(default="", alias="To")


class Open(MailModel):
    model_config = ConfigDict(extra="allow")


class Lenient(MailModel):
    model_config = ConfigDict(extra="ignore")


class Computed(MailModel):
    @computed_field  # type: ignore[prop-decorator]
    @property
    def domain(self) -> str:
        return "example.org"


class Tagged(MailModel):
    @model_serializer(mode="wrap")
    def with_tag(self, write: Any) -> Any:
        return {**write(self), "kind": "mail"}


def renamed(fields: Any) -> Any:
    return {"to": fields["address"]} if "address" in fields else fields


class Migrated(MailModel):
    @model_validator(mode="before")
    @classmethod
    def migrate(cls, fields: Any) -> Any:
        return renamed(fields)


TYPO = {"to": "ann", "urgnet": True}


def routes(kind: Any, value: Any) -> list[Any]:
    """Returns each way to pass the value to a task, as a function."""
    app = Scheduler(name="shop")

    @app.task()
    async def one(mail: kind) -> None: ...

    @app.task()
    async def two(number: int, mail: kind) -> None: ...

    @app.task()
    async def extra(**mails: kind) -> None: ...

    @app.task(batch=Batch(10, 1))
    async def batched(mail: list[kind]) -> None: ...

    def as_step() -> None:
        flow = app.workflow("flow")
        flow.add(two, payload={"number": 1, "mail": value})
        flow.definition()

    def many() -> None:
        with eager(app):
            one.submit_many_sync([value])

    return [
        lambda: one.job(value),
        lambda: two.job(1, value),
        lambda: two.job(payload={"number": 1, "mail": value}),
        lambda: extra.job(mail=value),
        lambda: batched.job(value),
        many,
        as_step,
    ]


@pytest.mark.parametrize(
    ("kind", "value", "path"),
    [
        *((kind, TYPO, "urgnet") for kind in (Mail, MailStruct, MailModel, MailDict, Migrated)),
        (Mail | None, {"to": "ann", "urgnet": None}, "urgnet"),
        (Campaign, {"mails": [TYPO]}, r"mails\[0\].urgnet"),
        (Campaign, Campaign([TYPO]), r"mails\[0\].urgnet"),  # type: ignore[list-item]
        (dict[str, Mail], {"a": TYPO}, "a.urgnet"),
        (RootModel[list[MailModel]], [TYPO], r"\[0\].urgnet"),
        (Address, Mail("ann", True), "urgent"),
        (Address, MailModel(to="ann", urgent=True), "urgent"),
    ],
)
def test_an_undeclared_field_is_refused(kind: Any, value: Any, path: str) -> None:
    for route in routes(kind, value):
        with pytest.raises(PayloadInvalid, match=f"`mail.?{path}`, which would be dropped"):
            route()


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        *((kind, {"to": "ann"}) for kind in (Mail, MailModel, MailDict)),
        (MailStruct, {"type": "MailStruct", "to": "ann"}),
        (dict[str, Any], TYPO),
        (Aliased, {"To": "ann"}),
        (Open, TYPO),
        (Lenient, TYPO),
        (Computed, Computed(to="ann").model_dump()),
        (Tagged, Tagged(to="ann")),
        (Migrated, {"address": "ann"}),
        (Annotated[Mail, BeforeValidator(renamed)], {"address": "ann"}),
        (Annotated[MailDict, AfterValidator(lambda mail: {})], {"to": "ann"}),
    ],
)
def test_a_field_that_the_type_reads_or_ignores_on_purpose_is_accepted(
    kind: Any, value: Any
) -> None:
    for route in routes(kind, value):
        route()


async def test_a_caller_without_the_task_may_send_further_fields() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def send(mail: Mail) -> str:
        return mail.to

    with eager(app):
        assert await (await app.client.submit("send", TYPO)).result() == "ann"
    with pytest.raises(PayloadInvalid, match="urgnet"):
        await run_task(send, TYPO)
    with pytest.raises(PayloadInvalid, match="urgnet"):
        app.every("1h", payload=TYPO)(send)
