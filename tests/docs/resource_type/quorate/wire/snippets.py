"""Requests and answers about snippets."""

from typing import Annotated

from msgspec import Meta

from .base import Answer, Request, Time


class SnippetView(Answer):
    name: str
    text: str = ""
    version: int = 0
    changed_at: Time | None = None


class SnippetRequest(Request):
    text: Annotated[str, Meta(max_length=10_000, description="What it says.")]
