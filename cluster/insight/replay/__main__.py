"""`python -m cluster.insight.replay`: replays a cluster's log outside the cluster.

Prints JSON. Exit codes: 0 on success; 1 if nothing was found, an incident still reproduces, a
rehearsal failed or the data is unusable; 2 for invalid arguments.
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from cluster.backup import BackupError
from cluster.backup.log_archive import utc
from cluster.backup.writable_check import require_writable
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from quorate.wire.parsing.timestamp_or_time_of_day import MomentError, past_moment
from quorate.wire.self_cleaning_temp_folders import OwnFolder

from .anonymize_log import Masks
from .bisect import BisectResult, Range, find
from .condition_language import ConditionError, parse_condition
from .incident_file import default_condition, export, unpack
from .operator_actions import OperatorAction, words_of
from .recorded_log import IdlePeriod, RecordedLog, leading_to, open_record, with_quiet_end
from .upgrade_rehearsal import DigestMark, rehearse


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one command; returns the exit code."""
    args = _parser().parse_args(argv)
    gc.freeze()
    try:
        with OwnFolder("quorate-past-") as folder:
            result, code = args.run(args, folder)
    except (ConditionError, MomentError) as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 2
    except (BackupError, OSError) as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 1
    print(msgspec.json.encode(result).decode())
    return int(code)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m cluster.insight.replay", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    search = commands.add_parser(
        "bisect", help="replay the Raft log to find the entry at which a condition became true"
    )
    search.set_defaults(run=_bisect)
    search.add_argument("--until", required=True)
    save = commands.add_parser(
        "export", help="save the Raft log around a problem to a file, so that it can be replayed"
    )
    save.set_defaults(run=_export)
    save.add_argument(
        "--until",
        help="the problem to record, as a condition such as 'oldest(mail) > 5m'; by default, "
        "the worst problem found",
    )
    save.add_argument("--into", required=True, type=Path)
    save.add_argument("--open", action="store_true")
    again = commands.add_parser(
        "run", help="replay an exported log recording, and check whether its problem still occurs"
    )
    again.set_defaults(run=_run)
    again.add_argument("file", type=Path)
    ahead = commands.add_parser(
        "rehearse",
        help="before an upgrade, check that this release replays the Raft log with the same "
        "results",
    )
    ahead.set_defaults(run=_rehearse)
    ahead.add_argument("data", help="a node's data folder, or backups with their log")
    ahead.add_argument(
        "--marks",
        default="[]",
        help="the nodes' state digests to compare the replayed state with, as JSON",
    )
    ahead.add_argument("--state", help="a later backup to compare the replayed state with")
    for each in (search, save):
        text = (
            "a node's data folder, or backups with their log; if omitted, only the arguments "
            "are checked"
        )
        each.add_argument("data", nargs="?", help=text)
        each.add_argument("--from", dest="since", default="")
        each.add_argument("--to", default="")
        text = "the log has no entry between these epoch milliseconds"
        each.add_argument("--quiet", nargs=2, type=int, default=(), help=text)
    return parser


def _range(args: argparse.Namespace) -> Range:
    """Validates the condition and returns the requested time range."""
    if args.until is not None:
        parse_condition(args.until)
    from_ms = _ms(args.since) if args.since else 0.0
    to_ms = _ms(args.to) if args.to else float("inf")
    if from_ms >= to_ms:
        raise MomentError(f"--from {args.since} is not before --to {args.to}")
    return Range(from_ms, to_ms)


def _ms(text: str) -> int:
    return round(past_moment(text).timestamp() * 1000)


def _open_log(args: argparse.Namespace, wanted: Range, scratch: Path) -> RecordedLog:
    """Opens the log. Raises BackupError if that fails or the log starts after the range."""
    record = open_record(args.data, scratch)
    oldest = record.starts[0].at_ms
    if wanted.to_ms < oldest:
        raise BackupError(
            f"{record.where} reaches back to {utc(oldest)} only, which is after the requested "
            "time range: give a folder of backups with their log"
        )
    return with_quiet_end(record, wanted.to_ms, IdlePeriod(*args.quiet))


