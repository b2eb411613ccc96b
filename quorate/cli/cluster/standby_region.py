"""`quorate cluster switchover`, `failover`, `lease` and `lost`: commands for a standby region."""

from __future__ import annotations

import json
from argparse import Namespace
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import AccessDenied, QuorateError, Unavailable
from ...run_installed_module import module_command_line
from ..command_helpers import Printer, add_client_command, text_printer
from ..options import Subparsers, UsageError, add_subcommand, option, seconds, with_client
from ..output import complain, print_done, print_records, wants_json

if TYPE_CHECKING:
    from ...clients.client import Client

View = dict[str, Any]

RESUBMITTED_BYTES_MAX = 1 << 20  # per request
RESUBMITTED_JOBS_MAX = 500
ACTIONS = {
    "exported": "were accepted and had not finished: submit them again",
    "finished": (
        "were accepted and finished in the old primary; the new primary does not know them"
    ),
    "expired": "had not started, and their start deadline has passed: they are not exported",
    "runs_again": "ended in the old primary, but not in the new primary, which may run them again",
    "recreated": "came from a schedule, a workflow or another job, which creates them again",
    "lost_workflow": "belong to a lost workflow: they run again only if that workflow is submitted",
    "manual": "have dependencies or follow-up jobs, and are not exported: submit them yourself",
}
WORKFLOW_ACTIONS = {
    "exported": "had not finished: submit it again, which also repeats its completed steps",
    "finished": "finished in the old primary; the new primary does not know it",
    "recreated": "was started by a lost job, which starts it again",
    "manual": "is not exported: if you need it, submit it again yourself",
}


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    switchover = add_client_command(
        verbs, "switchover", run_switchover, "move the cluster to its standby region, without loss"
    )
    failover = add_client_command(
        verbs, "failover", run_failover, "make the standby the primary, because the primary is lost"
    )
    for parser in (switchover, failover):
        parser.add_argument(
            "--to",
            required=True,
            metavar="REGION",
            help="the standby region that becomes the primary",
        )
    text = "how long to wait; the cluster continues the switchover afterwards (default: 60)"
    option(switchover, "--timeout", scope="switchover", type=seconds, default=60.0, help=text)
    failover.add_argument(
        "--force",
        action="store_true",
        help="fail over even if the region is not the designated successor or lacks encryption "
        "keys, or if the primary is reachable from here and has no standby lease; two "
        "regions may then both run jobs",
    )
    text = "show what the failover would lose, and change nothing"
    failover.add_argument("--dry-run", action="store_true", help=text)
    lease = add_client_command(
        verbs, "lease", run_lease, "stop the primary whenever the standby falls behind"
    )
    lease.add_argument(
        "period",
        help="how far the standby region may fall behind before the primary stops, e.g. 30s; or "
        "off",
    )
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
    lost.add_argument(
        "--export",
        metavar="FILE",
        help="write the jobs that the failover lost to a new file, one per line",
    )
    text = "write the workflows to a new file, one per line"
    lost.add_argument("--export-workflows", metavar="FILE", help=text)
    text = "submit the jobs and the workflows to the cluster"
    lost.add_argument("--resubmit", action="store_true", help=text)
    lost.add_argument(
        "--with-finished",
        action="store_true",
        help="also export and resubmit lost jobs and workflows that the old primary region had "
        "already finished",
    )
    option(
        lost,
        "--encryption-key-file",
        help="the nodes' encryption_key_file, which is needed to read encrypted payloads",
    )


# -- switchover ----------------------------------------------------------------------------------


async def run_switchover(client: Client, args: Namespace) -> Printer:
    """Runs `quorate cluster switchover`."""
    view = await client.switch_over(args.to, args.timeout)
    return text_printer(
        f"{args.to} is the primary region, and {view['leader_id']} leads. Nothing was lost.",
        {"primary": args.to, "leader_id": view["leader_id"]},
    )


# -- failover ------------------------------------------------------------------------------------


