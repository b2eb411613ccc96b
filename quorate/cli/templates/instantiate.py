"""`quorate templates run | curl`: instantiate a template, or print a curl command that does."""

from __future__ import annotations

import argparse
import shlex
from typing import TYPE_CHECKING, Any

from ..command_helpers import Shown, ask
from ..options import Commands, UsageError, leaf, option, seconds, with_client
from ..output import print_done, print_json, wants_json, whole_output

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...clients.handle import Handle
    from ...clients.resources.workflows import Run
    from ...wire.templates import TemplateView

SCOPE = "templates"


def add(verbs: Commands) -> None:
    """Adds the subcommands to the parser."""
    run = leaf(verbs, "run", run_run, "create a job, schedule or workflow from a template")
    run.add_argument("name")
    run.add_argument(
        "values",
        nargs="*",
        metavar="NAME=VALUE",
        help="the parameters, e.g. day=2026-12-24 pages=3",
    )
    option(
        run,
        "--version",
        scope=SCOPE,
        help="the template's version: a number or tag (default: the active one)",
        dest="of_version",
    )
    run.add_argument("--key", help="unique key, which prevents a duplicate; for a schedule, its id")
    run.add_argument("--delay", type=seconds, help="start after this delay, e.g. 30 or 5m")
    run.add_argument(
        "--wait",
        action="store_true",
        help="wait until the job or workflow ends; exit 1 unless it completed",
    )
    run.add_argument(
        "--dry-run",
        action="store_true",
        help="validate and print the request, without submitting it",
    )
    curl = ask(
        verbs, "curl", run_curl, "print a curl command that runs the template with example values"
    )
    curl.add_argument("name")
    option(
        curl,
        "--version",
        scope=SCOPE,
        help="the template's version: a number or tag (default: the active one)",
        dest="of_version",
    )


def run_run(args: argparse.Namespace) -> int:
    """Runs `quorate templates run`."""
    given = dict(_pair(text) for text in args.values)
    if len(given) < len(args.values):
        raise UsageError("a template parameter is given twice: give each NAME=VALUE only once")
    return with_client(args, lambda client: _run(client, args, given))


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise UsageError(
            f"write a template parameter as NAME=VALUE, such as day=2026-12-24, not {text!r:.100}"
        )
    return name, value


async def _run(client: Client, args: argparse.Namespace, given: dict[str, str]) -> int:
    from ...clients.handle import Handle
    from ...wire.schedules import ScheduleView

    view = await _version(client, args)
    values = {name: value_of(view, name, text) for name, text in given.items()}
    version = view.version if args.of_version else None
    if args.dry_run:
        print_json((await client.templates.preview(args.name, values, version=version)).request)
        return 0
    made = await client.templates.submit(
        args.name, values, version=version, key=args.key, delay=args.delay
    )
    if isinstance(made, ScheduleView):
        summary = f"created schedule {made.schedule_id}: {made.explanation}"
        print_done(args, summary, {"schedule_id": made.schedule_id})
        return 0
    what, field = ("job", "job_id") if isinstance(made, Handle) else ("workflow", "id")
    if not args.wait:
        print_done(args, f"submitted {what} {made.id}", {field: made.id})
        return 0
    status, output, why = await _end_of(made)
    output = await whole_output(client, output)
    summary = f"{what} {made.id} {status}{f': {why}' if why else ''}"
    print_done(args, summary, {field: made.id, "status": status, "output": output, "reason": why})
    if output is not None and not wants_json(args):
        print_json(output)
    return int(status != "completed")


async def _end_of(made: Handle[Any] | Run) -> tuple[str, Any, str | None]:
    """Waits for the job or workflow, and returns its status, output and failure reason."""
    from ...clients.handle import Handle

    if isinstance(made, Handle):
        job = await made.wait()
        return job.status, job.output, None if job.status == "completed" else job.error_message
    run = await made.wait()
    is_done = run.status == "completed"
    return run.status, await made.result() if is_done else None, None if is_done else run.reason


async def _version(client: Client, args: argparse.Namespace) -> TemplateView:
    name, version = args.name, args.of_version
    return await (
        client.templates.version(name, version) if version else client.templates.get(name)
    )


def value_of(view: TemplateView, name: str, text: str) -> Any:
    """Converts an argument to its parameter's type. An invalid value stays a string, so that the
    cluster rejects it with its own message."""
    import msgspec

    kind = view.parameters.get(name, {}).get("type", "string")
    if kind in ("string", "date", "time"):
        return text
    if kind == "boolean":
        return {"true": True, "yes": True, "false": False, "no": False}.get(text.lower(), text)
    if kind == "list" and text[:1] != "[":
        return text.split(",") if text else []
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text


async def run_curl(client: Client, args: argparse.Namespace) -> Shown:
    """Runs `quorate templates curl`."""
    view = await _version(client, args)
    credentials = client.transport.credentials
    key = "$QUORATE_KEY" if credentials.key() is not None else ""
    if credentials.file is not None:
        key = f"$(cat {shlex.quote(str(credentials.file.absolute()))})"
    line = curl_line(client.transport.nodes[0], view, key=key, version=args.of_version)
    return lambda args: print(line)


def curl_line(node: str, view: TemplateView, *, key: str = "", version: str | None = None) -> str:
    """Returns a curl command for any POSIX shell. `key` is a shell expression that yields the API
    key, so the key itself is never printed."""
    import msgspec

    from ...clients.connection.url_paths import path_of
    from ...wire.template_parameters import Parameter

    kinds = msgspec.convert(view.parameters, dict[str, Parameter])
    samples = {name: each.sample() for name, each in kinds.items()}
    body: dict[str, Any] = {"parameters": {k: v for k, v in samples.items() if v is not None}}
    if version:
        body["version"] = version
    address = node.rstrip("/") + path_of("templates", view.name, "submit")
    parts = ["curl", "-sS", shlex.quote(address)]
    if key:
        parts += ["-H", f'"Authorization: Bearer {key}"']
    parts += ["-H", "'Content-Type: application/json'"]
    parts += ["-d", shlex.quote(msgspec.json.encode(body).decode())]
    return " ".join(parts)
