"""Jobs store contracts, so unchanged classes keep those that release 0.7.0 has computed."""

from dataclasses import InitVar, dataclass, field
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field

from quorate import Scheduler
from quorate.application.arguments.contracts import short_digest

T = TypeVar("T")


@dataclass
class Plain:
    number: int
    note: str | None = None
    tags: list[str] = field(default_factory=list)
    token: UUID = field(default_factory=uuid4)
    size: int = Field(default=3, gt=0)
    parts: list[int] = Field(default_factory=list)  # noqa: RUF009


@attrs.define
class Attrs:
    number: int
    note: str = "none"
    tags: list[str] = attrs.Factory(list)
    _hidden: int = 1
    late: int = attrs.field(default=2, init=False)


class Struct(msgspec.Struct, rename="camel"):
    order_number: int
    all_tags: list[str] = []
    note: str | msgspec.UnsetType = msgspec.UNSET
    token: UUID = msgspec.field(default_factory=uuid4)


class Model(BaseModel):
    number: int = Field(gt=0, alias="Number")
    tags: list[str] = Field(default_factory=list, serialization_alias="Tags")
    plain: Plain | None = Field(None, validation_alias=AliasChoices("a", AliasPath("b", 0)))


class ByAlias(Model, serialize_by_alias=True):
    pass


@pydantic.dataclasses.dataclass
class Validated(Generic[T]):
    item: T = Field(alias="Item")
    size: int = Field(default=3)
    seed: InitVar[int] = 0


def digest_of(kind: Any) -> str:
    def take(value: kind) -> None: ...

    contract = Scheduler(name="shop").task()(take)._contract.text
    return short_digest(contract.encode())


@pytest.mark.parametrize(
    ("kind", "digest"),
    [
        (Plain, "a1c6d8081b30"),
        (Attrs, "232ababbdcfa"),
        (Struct, "3464da8a9485"),
        (Model, "af36a8e98ec7"),
        (ByAlias, "e4c21e160b86"),
        (Validated[Plain], "18f7fbd3e7ec"),
    ],
)
def test_a_class_keeps_its_digests(kind: Any, digest: str) -> None:
    assert digest_of(kind) == digest
