"""`quorate questions`: list and answer the questions that durable functions ask people."""

from argparse import Namespace
from typing import Any

lazy import msgspec

from .command_helpers import Printer, add_client_command, table_printer, text_printer
from .generated_crud_commands import add_show
from .options import Subparsers, option
lazy from ..clients.client import Client

COLUMNS = ("id", "text", "to", "job_id", "asked_at", "due_at")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    listing = add_client_command(
        verbs, "list", run_list, "list the open questions, the oldest first"
    )
    option(listing, "--to", scope="questions", help="only questions sent to this channel")
    option(listing, "--job", scope="questions", help="only questions of this job")
    add_show(verbs, "questions", "show a question and the expected type of its answer")
    answer = add_client_command(
        verbs, "answer", run_answer, "answer a question, which resumes its function"
    )
    answer.add_argument("id")
    answer.add_argument(
        "value", help='the answer as JSON, e.g. true, 5, {"ok": true}; a string needs no quotes'
    )
    answer.add_argument("--name", default="", help="the person for whom you answer")


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate questions list`."""
    return table_printer(await client.questions.list(to=args.to, job_id=args.job), COLUMNS)


async def run_answer(client: Client, args: Namespace) -> Printer:
    """Runs `quorate questions answer`."""
    question = await client.questions.get(args.id)
    value = _parse_answer(args.value, question.schema)
    view = await client.questions.answer(args.id, value, name=args.name)
    return text_printer(f"question {view.id} is answered", view)


def _parse_answer(text: str, schema: Any) -> Any:
    """Parses the answer as JSON. Returns the text unchanged if it is not JSON, or if the schema
    expects a string and the text is not a JSON string."""

    try:
        value = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text
    kind = schema.get("type") if isinstance(schema, dict) else None
    return text if kind == "string" and not isinstance(value, str) else value