async def run_failover(client: Client, args: Namespace) -> Printer:
    """Runs `quorate cluster failover`."""
    response = await client.fail_over(args.to, force=args.force, dry_run=args.dry_run)
    failover = response["failover"]
    if args.dry_run:
        return text_printer(
            f"Dry run: {args.to} has the log up to entry {failover['last_index']}, and last heard "
            f"the primary {response['silent_seconds']:.1f} s ago. A failover may lose the writes "
            f"after {response['replicated_until']}. Nothing was changed.",
            response,
        )
    lines = [
        f"{args.to} is the primary region of generation {failover['generation']}, with the voters "
        f"{', '.join(failover['voters'])}.",
        f"It has the log up to entry {failover['last_index']}, and last heard the old primary "
        f"{response['silent_seconds']:.1f} s ago.",
        f"Writes that the old primary acknowledged after {response['replicated_until']} may be "
        "lost, and jobs that it finished after that time may run again.",
        "To recover them, run `quorate cluster lost --data FOLDER` on the old nodes' data folders.",
    ]
    lines += [
        f"The voter {node_id} is not connected. Start it before the old primary's nodes. If it "
        "exits with code 70, it has writes that the failover gave up: keep its data folder for "
        "`quorate cluster lost`, remove it from the cluster, start it with an empty folder and "
        f"--join, and run `quorate cluster add {node_id}`."
        for node_id in response["absent_voters"]
    ]
    if response.get("awaits_cells"):
        lines.append(
            "This cluster is a cell, and serves no tenant until it has compared its directory: "
            "home waits for all other cells, and any other cell waits for home. Fail over the "
            "other cells of the lost region too, and check `quorate cells list`. If a cell stays "
            "down, run `quorate cells confirm` against a node of each cell that waits."
        )
    if response["lease_lifted"]:
        lines.append("The lease is off. Set it again when the cluster has a new standby.")
    return text_printer("\n".join(lines), response)


async def run_lease(client: Client, args: Namespace) -> Printer:
    """Runs `quorate cluster lease`."""
    from ...clients.switchover_and_failover import node_views, single_node_client

    try:
        period = 0.0 if args.period == "off" else seconds(args.period)
    except Exception as error:
        raise UsageError(f"{error}; write a period such as 30s, or off") from None
    views = await node_views(client, lambda view: view["role"] == "leader")
    leaders = [(view["term"], url) for url, view in views.items() if view["role"] == "leader"]
    if not leaders:
        raise Unavailable(
            "the cluster has no leader at the moment, so the standby lease is unchanged"
        )
    async with single_node_client(client, max(leaders)[1]) as leader_client:
        view = await leader_client.transport.json("POST", "/v1/cluster/lease", {"seconds": period})
    text = f"the primary stops if the standby falls {period:g} s behind"
    return text_printer(text if period else "the lease is off", view)


# -- lost jobs -----------------------------------------------------------------------------------


def run_lost(args: Namespace) -> int:
    """Runs `quorate cluster lost`. The command contacts the cluster only to resubmit jobs, or to
    ask for past failovers if none of the data folders has been fenced yet."""
    import subprocess

    from ...wire.self_cleaning_temp_folders import LockedTempFolder

    arguments = [*args.data, *["--with-finished"] * args.with_finished]
    if args.encryption_key_file:
        arguments += ["--encryption-key-file", args.encryption_key_file]
    if not any((Path(folder) / "fenced").is_file() for folder in args.data):
        arguments += with_client(args, _failover_arguments)
    elif args.resubmit:  # The folders may have been fenced by a rival that has lost since.
        with suppress(AccessDenied):  # A key may be allowed to submit, and not to read the status.
            arguments += with_client(args, _failover_arguments)
    with LockedTempFolder("quorate-lost-") as scratch:
        export = Path(args.export or scratch / "jobs.ndjson")
        workflows_file = Path(args.export_workflows or scratch / "workflows.ndjson")
        arguments += ["--export", str(export), "--export-workflows", str(workflows_file)]
        # Unlike the analyses of the log, a recovery does not run at a low priority.
        command = module_command_line("cluster.jobs_lost_in_failover", *arguments)
        process = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        if process.returncode:
            return process.returncode
        losses = json.loads(process.stdout)
        problems: list[str] = []
        if args.resubmit:
            exported = [job for job in losses["jobs"] if job["action"] == "exported"]
            problems = with_client(args, lambda client: _resubmit(client, export, exported))
            if exported_workflows := [
                flow for flow in losses["workflows"] if flow["action"] == "exported"
            ]:
                problems += with_client(
                    args, lambda c: _resubmit_workflows(c, workflows_file, exported_workflows)
                )
    if not wants_json(args) and losses["jobs"]:
        print_records(losses["jobs"])
    print_done(args, _losses_text(losses, args), losses)
    if not losses["complete"]:
        problems.append(
            f"the list is incomplete, because {losses['folder']} has no log before entry "
            f"{losses['replayed_from']}: try the folder of another node"
        )
    if other_folders := losses["other_generations"]:
        problems.append(
            f"{', '.join(other_folders)} belong to another generation than {losses['folder']}, and "
            "were not replayed: run the command again with only those folders"
        )
    for text in problems:
        complain(text)
    return 1 if problems else 0


async def _failover_arguments(client: Client) -> list[str]:
    """Returns the cluster's past failovers, as arguments for the replay."""
    from ...clients.switchover_and_failover import node_views

    newest = max((await node_views(client)).values(), key=lambda view: view.get("generation", 0))
    regions = newest.get("regions") or {}
    failovers = [
        [each["term"], each["voters"], each["committed_index"], each["last_index"], each["tail"]]
        for each in regions.get("failovers", ())
    ]
    return ["--foundings", json.dumps(failovers), "--incarnation", regions.get("incarnation") or ""]


