"""`quorate secrets`: manage secrets, the stored values that payloads refer to by name."""

import getpass
import sys
from argparse import Namespace
from pathlib import Path

from ...wire.parsing.text_encodings import decode_secret
from ..generated_crud_commands import add_delete, add_list
from ..options import Subparsers, UsageError, add_subcommand, with_client
from ..output import print_done
lazy from ...wire.secrets import SecretView

FOR = "the tasks that may use the secret, separated by commas; '*' for all, '' for none"
COLUMNS = ("name", "tasks", "changed_at")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "secrets", COLUMNS, "list the secrets; nobody can read their values")
    set_parser = add_subcommand(
        verbs, "set", run_set, "store a secret, which is read from standard input"
    )
    set_parser.add_argument("name")
    set_parser.add_argument(
        "--file", type=Path, help="read the secret from this file instead of standard input"
    )
    set_parser.add_argument(
        "--for",
        dest="tasks",
        type=_parse_task_names,
        action="extend",
        help=f"{FOR}; required for a new secret",
    )
    bind = add_subcommand(
        verbs, "bind", run_bind, "change which tasks may use a secret; its value stays"
    )
    bind.add_argument("name")
    bind.add_argument(
        "--for", dest="tasks", type=_parse_task_names, action="extend", required=True, help=FOR
    )
    add_delete(verbs, "secrets", "delete a secret; jobs that refer to it fail")


def run_set(args: Namespace) -> int:
    """Runs `quorate secrets set`."""
    value = _read_secret(args)
    view = with_client(args, lambda client: client.secrets.set(args.name, value, tasks=args.tasks))
    return _report(args, view)


def run_bind(args: Namespace) -> int:
    """Runs `quorate secrets bind`."""
    view = with_client(args, lambda client: client.secrets.bind(args.name, args.tasks))
    return _report(args, view)


def _parse_task_names(text: str) -> list[str]:
    return [name for part in text.split(",") if (name := part.strip())]


def _report(args: Namespace, view: SecretView) -> int:
    allowed_tasks = "every task" if view.tasks == ["*"] else ", ".join(view.tasks) or "no task"
    data = {"name": view.name, "tasks": view.tasks}
    print_done(args, f"The secret {view.name} is stored. It can be used by {allowed_tasks}.", data)
    return 0


def _read_secret(args: Namespace) -> str:
    """Reads the secret from a prompt, stdin or a file, and strips a final newline. The secret is
    never a command-line argument, because other users of the machine can see arguments."""
    if args.file is None and sys.stdin.isatty():
        return getpass.getpass(f"{args.name}: ")
    data = sys.stdin.buffer.read() if args.file is None else args.file.read_bytes()
    if b"\0" in data[:2]:
        raise UsageError(
            "the secret is binary, or UTF-16 without a byte order mark: save it as UTF-8, or "
            "encode it, e.g. with base64"
        )
    try:
        return decode_secret(data).removesuffix("\n").removesuffix("\r")
    except ValueError:
        raise UsageError(
            "the secret is not text: encode it, e.g. with base64, and decode it in the task"
        ) from None
