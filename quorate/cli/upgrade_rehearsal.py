"""`quorate rehearse`: replays a cluster's log with the installed release and compares digests."""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
lazy import asyncio

from ..system.self_cleaning_temp_folders import LockedTempFolder
from .bisect_and_incident import REPLAY_MODULE, SUPPORTED_FLAGS
from .options import UsageError, command, option, seconds, with_client
from .output import print_json, print_lines, wants_json
from .progress import doing
from .server_code_subprocess import CLEANUP_SECONDS, run_and_capture, run_and_print
lazy from .. import __version__
lazy from ..clients.client import Client
lazy from ..errors import QuorateError, Unavailable
lazy from .rehearsal_log_streaming import follow_in_rounds, nodes_to_read, single_node_client

type Work = Callable[[Client], Coroutine[Any, Any, Any]]


# How much log to fetch: the longest of these periods that fits in LOG_BYTES_MAX. Under load, an
# hour is gigabytes. Some history is needed because a node's own log starts at its last snapshots,
# and a backup makes a snapshot.
PAST_MINUTES = (60, 20, 5, 1)
LOG_BYTES_MAX = 512 << 20
TRIES = 5  # Attempts to get a log that reaches the digests to compare with.


def add(parser: argparse.ArgumentParser) -> None:
    """Adds the options of the command to its parser."""
    command(parser, run_rehearse, SUPPORTED_FLAGS)
    text = "also follow the live log for this long, e.g. 1h"
    option(parser, "--for", scope="rehearse", dest="seconds", type=seconds, help=text)
    text = (
        "read from backups with their log, or from a node's data folder (the node may be "
        "running); if omitted, the log and state are fetched from one node and the "
        "digests from all nodes"
    )
    option(parser, "--data", scope="rehearse", help=text)
    # This flag has no environment variable, because the other release would read it again.
    text = (
        "the release to check: its virtual environment, executable or checkout (default: this "
        "release)"
    )
    parser.add_argument("--release", metavar="PATH", type=Path, help=text)


def run_rehearse(args: argparse.Namespace) -> int:
    """Runs `quorate rehearse`. The exit code is 0 only if all results were equal."""
    if args.data and args.seconds:
        raise UsageError(
            "a rehearsal either follows a running cluster (--for) or reads stored files "
            "(--data): give only one of them"
        )
    if args.release is not None:
        return _run_other_release(args)
    if args.data:
        return _rehearse_folder(args, args.data)
    with LockedTempFolder("quorate-past-") as folder:
        if args.seconds:
            return with_client(args, lambda client: _follow(args, client, folder))
        return _rehearse(args, folder, partial(with_client, args))


def _run_other_release(args: argparse.Namespace) -> int:
    """Runs the same command with another release. The API key is already in the environment."""
    program, environ = _program_in(args.release.absolute())
    flags = {
        "--nodes": getattr(args, "nodes", None),
        "--for": args.seconds and f"{args.seconds}s",
        "--data": args.data,
    }
    arguments = [f"{flag}={value}" for flag, value in flags.items() if value]
    arguments.append("--json" if wants_json(args) else "--no-json")
    with subprocess.Popen([*program, "rehearse", *arguments], env=os.environ | environ) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:  # The subprocess got Ctrl-C too. Let it clean up.
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
            raise
        finally:
            process.terminate()


def _program_in(path: Path) -> tuple[list[str], dict[str, str]]:
    """Returns the command that starts the release at `path`, and the environment variables it
    needs."""
    for candidate in (path, path / "bin" / "quorate", path / ".venv" / "bin" / "quorate"):
        # Check the name: any other program that exits with 0 would count as a pass.
        if (
            candidate.name.startswith("quorate")
            and candidate.is_file()
            and os.access(candidate, os.X_OK)
        ):
            return [str(candidate)], {}
    if (path / "quorate" / "__main__.py").is_file():
        return [sys.executable, "-P", "-m", "quorate"], {"PYTHONPATH": str(path)}
    raise UsageError(
        f"{path} has no release of Quorate: give a virtual environment in which it is "
        "installed, its `quorate` executable, or a checkout"
    )


def _rehearse(
    args: argparse.Namespace, folder: Path, run_with_client: Callable[[Work], Any]
) -> int:
    """Fetches the existing log, replays it and returns the exit code.

    A busy cluster's log contains snapshots to compare the replayed state with. If the log has no
    snapshot, or if a digest differs, a node's state is also fetched, to show which fields differ.
    """
    file, state = folder / "log.tar", folder / "state.tar"
    digests = run_with_client(_node_digests)
    code, result = 1, None
    for attempt in range(TRIES):
        with doing("fetching the log"):
            run_with_client(partial(_fetch_log, file, attempt))
        state_arguments = [f"--state={state}"] if state.exists() else []
        arguments = (f"--marks={json.dumps(digests)}", *state_arguments, "--", str(file))
        code, result = run_and_capture(REPLAY_MODULE, "rehearse", *arguments)
        file.unlink()
        if result is None:
            break
        lacks_state = not result["states"] if result["good"] else result["differs"]
        if lacks_state and not result["fields"] and not state_arguments:
            with doing("fetching the state at its end"):
                run_with_client(partial(_fetch_state, state))
        elif result["good"] or not result["is_short"]:
            break
    state.unlink(missing_ok=True)
    if result is not None:
        (print_json if wants_json(args) else _show)(result)
        sys.stdout.flush()  # With --json, the next lines are written by other processes.
    return code


