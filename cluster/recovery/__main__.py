"""`python -m cluster.recovery`: the part of `quorate cluster lost` that reads data folders.

Prints the report as JSON. Exit codes: 0 on success, 1 if the folders cannot be used.
"""

import argparse
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec

from cluster.actors.payloads.encryption_at_rest import TenantKeys
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing, DataKeys
from cluster.backup import BackupError
from cluster.consensus import ConsensusStartError
from cluster.consensus.members.regions_and_generations import FailoverRecord
from cluster.machine.stored.imports.commands import Item, StoredJob, StoredMessage, StoredWorkflow
from cluster.raft_state import RaftState
from cluster.recovery import export
from cluster.recovery.copies import copies
from cluster.recovery.folders import find_losses
from cluster.recovery.lost_signals import list_signals, signal_record, signals_of
from cluster.recovery.report import list_losses
from cluster.recovery.stored_items import import_parts, stored_items
from cluster.recovery.tail import Tail
from quorate.wire.lost_work import export_key


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m cluster.recovery", description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument("--foundings", default="[]", help="the cluster's past failovers, as JSON")
    parser.add_argument("--incarnation", default="", help="the id of the cluster of --foundings")
    parser.add_argument("--parts", type=Path, help="a new file for the requests of the import")
    parser.add_argument("--copies", type=Path, help="a new file for requests that submit copies")
    exports = ("--export", "--export-workflows", "--export-messages", "--export-events")
    for flag in (*exports, "--encryption-key-file"):
        parser.add_argument(flag, type=Path, help="as for `quorate cluster lost`")
    parser.add_argument("--with-finished", action="store_true")
    return parser


def read_losses(argv: Sequence[str] | None) -> dict[str, Any]:
    """Write the files that the arguments name, and return the report."""
    args, now_ms = _parser().parse_args(argv), int(time.time() * 1000)
    if args.encryption_key_file is not None:
        args.encryption_key_file.read_bytes()  # `TenantKeys` would ignore an unreadable file.
    foundings = msgspec.json.decode(args.foundings, type=list[FailoverRecord])
    tail, report = find_losses(args.folders, foundings, args.incarnation)
    items = stored_items(tail, with_finished=args.with_finished)
    report |= list_losses(tail, items, now_ms) | list_signals(tail)
    report["not_exported"] = _export(args, tail, items, report, now_ms)
    if args.parts is not None:
        parts = import_parts(tail, items, report["incarnation"])
        _write(args.parts, map(msgspec.json.encode, parts))
    return report


def _export(
    args: argparse.Namespace, tail: Tail, items: list[Item], report: dict[str, Any], now_ms: int
) -> list[str]:
    """Write the exports, and return the ids of the workflows that cannot be exported."""
    keys = TenantKeys(os.environ.get("QUORATE_ENCRYPTION_KEY"), args.encryption_key_file)
    decrypt = DataKeys(cast(RaftState, SimpleNamespace(state=tail.state)), keys).decrypt
    paths = {
        StoredJob: args.export,
        StoredWorkflow: args.export_workflows,
        StoredMessage: args.export_messages,
    }
    exported = {
        int(entry[f"{kind}_id"])
        for kind in ("job", "workflow", "message")
        for entry in report[f"{kind}s"]
        if entry["action"] == "exported"
    }

    def requests(
        chosen: Iterable[Item], at_ms: int
    ) -> Iterator[tuple[Item, export.Request | None]]:
        for item in chosen:
            if (item_id := item.origin.id) not in exported:
                continue
            key = export_key(report["generation"], item_id)
            if isinstance(item, StoredWorkflow):
                yield item, export.workflow_request(tail.state, item, key, decrypt)
            elif isinstance(item, StoredJob):
                yield item, export.job_request(item, tail.lost[item_id], key, decrypt, at_ms)
            else:
                yield item, export.message_record(item)

    def line(value: object) -> bytes:
        return b" ".join(decrypt(msgspec.json.encode(value)).splitlines())

    failed, lines = [], {path: list[bytes]() for path in paths.values() if path is not None}
    for item, request in requests((each for each in items if paths[type(each)]), now_ms):
        if request is None:
            failed.append(str(item.origin.id))
        else:
            lines[paths[type(item)]].append(line(request))
    if args.export_events is not None:
        lines[args.export_events] = [line(signal_record(each)) for each in signals_of(tail)]
    if args.copies is not None:  # With the log's time, every run sends the same requests.
        lines[args.copies] = [*map(line, copies(tail, requests(items, tail.state.now_ms), report))]
    for path, content in lines.items():
        _write(path, content)
    return failed


def _write(path: Path, lines: Iterable[bytes]) -> None:
    # The lines contain payloads, so only the owner may read the file.
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.writelines(line + b"\n" for line in lines)


def main(argv: Sequence[str] | None = None) -> int:
    try:
        print(msgspec.json.encode(read_losses(argv)).decode())
    except DataKeyMissing as error:
        reason = str(error).removeprefix("this node ").partition(":")[0]
        print(f"quorate: this command {reason}: give --encryption-key-file", file=sys.stderr)
        return 1
    except (BackupError, ConsensusStartError, OSError, msgspec.MsgspecError) as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
