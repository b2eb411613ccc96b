"""`python -m cluster.insight.replay`: replays a cluster's log outside the cluster.

Prints JSON. Exit codes: 0 on success; 1 if nothing was found, an incident still reproduces, a
rehearsal failed or the data is unusable; 2 for invalid arguments.
"""

import argparse
import gc
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from cluster.backup import BackupError
from cluster.backup.log_archive import format_utc
from cluster.backup.writable_check import require_writable
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from quorate.system.self_cleaning_temp_folders import LockedTempFolder
from quorate.wire.parsing.timestamp_or_time_of_day import MomentError, parse_past_timestamp

from .anonymize_log import Pseudonymizer
from .bisect import BisectResult, TimeRange, bisect_log
from .condition_language import ConditionError, parse_condition
from .incident_file import default_condition, export_incident, unpack_incident
from .operator_actions import OperatorAction, describe_action
from .recorded_log import IdlePeriod, RecordedLog, open_recorded_log, with_backup, with_idle_end
from .upgrade_rehearsal import DigestMark, rehearse


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one command; returns the exit code."""
    args = _parser().parse_args(argv)
    gc.freeze()
    try:
        with LockedTempFolder("quorate-past-") as folder:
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
    bisect_parser = commands.add_parser(
        "bisect", help="replay the Raft log to find the entry at which a condition became true"
    )
    bisect_parser.set_defaults(run=_bisect)
    bisect_parser.add_argument("--until", required=True)
    export_parser = commands.add_parser(
        "export", help="save the Raft log around a problem to a file, so that it can be replayed"
    )
    export_parser.set_defaults(run=_export)
    export_parser.add_argument(
        "--until",
        help="the problem to record, as a condition such as 'oldest(mail) > 5m'; by default, "
        "the worst problem found",
    )
    export_parser.add_argument("--into", required=True, type=Path)
    export_parser.add_argument("--open", action="store_true")
    run_parser = commands.add_parser(
        "run", help="replay an exported log recording, and check whether its problem still occurs"
    )
    run_parser.set_defaults(run=_run)
    run_parser.add_argument("file", type=Path)
    rehearse_parser = commands.add_parser(
        "rehearse",
        help="before an upgrade, check that this release replays the Raft log with the same "
        "results",
    )
    rehearse_parser.set_defaults(run=_rehearse)
    rehearse_parser.add_argument("data", help="a node's data folder, or backups with their log")
    rehearse_parser.add_argument(
        "--marks",
        default="[]",
        help="the nodes' state digests to compare the replayed state with, as JSON",
    )
    rehearse_parser.add_argument(
        "--state", help="a later backup to compare the replayed state with"
    )
    for each in (bisect_parser, export_parser):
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


def _range(args: argparse.Namespace) -> TimeRange:
    """Validates the condition and returns the requested time range."""
    if args.until is not None:
        parse_condition(args.until)
    from_ms = _parse_time_ms(args.since) if args.since else 0.0
    to_ms = _parse_time_ms(args.to) if args.to else float("inf")
    if from_ms >= to_ms:
        raise MomentError(f"--from {args.since} is not before --to {args.to}")
    return TimeRange(from_ms, to_ms)


def _parse_time_ms(text: str) -> int:
    return round(parse_past_timestamp(text).timestamp() * 1000)


def _open_log(args: argparse.Namespace, time_range: TimeRange, scratch: Path) -> RecordedLog:
    """Opens the log. Raises BackupError if that fails or the log starts after the range."""
    recorded_log = open_recorded_log(args.data, scratch)
    oldest = recorded_log.starts[0].at_ms
    if time_range.to_ms < oldest:
        raise BackupError(
            f"{recorded_log.where} reaches back to {format_utc(oldest)} only, which is after the "
            "requested time range: give a folder of backups with their log"
        )
    return with_idle_end(recorded_log, time_range.to_ms, IdlePeriod(*args.quiet))


def _bisect(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    time_range = _range(args)
    if args.data is None:
        return {}, 0
    recorded_log = _open_log(args, time_range, scratch)
    result = search_result(recorded_log, args.until, time_range)
    return result, int(not result["found"])


def _export(args: argparse.Namespace, scratch: Path) -> tuple[dict[str, Any], int]:
    time_range = _range(args)
    _require_output_path(args.into)
    if args.data is None:
        return {}, 0
    recorded_log = _open_log(args, time_range, scratch)
    masks = None if args.open else Pseudonymizer()
    until = args.until or default_condition(recorded_log, time_range)
    incident = export_incident(recorded_log, until, time_range, args.into, scratch, masks)
    with LockedTempFolder("quorate-past-") as folder:
        result = replay_incident(args.into, folder)
    return {
        "to_file": str(args.into),
        **msgspec.to_builtins(incident),
        "shows_it": _reproduces(result),
        "log_from": format_utc(recorded_log.starts[0].at_ms),
    }, 0


def _require_output_path(file: Path) -> None:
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
    recorded_log = open_recorded_log(args.data, scratch)
    if args.state:
        recorded_log = with_backup(recorded_log, args.state, scratch)
    rehearsal = rehearse(recorded_log, marks)
    result = msgspec.to_builtins(rehearsal)
    result |= {
        "good": rehearsal.is_good,
        "level_known": HIGHEST_LEVEL,
        "at": format_utc(rehearsal.at_ms),
    }
    return result, int(not rehearsal.is_good)


def _reproduces(result: dict[str, Any]) -> bool:
    return bool(result["found"] or result["already_at"])


def replay_incident(file: Path, scratch: Path) -> dict[str, Any]:
    """Replays an incident file and reports whether its condition still occurs with this release,
    which may have fixed it. Raises BackupError."""
    incident, folder = unpack_incident(file, scratch)
    mismatched_indexes: list[int] = []
    recorded_log = open_recorded_log(str(folder), scratch)._replace(
        is_strict=False, differs=mismatched_indexes
    )
    result = search_result(recorded_log, incident.until, TimeRange(0, float("inf")))
    return result | {
        "release": incident.release,
        "differs_from": mismatched_indexes[0] if mismatched_indexes else None,
    }


def search_result(recorded_log: RecordedLog, until: str, time_range: TimeRange) -> dict[str, Any]:
    """Searches the log and returns the JSON result. It has `outcome`, or `already_at` if the
    condition held from the start."""
    outcome = bisect_log(recorded_log, until, time_range)
    result: dict[str, Any] = {"until": until, "log_from": format_utc(recorded_log.starts[0].at_ms)}
    if isinstance(outcome, BisectResult):
        return result | {
            "found": True,
            "already_at": None,
            "at": format_utc(outcome.at_ms),
            "index": outcome.index,
            "times": outcome.times,
            "first_at": format_utc(outcome.first_ms),
            "did": [_action_json(action) for action in outcome.did],
            "before": [_action_json(action) for action in outcome.before],
            "submitted": [each._asdict() for each in outcome.arrived],
        }
    since = format_utc(outcome.already_ms) if outcome.already_ms else None
    before = [_action_json(action) for action in outcome.before]
    if time_range.from_ms > recorded_log.starts[0].at_ms:
        result["looked_from"] = format_utc(round(time_range.from_ms))
    return result | {
        "found": False,
        "already_at": since,
        "before": before,
        "alike": outcome.similar_names,
    }


def _action_json(action: OperatorAction) -> dict[str, Any]:
    return {
        "at": format_utc(action.at_ms),
        "by": action.by or None,
        "what": describe_action(action),
        "index": action.index or None,
        "action": action.action,
        "target": action.target,
        "before": action.before,
        "after": action.after,
    }


if __name__ == "__main__":
    sys.exit(main())
