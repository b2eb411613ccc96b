"""`quorate questions ...`: what functions ask people."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING, Any

from .answers import Shown, ask, done, rows
from .options import Commands, option
from .simple import add_show

if TYPE_CHECKING:
    from ..clients.client import Client

COLUMNS = ("id", "text", "to", "job_id", "asked_at", "due_at")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    listing = ask(verbs, "list", run_list, "list the open questions, the oldest first")
    option(listing, "--to", scope="questions", help="only those that this channel tells of")
    option(listing, "--job", scope="questions", help="only those of this job")
    add_show(verbs, "questions", "everything about one, with the type of its answer")
    answer = ask(verbs, "answer", run_answer, "answer one; its function goes on at once")
    answer.add_argument("id")
    answer.add_argument("value", help='JSON: true, 5, {"ok": true}; a text needs no quotes')


async def run_list(client: Client, args: Namespace) -> Shown:
    """quorate questions list"""
    return rows(await client.questions.list(to=args.to, job_id=args.job), COLUMNS)


async def run_answer(client: Client, args: Namespace) -> Shown:
    """quorate questions answer"""
    asked = await client.questions.get(args.id)
    view = await client.questions.answer(args.id, _value(args.value, asked.schema))
    return done(f"question {view.id} is answered", view)


def _value(given: str, schema: Any) -> Any:
    """JSON, unless it is none or a text is expected."""
    import msgspec

    try:
        value = msgspec.json.decode(given)
    except msgspec.DecodeError:
        return given
    kind = schema.get("type") if isinstance(schema, dict) else None
    return given if kind == "string" and not isinstance(value, str) else value
