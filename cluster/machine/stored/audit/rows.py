"""The stored values of the audit trail."""

from typing import Annotated

from msgspec import Meta, Struct

LABEL_CHARACTERS_MAX = 200
JSON_NULL = b"null"

Label = Annotated[str, Meta(max_length=LABEL_CHARACTERS_MAX)]


class Entry(Struct, array_like=True, frozen=True, gc=False):
    """One audited change. `before` and `after` are JSON, and null if the target did not exist."""

    number: int
    at_ms: int
    by: str
    action: str
    target: str
    before: bytes = JSON_NULL
    after: bytes = JSON_NULL
    digest: bytes = b""

    @property
    def deleted_tenant(self) -> str:
        """The tenant that this change deleted, or "" for any other change."""
        if self.action != "delete":
            return ""
        kind, _, name = self.target.partition(" ")
        return name if kind == "tenant" else ""


class Definition(Struct, array_like=True, frozen=True, gc=False):
    """A deleted or replaced definition. `number` identifies the audit entry of the change. `text`
    is JSON in the format of API requests."""

    number: int
    text: bytes