def _bisect(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    wanted = _range(args)
    if args.data is None:
        return {}, 0
    record = _open_log(args, wanted, scratch)
    result = search_result(record, args.until, wanted)
    return result, int(not result["found"])


def _export(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    wanted = _range(args)
    _require_place(args.into)
    if args.data is None:
        return {}, 0
    record = _open_log(args, wanted, scratch)
    masks = None if args.open else Masks()
    until = args.until or default_condition(record, wanted)
    incident = export(record, until, wanted, args.into, scratch, masks)
    with OwnFolder("quorate-past-") as folder:
        result = replay_incident(args.into, folder)
    return {
        "to_file": str(args.into),
        **msgspec.to_builtins(incident),
        "shows_it": _reproduces(result),
        "log_from": utc(record.starts[0].at_ms),
    }, 0


def _require_place(file: Path) -> None:
    """Raises BackupError early if the output file cannot be written."""
    if file.is_dir():
        raise BackupError(f"the output path {file} is a folder: name a file in it")
    if not file.parent.is_dir():
        raise BackupError(
            f"the output file {file} cannot be written: there is no folder {file.parent}"
        )
    try:
        require_writable(file.parent)
    except OSError as error:
        raise BackupError(f"the output file {file} cannot be written: {error.strerror}") from None


def _run(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    result = replay_incident(args.file, scratch)
    return result, int(_reproduces(result))


def _rehearse(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    marks = msgspec.json.decode(args.marks, type=list[DigestMark])
    record = open_record(args.data, scratch)
    if args.state:
        record = leading_to(record, args.state, scratch)
    found = rehearse(record, marks)
    result = msgspec.to_builtins(found)
    result |= {"good": found.is_good, "level_known": HIGHEST_LEVEL, "at": utc(found.at_ms)}
    return result, int(not found.is_good)


def _reproduces(result: dict[str, Any]) -> bool:
    return bool(result["found"] or result["already_at"])


def replay_incident(file: Path, scratch: Path) -> dict[str, Any]:
    """Replays an incident file and reports whether its condition still occurs with this release,
    which may have fixed it. Raises BackupError."""
    incident, folder = unpack(file, scratch)
    differs: list[int] = []
    record = open_record(str(folder), scratch)._replace(is_strict=False, differs=differs)
    result = search_result(record, incident.until, Range(0, float("inf")))
    return result | {"release": incident.release, "differs_from": differs[0] if differs else None}


def search_result(record: RecordedLog, until: str, wanted: Range) -> dict[str, Any]:
    """Searches the log and returns the JSON result. It has `found`, or `already_at` if the
    condition held from the start."""
    found = find(record, until, wanted)
    result: dict[str, Any] = {"until": until, "log_from": utc(record.starts[0].at_ms)}
    if isinstance(found, BisectResult):
        return result | {
            "found": True,
            "already_at": None,
            "at": utc(found.at_ms),
            "index": found.index,
            "times": found.times,
            "first_at": utc(found.first_ms),
            "did": [_act_json(act) for act in found.did],
            "before": [_act_json(act) for act in found.before],
            "submitted": [each._asdict() for each in found.arrived],
        }
    since = utc(found.already_ms) if found.already_ms else None
    before = [_act_json(act) for act in found.before]
    if wanted.from_ms > record.starts[0].at_ms:
        result["looked_from"] = utc(round(wanted.from_ms))
    return result | {
        "found": False,
        "already_at": since,
        "before": before,
        "alike": found.similar_names,
    }


def _act_json(act: OperatorAction) -> dict[str, Any]:
    return {
        "at": utc(act.at_ms),
        "by": act.by or None,
        "what": words_of(act),
        "index": act.index or None,
        "action": act.action,
        "target": act.target,
        "before": act.before,
        "after": act.after,
    }


if __name__ == "__main__":
    sys.exit(main())
