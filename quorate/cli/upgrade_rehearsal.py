"""`quorate rehearse`: replays a cluster's log with the installed release and compares digests."""

from __future__ import annotations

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
from typing import TYPE_CHECKING, Any

from ..wire.self_cleaning_temp_folders import OwnFolder
from .bisect_and_incident import PAST, SUPPORTED_FLAGS
from .options import UsageError, command, option, seconds, with_client
from .output import print_json, wants_json
from .progress import doing
from .server_code_subprocess import CLEANUP_SECONDS, answer, offline

if TYPE_CHECKING:
    from ..clients.client import Client

    Work = Callable[[Client], Coroutine[Any, Any, Any]]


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
        return _judge(args, args.data)
    with OwnFolder("quorate-past-") as folder:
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
    words = [f"{flag}={value}" for flag, value in flags.items() if value]
    words += ["--json"] if wants_json(args) else []
    # An older release has no --no-json, so the choice is passed in the environment.
    environ = {**environ, "QUORATE_JSON": str(int(wants_json(args)))}
    with subprocess.Popen([*program, "rehearse", *words], env=os.environ | environ) as other:
        try:
            return other.wait()
        except KeyboardInterrupt:  # The subprocess got Ctrl-C too. Let it clean up.
            with contextlib.suppress(subprocess.TimeoutExpired):
                other.wait(CLEANUP_SECONDS)
            raise
        finally:
            other.terminate()


def _program_in(path: Path) -> tuple[list[str], dict[str, str]]:
    """Returns the command that starts the release at `path`, and the environment variables it
    needs."""
    for each in (path, path / "bin" / "quorate", path / ".venv" / "bin" / "quorate"):
        # Check the name: any other program that exits with 0 would count as a pass.
        if each.name.startswith("quorate") and each.is_file() and os.access(each, os.X_OK):
            return [str(each)], {}
    if (path / "quorate" / "__main__.py").is_file():
        return [sys.executable, "-P", "-m", "quorate"], {"PYTHONPATH": str(path)}
    raise UsageError(
        f"{path} has no release of Quorate: give a virtual environment in which it is "
        "installed, its `quorate` executable, or a checkout"
    )


def _rehearse(args: argparse.Namespace, folder: Path, ask: Callable[[Work], Any]) -> int:
    """Fetches the existing log, replays it and returns the exit code.

    A busy cluster's log contains snapshots to compare the replayed state with. If the log has no
    snapshot, or if a digest differs, a node's state is also fetched, to show which fields differ.
    """
    file, state = folder / "log.tar", folder / "state.tar"
    marks = ask(_marks)
    code, found = 1, None
    for tried in range(TRIES):
        with doing("fetching the log"):
            ask(partial(_fetch_log, file, tried))
        known = [f"--state={state}"] if state.exists() else []
        outcome = (f"--marks={json.dumps(marks)}", *known, "--", str(file))
        code, found = answer(PAST, "rehearse", *outcome)
        file.unlink()
        if found is None:
            break
        lacks_state = not found["states"] if found["good"] else found["differs"]
        if lacks_state and not found["fields"] and not known:
            with doing("fetching the state at its end"):
                ask(partial(_fetch_state, state))
        elif found["good"] or not found["is_short"]:
            break
    state.unlink(missing_ok=True)
    if found is not None:
        (print_json if wants_json(args) else _show)(found)
        sys.stdout.flush()  # With --json, the next lines are written by other processes.
    return code


def _judge(args: argparse.Namespace, data: str) -> int:
    return offline(args, PAST, _show, "rehearse", "--", data)


async def _follow(args: argparse.Namespace, client: Client, folder: Path) -> int:
    import asyncio

    from .rehearsal_log_streaming import follow

    codes, loop = list[int](), asyncio.get_running_loop()

    def ask(work: Work) -> Any:
        """Runs `work` from another thread on this event loop, where Ctrl-C cancels it."""
        return asyncio.run_coroutine_threadsafe(work(client), loop).result()

    async def judge_past() -> bool:
        codes.append(await asyncio.to_thread(_rehearse, args, folder, ask))
        return not codes[-1]

    async def judge(part: Path) -> bool:
        codes.append(await asyncio.to_thread(_judge, args, str(part)))
        shutil.rmtree(part)
        return not codes[-1]

    await follow(client, args.seconds, folder, judge, judge_past)
    return codes[-1]


