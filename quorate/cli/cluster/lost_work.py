"""`quorate cluster lost`: lists the work that a failover lost, and recovers it."""

import json
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy import subprocess
lazy from subprocess import CalledProcessError

from ...errors import AccessDenied, QuorateError
from ...run_installed_module import module_command_line
from ..options import Subparsers, add_subcommand, option, with_client
from ..output import complain, print_done, print_records, wants_json
lazy from ...clients.client import Client
lazy from ...clients.switchover_and_failover import node_views
lazy from ...system.self_cleaning_temp_folders import LockedTempFolder
lazy from ...wire.lost_work import OTHER_CLUSTER
lazy from .lost_work_copies import submit_copies

View = dict[str, Any]

KINDS = ("job", "workflow", "message", "event", "answer")
REPEAT_SIGNAL = "take it from --export-events and send it again"
ACTIONS = {
    "exported": "were accepted and had not finished",
    "finished": "were accepted and finished in the old primary: only their results are imported",
    "expired": "had not started, and their start deadline has passed: they become dead letters",
    "lost_workflow": "belong to a lost workflow, and are imported with it",
    "lost_parent": "were called by a lost function, and are imported with it",
    "runs_again": "ended or completed steps in the old primary; the new primary may repeat that",
    "recreated": "came from a replicated schedule, workflow or job, which creates them again",
    "superseded": "were not imported, because newer jobs have their keys",
    "manual": "could not be imported",
}
ACTIONS_WITHOUT_IMPORT = ACTIONS | {
    "finished": "were accepted and finished in the old primary: their results are not restored",
    "expired": "had not started, and their start deadline has passed: they are not submitted",
    "lost_workflow": "belong to a lost workflow, and are not submitted on their own",
    "lost_parent": "were called by a lost function, and are not submitted on their own",
    "superseded": "were not submitted, because newer jobs have their keys",
    "manual": "could not be submitted",
}


def add(verbs: Subparsers) -> None:
    """Adds the subcommand to the parser."""
    lost = add_subcommand(
        verbs, "lost", run_lost, "list and recover the jobs that a failover has lost"
    )
    lost.add_argument(
        "--data",
        action="append",
        required=True,
        metavar="FOLDER",
        help="the data folder of a node of the old primary; repeat it for every such folder",
    )
    text = "write the jobs that the failover lost to a new file, one per line"
    lost.add_argument("--export", metavar="FILE", help=text)
    for kind in ("workflows", "messages"):
        text = f"write the {kind} to a new file, one per line"
        lost.add_argument(f"--export-{kind}", metavar="FILE", help=text)
    text = "write the events and the answers to questions to a new file, one per line"
    lost.add_argument("--export-events", metavar="FILE", help=text)
    text = "import the lost work under its old ids, or submit copies if no import is possible"
    lost.add_argument("--resubmit", action="store_true", help=text)
    lost.add_argument(
        "--with-finished",
        action="store_true",
        help="also export and run again the lost jobs and workflows that the old primary region "
        "had already finished",
    )
    text = "the nodes' encryption_key_file, which is needed to export or copy encrypted payloads"
    option(lost, "--encryption-key-file", help=text)


def run_lost(args: Namespace) -> int:
    """Runs `quorate cluster lost`. The command contacts the cluster only to import, or to ask for
    past failovers if none of the data folders has been fenced yet."""

    arguments = [*args.data, *["--with-finished"] * args.with_finished]
    arguments += _path_arguments(args, "encryption_key_file")
    exports = _path_arguments(
        args, "export", "export_workflows", "export_messages", "export_events"
    )
    if not any((Path(folder) / "fenced").is_file() for folder in args.data):
        arguments += with_client(args, failover_arguments)
    elif args.resubmit:  # The folders may have been fenced by a rival that has lost since.
        with suppress(AccessDenied):  # A key may be allowed to submit, and not to read the status.
            arguments += with_client(args, failover_arguments)
    try:
        losses = (
            _recover(args, arguments, exports) if args.resubmit else _replay(*arguments, *exports)
        )
    except CalledProcessError as error:
        return error.returncode
    if not wants_json(args):
        for records in filter(None, (losses[f"{kind}s"] for kind in KINDS)):
            print_records(records)
    print_done(args, _losses_text(losses, args), losses)
    problems = [*_gaps(losses), *(unrecovered(losses) if args.resubmit else ())]
    for text in problems:
        complain(text)
    return 1 if problems else 0