def _rehearse_folder(args: argparse.Namespace, data: str) -> int:
    return run_and_print(args, REPLAY_MODULE, _show, "rehearse", "--", data)


async def _follow(args: argparse.Namespace, client: Client, folder: Path) -> int:

    codes, loop = list[int](), asyncio.get_running_loop()

    def run_with_client(work: Work) -> Any:
        """Runs `work` from another thread on this event loop, where Ctrl-C cancels it."""
        return asyncio.run_coroutine_threadsafe(work(client), loop).result()

    async def check_past() -> bool:
        codes.append(await asyncio.to_thread(_rehearse, args, folder, run_with_client))
        return not codes[-1]

    async def check_round(round_folder: Path) -> bool:
        codes.append(await asyncio.to_thread(_rehearse_folder, args, str(round_folder)))
        shutil.rmtree(round_folder)
        return not codes[-1]

    await follow_in_rounds(client, args.seconds, folder, check_round, check_past)
    return codes[-1]


async def _node_digests(client: Client) -> list[dict[str, Any]]:
    """Returns the applied index and the state digest of each reachable node."""

    digests = []
    for member in (await client.cluster())["members"]:
        if not member["http"]:
            continue
        try:
            async with Client(
                member["http"], retry_seconds=0, consistency="stale", follow_members=False
            ) as node:
                status = await node.cluster()
        except QuorateError:
            continue  # `cluster status` reports unreachable nodes.
        digest = int(status["digest"], 16)
        digests.append({"who": member["id"], "index": status["applied_index"], "digest": digest})
    return digests


async def _from_any_node(client: Client, fetch: Callable[[Client], Awaitable[None]]) -> None:
    """Calls `fetch` on each node until one succeeds. Raises the last node's error if none does."""

    error: QuorateError = Unavailable("the cluster lists no node that can be read from")
    for address in await nodes_to_read(client):
        try:
            async with single_node_client(address) as node:
                return await fetch(node)
        except QuorateError as node_error:
            error = node_error
    raise error


async def _fetch_state(file: Path, client: Client) -> None:
    async def fetch(node: Client) -> None:
        await node.backups.save(file, history=False)

    await _from_any_node(client, fetch)


async def _fetch_log(file: Path, tried: int, client: Client) -> None:
    """Downloads the recent part of the log to `file`. A retry (`tried` > 0) first waits a second,
    because the log may come from backups, which are updated once a second."""

    async def fetch(node: Client) -> None:
        now = datetime.now(UTC)
        for minutes in PAST_MINUTES:
            since = now - timedelta(minutes=minutes)
            if await node.backups.log_bytes(since) <= LOG_BYTES_MAX:
                break
        await node.backups.save_log(file, since=since)

    await asyncio.sleep(min(tried, 1))
    await _from_any_node(client, fetch)


def _show(outcome: dict[str, Any]) -> None:

    print_lines(
        f"release {__version__} has applied log entries {outcome['first']} to {outcome['last']}"
    )
    if outcome["good"]:
        states = "" if not outcome["states"] else ", and so is the whole state at the end"
        print_lines(
            f"all {outcome['compared']} digests are equal{states}: this release gives the same "
            "results as the cluster"
        )
    elif outcome["differs"]:
        mismatch = outcome["differs"]
        if mismatch["index"] == outcome["equal"]:
            print_lines(
                f"{mismatch['who']} differs from other nodes "
                "(see `quorate manual docs/run/runbooks.md#nodes-that-differ`)"
            )
            return
        print_lines(
            f"do not upgrade: entry {mismatch['index']} leads to a different digest than on "
            f"{mismatch['who']}; the digests were still equal after entry {outcome['equal']}"
        )
    elif outcome["bugs"]:
        print_lines(f"do not upgrade: entry {outcome['last']} raised {outcome['bugs'][0]}")
    elif outcome["unread"]:
        print_lines(f"do not upgrade: this release cannot read {outcome['unread']} commands")
    elif outcome["fields"]:
        print_lines("do not upgrade: all digests are equal, but these fields of the state differ")
    else:
        print_lines(
            "there was nothing to compare with: omit --data to ask a node, or try again later"
        )
    if outcome["commands"]:
        print_lines(f"  commands of entry {outcome['last']}: {', '.join(outcome['commands'])}")
    for field in outcome["fields"]:
        print_lines(f"  {_format_difference(field)}")


def _format_difference(difference: dict[str, Any]) -> str:
    what = " ".join(filter(None, (difference["kind"], difference["name"], difference["field"])))
    cause = ""
    if difference["entry"]:
        cause = f", changed by {difference['command']} in entry {difference['entry']}"
    if difference["first_entry"] != difference["entry"]:
        cause += f", first by {difference['first_command']} in {difference['first_entry']}"
    return f"{what}: {difference['here']!r} here, {difference['there']!r} in the cluster{cause}"
