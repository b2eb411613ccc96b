"""The base classes of all request and response types."""

from datetime import datetime
from typing import Annotated, Any, dataclass_transform

from msgspec import Meta, Struct, field, json

Cursor = Annotated[str, Meta(max_length=256)]
WAIT_SECONDS_MAX = 300.0  # The longest long poll.

Time = Annotated[datetime, Meta(extra_json_schema={"format": "date-time"})]
JsonValue = Annotated[Any, Meta(description="Any JSON value, as it was given.")]


def choice(*texts: str) -> Meta:
    """Lists the possible values of a response field in the schema only. Clients accept any string,
    because a newer server may add values."""
    return Meta(extra_json_schema={"enum": sorted(texts)})


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Answer(Struct, frozen=True):
    """The base class of responses. Unknown fields are ignored, so an older client can read a newer
    server. Every field except the id has a default, so the reverse works too."""

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The fields as the API shows them. FastAPI encodes an unknown object with `vars`."""
        fields: dict[str, Any] = json.decode(json.encode(self))
        return fields


class Request(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of requests. Unknown fields are rejected, so that typos are noticed."""


class Page[T](Answer, frozen=True):
    """One page of a list; `next_cursor` is None on the last one."""

    items: list[T]
    next_cursor: str | None = None


class Items[T](Answer, frozen=True):
    """A list that is not paginated."""

    items: list[T]


class ReadAsDict(Answer):
    """The base class of nested objects that clients read as a `dict`. The server and the OpenAPI
    document use the class: `retry: Annotated[dict[str, Any], as_dict(RetryAnswer)]`."""


def as_dict(kind: type[ReadAsDict]) -> Meta:
    return Meta(extra_json_schema={"$ref": f"#/components/schemas/{kind.__name__}"})
