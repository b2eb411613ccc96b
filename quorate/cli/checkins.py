"""`quorate checkins`: monitor work that runs outside Quorate and reports each run by HTTP."""

from argparse import Namespace

from ..wire.checkins import CheckinRequest
from .command_helpers import Printer, add_client_command, text_printer
from .generated_crud_commands import add_delete, add_list, add_set, add_show
from .options import Subparsers, UsageError
lazy from ..clients.client import Client

# Retries for ten minutes if no node responds.
AGAIN = "--retry 60 --retry-delay 10 --retry-connrefused"
COLUMNS = ("name", "state", "expected_at", "heard_at", "note")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "checkins", COLUMNS, "list the check-ins and their states")
    add_show(verbs, "checkins", "show a check-in, including the URL that it reports to")
    add_set(verbs, "checkins", CheckinRequest)
    signal_parser = add_client_command(
        verbs, "command", run_command, "print a curl command to append to the monitored command"
    )
    signal_parser.add_argument("name")
    add_delete(verbs, "checkins", "delete a check-in; its URL stops working")


async def run_command(client: Client, args: Namespace) -> Printer:
    """Runs `quorate checkins command`."""
    view = await client.checkins.get(args.name)
    if view.path is None:
        raise UsageError(
            "your API key may not see the check-in's URL: use a key with the operator role"
        )
    *others, last = (f"{node}{view.path}" for node in client.transport.nodes)
    calls = [*(f"curl -fsS -m 10 {each}" for each in others), f"curl -fsS -m 10 {AGAIN} {last}"]
    command = f"({' || '.join(calls)})" if others else calls[0]
    return text_printer(command, {"name": args.name, "command": command})