async def _resubmit(client: Client, export: Path, jobs: list[View]) -> list[str]:
    """Submits the exported requests, and notes each new id in `jobs`. Returns the refusals."""
    import asyncio

    lines = (await asyncio.to_thread(export.read_bytes)).splitlines()
    refusals, start = [], 0
    while start < len(lines):
        end, size = start + 1, len(lines[start])
        while end < min(len(lines), start + RESUBMITTED_JOBS_MAX) and size < RESUBMITTED_BYTES_MAX:
            end, size = end + 1, size + len(lines[end])
        refusals += await _submit_batch(client, lines[start:end], jobs[start:end])
        start = end
    return refusals


async def _resubmit_workflows(client: Client, export: Path, flows: list[View]) -> list[str]:
    """Submits the exported workflows, and notes each new id in `flows`. Returns the refusals."""
    import asyncio

    from ...wire.parsing import secret_references_in_requests as markers

    lines, refusals = (await asyncio.to_thread(export.read_bytes)).splitlines(), []
    for flow, line in zip(flows, lines, strict=True):
        try:
            response = await client.transport.request(
                "POST", "/v1/workflows", line, headers={markers.HEADER: markers.VERBATIM}
            )
            flow["new_workflow_id"] = response.json()["id"]
        except QuorateError as error:
            if isinstance(error, Unavailable) or error.status == 401:
                raise
            flow["new_workflow_id"] = None
            refusals.append(f"workflow {flow['workflow_id']} was not submitted again: {error}")
    return refusals


async def _submit_batch(client: Client, lines: list[bytes], jobs: list[View]) -> list[str]:
    """Submits one batch, and returns the refusals. If the cluster refuses the batch as a whole, its
    halves are submitted separately, so that one job cannot hold back the others."""
    import msgspec

    from ...wire.parsing import secret_references_in_requests as markers

    try:
        response = await client.transport.request(
            "POST", "/v1/jobs/batch", b"[%b]" % b",".join(lines),
            headers={markers.HEADER: markers.VERBATIM},  # The payloads are in their stored form.
        )  # fmt: skip
        batch = response.json()
    except QuorateError as error:
        if isinstance(error, Unavailable) or error.status == 401:
            raise
        if half := len(lines) // 2:
            first_refusals = await _submit_batch(client, lines[:half], jobs[:half])
            return first_refusals + await _submit_batch(client, lines[half:], jobs[half:])
        batch_error = {
            "index": 0,
            "detail": error.message,
            "pointer": getattr(error, "pointer", None),
        }
        batch = {"ids": [None], "errors": [batch_error]}
    for job, new_id in zip(jobs, batch["ids"], strict=True):
        job["new_job_id"] = new_id
    refusals = []
    for problem in batch["errors"]:
        job = jobs[problem["index"]]
        request = msgspec.json.decode(lines[problem["index"]], type=dict[str, msgspec.Raw])
        if (problem.get("pointer") or "").endswith("/run_at") and "run_at" in request:
            del request[
                "run_at"
            ]  # By the cluster's clock, the job has become due since the export.
            refusals += await _submit_batch(client, [msgspec.json.encode(request)], [job])
        else:
            refusals.append(f"job {job['job_id']} was not submitted again: {problem['detail']}")
    return refusals


def _losses_text(losses: View, args: Namespace) -> str:
    if not losses["entries"]:
        return f"{losses['folder']} has no write that the failover lost."
    counts = Counter(job["action"] for job in losses["jobs"])
    lines = [
        f"The failover lost {losses['entries']} log entries, {losses['from']} to {losses['to']}."
    ]
    lines += [f"{counts[name]} jobs {text}." for name, text in ACTIONS.items() if counts[name]]
    lines += [
        f"The workflow {flow['workflow_id']} ({flow['name']!r}, submitted {flow['created_at']}, "
        f"last status {flow['status']}) {WORKFLOW_ACTIONS[flow['action']]}."
        for flow in losses["workflows"]
    ]
    if other_changes := losses["other_changes"]:
        changes_text = ", ".join(
            f"{name} ({count})" for name, count in sorted(other_changes.items())
        )
        lines.append(f"These other changes are lost, and are not exported: {changes_text}.")
    if args.resubmit:
        submitted = sum(bool(job.get("new_job_id")) for job in losses["jobs"])
        workflow_count = sum(bool(flow.get("new_workflow_id")) for flow in losses["workflows"])
        lines.append(f"{submitted} jobs and {workflow_count} workflows were submitted again.")
    elif any(each["action"] == "exported" for each in (*losses["jobs"], *losses["workflows"])):
        lines.append("Nothing was submitted. Repeat the command with --resubmit to do that.")
    return "\n".join(lines)