def _path_arguments(args: Namespace, *names: str) -> list[str]:
    return [f"--{name.replace('_', '-')}={path}" for name in names if (path := getattr(args, name))]


def _replay(*arguments: str) -> View:

    # Unlike the analyses of the log, a recovery does not run at a low priority.
    command = module_command_line("cluster.recovery", *arguments)
    losses: View = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return losses


def _recover(args: Namespace, arguments: list[str], exports: list[str]) -> View:
    """Imports the lost work. Submits copies if the API key or the cluster allows no import."""

    with LockedTempFolder("quorate-lost-") as scratch:
        parts, copies = scratch / "parts.ndjson", scratch / "copies.ndjson"
        losses = _replay(*arguments, *exports, f"--parts={parts}")
        try:
            with_client(args, lambda client: import_losses(client, losses, lambda: _read(parts)))
        except QuorateError as error:
            if error.code != "forbidden" and error.message != OTHER_CLUSTER:
                raise
            complain(f"submitting copies under new ids, because the import was refused: {error}")
            # Only copies need decrypted payloads, so the first replay has not written them.
            losses = _replay(*arguments, f"--copies={copies}") | {"import_refused": error.message}
            with copies.open("rb") as lines:
                with_client(args, lambda client: submit_copies(client, losses, lines))
            for entry in (*losses["events"], *losses["answers"]):
                reason = f"only an import delivers it; run one, or {REPEAT_SIGNAL}"
                entry.update(action="manual", reason=reason)
    return losses


def _read(path: Path) -> Iterator[View]:
    with path.open("rb") as file:
        yield from map(json.loads, file)


async def failover_arguments(client: Client) -> list[str]:
    """Returns the cluster's past failovers, as arguments for the replay."""

    newest = max((await node_views(client)).values(), key=lambda view: view.get("generation", 0))
    regions = newest.get("regions") or {}
    failovers = [
        [each["term"], each["voters"], each["committed_index"], each["last_index"], each["tail"]]
        for each in regions.get("failovers", ())
    ]
    return ["--foundings", json.dumps(failovers), "--incarnation", regions.get("incarnation") or ""]


async def import_losses(client: Client, losses: View, parts: Callable[[], Iterable[View]]) -> None:
    """Sends the parts to the cluster, and to the cells to which their tenants have moved since.
    Notes the outcomes in `losses`."""

    outcomes = await _import_into(client, parts())
    transport = client.transport
    for cell in sorted({each["cell"] for each in outcomes.values() if each.get("cell")}):
        key = f"{(transport.credentials.key() or '').partition('@')[0]}@{cell}"
        moved = {number for number, each in outcomes.items() if each.get("cell") == cell}
        async with Client(transport.nodes, key=key, retry_seconds=transport.retry_seconds) as other:
            found = await _import_into(other, (p for p in parts() if moved.intersection(p["ids"])))
        outcomes |= {number: found[number] for number in moved}
    for kind in KINDS:
        for entry in losses[f"{kind}s"]:
            if (outcome := outcomes.get(entry[f"{kind}_id"])) is not None:
                _note_outcome(entry, kind, outcome)


async def _import_into(client: Client, parts: Iterable[View]) -> dict[str, View]:
    outcomes: dict[str, View] = {}
    for part in parts:
        # An item is refused if its dependency ends during the request. A repeat then imports it.
        before, refused = -1, 0
        while refused != before and (refused or before < 0):
            items = await _send(client, part)
            before, refused = refused, sum(not each.get("imported_as") for each in items)
        outcomes |= {each["id"]: each for each in items}
    return outcomes