async def _marks(client: Client) -> list[dict[str, Any]]:
    """Returns the applied index and the state digest of each reachable node."""
    from ..clients.client import Client
    from ..errors import QuorateError

    marks = []
    for member in (await client.cluster())["members"]:
        if not member["http"]:
            continue
        try:
            async with Client(
                member["http"], retry_seconds=0, consistency="stale", follow_members=False
            ) as node:
                outcome = await node.cluster()
        except QuorateError:
            continue  # `cluster status` reports unreachable nodes.
        digest = int(outcome["digest"], 16)
        marks.append({"who": member["id"], "index": outcome["applied_index"], "digest": digest})
    return marks


async def _from_any_node(client: Client, ask: Callable[[Client], Awaitable[None]]) -> None:
    """Calls `ask` on each node until one succeeds. Raises the last node's error if none does."""
    from ..errors import QuorateError, Unavailable
    from .rehearsal_log_streaming import nodes_to_read, only

    error: QuorateError = Unavailable("the cluster lists no node that can be read from")
    for address in await nodes_to_read(client):
        try:
            async with only(address) as node:
                return await ask(node)
        except QuorateError as refused:
            error = refused
    raise error


async def _fetch_state(file: Path, client: Client) -> None:
    async def ask(node: Client) -> None:
        await node.backups.save(file)

    await _from_any_node(client, ask)


async def _fetch_log(file: Path, tried: int, client: Client) -> None:
    """Downloads the recent part of the log to `file`. A retry (`tried` > 0) first waits a second,
    because the log may come from backups, which are updated once a second."""
    import asyncio

    async def ask(node: Client) -> None:
        now = datetime.now(UTC)
        for minutes in PAST_MINUTES:
            since = now - timedelta(minutes=minutes)
            if await node.backups.log_bytes(since) <= LOG_BYTES_MAX:
                break
        await node.backups.save_log(file, since=since)

    await asyncio.sleep(min(tried, 1))
    await _from_any_node(client, ask)


def _show(outcome: dict[str, Any]) -> None:
    from .. import __version__

    print(f"release {__version__} has applied log entries {outcome['first']} to {outcome['last']}")
    if outcome["good"]:
        states = "" if not outcome["states"] else ", and so is the whole state at the end"
        print(
            f"all {outcome['compared']} digests are equal{states}: this release gives the same "
            "results as the cluster"
        )
    elif outcome["differs"]:
        mark = outcome["differs"]
        if mark["index"] == outcome["equal"]:
            print(f"{mark['who']} differs from other nodes: see the runbook, nodes that differ")
            return
        print(
            f"do not upgrade: entry {mark['index']} leads to a different digest than on "
            f"{mark['who']}; the digests were still equal after entry {outcome['equal']}"
        )
    elif outcome["bugs"]:
        print(f"do not upgrade: entry {outcome['last']} raised {outcome['bugs'][0]}")
    elif outcome["unread"]:
        print(f"do not upgrade: this release cannot read {outcome['unread']} commands")
    elif outcome["fields"]:
        print("do not upgrade: all digests are equal, but these fields of the state differ")
    else:
        print("there was nothing to compare with: omit --data to ask a node, or try again later")
    if outcome["commands"]:
        print(f"  commands of entry {outcome['last']}: {', '.join(outcome['commands'])}")
    for field in outcome["fields"]:
        print(f"  {_field(field)}")


def _field(outcome: dict[str, Any]) -> str:
    what = " ".join(filter(None, (outcome["kind"], outcome["name"], outcome["field"])))
    by = ""
    if outcome["entry"]:
        by = f", changed by {outcome['command']} in entry {outcome['entry']}"
    if outcome["first_entry"] != outcome["entry"]:
        by += f", first by {outcome['first_command']} in {outcome['first_entry']}"
    return f"{what}: {outcome['here']!r} here, {outcome['there']!r} in the cluster{by}"
