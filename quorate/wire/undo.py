"""What was done to many things, and can be taken back for an hour."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request, Time
from .many_jobs import ItemResult

UndoId = Annotated[str, Meta(pattern="^[0-9]{1,16}$")]


class UndoableView(Answer):
    """`jobs` were concerned, `undone` of them are as before. There was no room to keep `lost`, and
    `left` will stay as they are: another undo says why."""

    id: str
    at: Time | None = None
    action: str = ""
    by: str = ""
    jobs: int = 0
    undone: int = 0
    lost: int = 0
    left: int = 0


class TakeBackRequest(Request):
    """With `dry_run` nothing is done. The answer says how many could be as before at most, in
    `left_count` for how many there was no room, and in `left` which of the first 2,000 would stay
    as they are."""

    dry_run: bool = False


class TakeBackAnswer(Answer):
    """`undone`: so many are as they were before, by this request and earlier ones. `left` names
    those that somebody has touched since, and what followed and has begun; `left_count` of them, of
    which the first thousand are named. `more`: this was a part, send the request again."""

    undone: int = 0
    left_count: int = 0
    left: list[ItemResult] = []
    more: bool = False