async def _send(client: Client, part: View) -> list[View]:
    try:
        response = await client.transport.json("POST", "/v1/cluster/import", {"data": part["data"]})
    except QuorateError as error:
        if error.status != 413:
            raise
        reason = f"it is too large for one request ({error}); see the setting request_max_bytes"
        return [{"id": number, "reason": reason} for number in part["ids"]]
    items: list[View] = response["items"]
    return items


def _note_outcome(entry: View, kind: str, outcome: View) -> None:
    new_id = entry[f"new_{kind}_id"] = outcome.get("imported_as")
    if reason := outcome.get("reason"):
        entry["reason"] = reason
    if new_id is None:
        entry["action"] = "manual"
    elif new_id != outcome["id"]:
        entry["action"] = "superseded"
        if entry.get("status") == "completed":
            entry["reason"] = f"it had completed, and {new_id} repeats its work"
        elif entry.get("steps"):
            entry["reason"] = f"{new_id} supersedes it, and does not have its completed steps"


def unrecovered(losses: View) -> Iterator[str]:
    """Describes everything that a recovery has left for the operator."""
    for kind in KINDS:
        for entry in losses[f"{kind}s"]:
            if "reason" in entry:
                yield f"{kind} {entry[f'{kind}_id']} was not recovered: {entry['reason']}"
    if losses["other_changes"]:
        yield f"these changes were not recovered, so repeat them yourself: {_changes_text(losses)}"
    if any("reason" in entry for entry in losses["events"]):
        yield "the jobs that rules started for lost events are restored: a new event repeats them"


def _gaps(losses: View) -> Iterator[str]:
    if not losses["complete"]:
        yield (
            f"the list is incomplete, because {losses['folder']} has no log before entry "
            f"{losses['replayed_from']}: try the folder of another node"
        )
    if other_folders := losses["other_generations"]:
        yield (
            f"{', '.join(other_folders)} belong to another generation than {losses['folder']}, and "
            "were not replayed: run the command again with only those folders"
        )
    for workflow_id in losses["not_exported"]:
        yield f"workflow {workflow_id} was not exported, because no request gives the same steps"


def _changes_text(losses: View) -> str:
    return ", ".join(f"{name} ({n})" for name, n in sorted(losses["other_changes"].items()))


def _losses_text(losses: View, args: Namespace) -> list[str]:
    if not losses["entries"]:
        return [f"{losses['folder']} has no write that the failover lost."]
    counts = Counter(job["action"] for job in losses["jobs"])
    lines = [
        f"The failover lost {losses['entries']} log entries, {losses['from']} to {losses['to']}."
    ]
    actions = ACTIONS_WITHOUT_IMPORT if "import_refused" in losses else ACTIONS
    lines += [f"{counts[name]} jobs {text}." for name, text in actions.items() if counts[name]]
    if "import_refused" in losses:
        jobs, workflows = (
            sum(each["action"] == "exported" for each in losses[name])
            for name in ("jobs", "workflows")
        )
        return [*lines, f"{jobs} jobs and {workflows} workflows were submitted again."]
    if args.resubmit:
        jobs, workflows, messages, events, answers = (
            sum(each.get(f"new_{kind}_id") == each[f"{kind}_id"] for each in losses[f"{kind}s"])
            for kind in KINDS
        )
        lines.append(f"{jobs} jobs, {workflows} workflows and {messages} messages are imported.")
        if events or answers:
            lines.append(f"{events} events and {answers} answers to questions are delivered.")
        return lines
    if losses["other_changes"]:
        lines.append(f"These other changes cannot be imported: {_changes_text(losses)}.")
    lines.append("Nothing was imported. Repeat the command with --resubmit to do that.")
    return lines
