"""Arguments whose validators change the values of factories, or derive other fields from them."""

from dataclasses import dataclass, field
from datetime import date, datetime
from typing import Annotated, Any, Self
from uuid import uuid4

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    SecretStr,
    model_validator,
)

from quorate import Context
from tests.compare.program import application, effect, scenario, shared_file
from tests.compare.stage import Stage

app = application()


def new_id() -> str:
    return uuid4().hex


def parse_day(text: str) -> date:
    return datetime.strptime(text, "%d.%m.%Y").date()


class Charge(BaseModel, validate_default=True):
    fee: Annotated[int, AfterValidator(lambda euros: euros * 100)] = Field(
        default_factory=lambda: 2
    )
    total: int = 0

    def model_post_init(self, context: Any) -> None:
        self.total = 100 + self.fee


@dataclass
class Fees:
    fees: list[int] = field(default_factory=lambda: [5])
    total: int = 0

    def __post_init__(self) -> None:
        self.fees.append(10)
        self.total = sum(self.fees)


class Login(BaseModel):
    token: SecretStr = SecretStr("token")


class Request(BaseModel):
    login: Login = Field(default_factory=Login)
    header: str = ""

    def model_post_init(self, context: Any) -> None:
        self.header = f"Bearer {self.login.token.get_secret_value()}"


class Document(BaseModel):
    position: int = 0
    id: str = Field(default_factory=new_id)
    path: str = ""

    def model_post_init(self, context: Any) -> None:
        self.path = f"{self.id}.pdf"


class DatedDocument(Document):
    day: Annotated[date, BeforeValidator(parse_day)] = Field(default_factory=date.today)


class SortedFolder(BaseModel):
    documents: list[Document]

    def model_post_init(self, context: Any) -> None:
        self.documents.sort(key=lambda each: each.position)


class AliasedFolder(BaseModel, populate_by_name=True):
    id: str = Field(default_factory=new_id)
    documents: list[Document] = Field(alias="Documents")


class Upsert(BaseModel):
    id: str = Field(default_factory=new_id)
    is_new: bool = False

    def model_post_init(self, context: Any) -> None:
        self.is_new = "id" not in self.model_fields_set


class Voucher(BaseModel):
    code: str = Field(default_factory=new_id)

    @model_validator(mode="before")
    @classmethod
    def unwrap(cls, sent: Any) -> Any:
        return sent.get("data", sent)

    @model_validator(mode="after")
    def capitalize(self) -> Self:
        self.code = self.code.upper()
        return self


@dataclass
class Ticket:
    id: str | None = None
    day: date = field(default_factory=date.today)

    def __post_init__(self) -> None:
        self.id = self.id or new_id()


DOCUMENTS = {"documents": [{"position": 2, "id": "mine"}, {"position": 1}]}
PAYLOADS: dict[type, dict[str, Any]] = {
    Charge: {},
    Fees: {},
    Request: {},
    Document: {},
    DatedDocument: {},
    SortedFolder: DOCUMENTS,
    AliasedFolder: DOCUMENTS,
    Upsert: {},
    Voucher: {},
    Ticket: {},
}


def declare(kind: Any) -> None:
    @app.task(name=kind.__name__)
    async def send(form: kind) -> None:
        first = shared_file(kind.__name__)
        if first.exists():
            effect(f"{kind.__name__} is unchanged", first.read_text() == repr(form))
        else:
            first.write_text(repr(form))
        raise ValueError("declined")


for each in PAYLOADS:
    declare(each)


async def fail_all(stage: Stage, max_retries: int) -> None:
    await stage.start_worker()
    for kind, payload in PAYLOADS.items():
        await stage.client.submit(kind.__name__, payload, max_retries=max_retries)
    await stage.settle()


@scenario()
async def automatic_retries(stage: Stage) -> None:
    await fail_all(stage, max_retries=2)


@scenario(begins_on_baseline=True)
async def upgrade(stage: Stage) -> None:
    await fail_all(stage, max_retries=0)
    await stage.upgrade()
    await stage.replace_workers()
    await stage.command("dlq replay --all")
    await stage.settle()


class Booking(BaseModel):
    ref: str

    def __init__(self, **fields: object) -> None:
        super().__init__(**{"ref": new_id(), **fields})


@app.task()
async def book(booking: Booking, ctx: Context) -> None:
    await ctx.run("reserve", effect, "booked", booking.ref)
    await ctx.sleep("pause", 600)
    await ctx.run("confirm", effect, "booked", booking.ref)


@scenario()
async def made_in_init(stage: Stage) -> None:
    await stage.start_worker()
    await stage.client.submit("book", {"booking": {}})
    await stage.settle(900)
