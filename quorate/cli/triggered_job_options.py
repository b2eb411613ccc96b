"""The options that describe the jobs started by event rules and webhooks."""

from argparse import ArgumentParser, Namespace
from typing import Any

lazy import msgspec

from ..wire import decoders
from .options import UsageError, option, parse_json_arg, parse_pairs
lazy from ..wire.triggered_jobs import PAYLOAD_IS_EVENT, StartedRequest


def add_triggered_job_flags(parser: ArgumentParser, scope: str) -> None:
    option(
        parser,
        "--queue",
        scope=scope,
        help="the queue of the started jobs (default: the task's queue, or the queue named "
        "`default`)",
    )
    option(
        parser,
        "--key",
        scope=scope,
        metavar="FIELD",
        help="a field of the event or webhook body, e.g. customer; jobs with the same value "
        "run one after another, in order",
    )
    parser.add_argument(
        "--metadata-from",
        action="append",
        metavar="NAME=FIELD",
        help="give each job metadata from a field of the body, e.g. user=customer; may be repeated",
    )
    option(
        parser,
        "--job",
        scope=scope,
        type=parse_json_arg,
        default={},
        metavar="JSON",
        help='further options of the started jobs, e.g. {"max_retries": 9}',
    )


def triggered_job_from_args(args: Namespace) -> StartedRequest:
    """Builds the job description from the flags. Raises UsageError if they are invalid."""

    if not isinstance(args.job, dict):
        raise UsageError('--job takes an object, such as {"max_retries": 9}')
    if args.job.keys() & {"payload", "command"}:
        raise UsageError(f"the value of --job is invalid: {PAYLOAD_IS_EVENT}")
    fields: dict[str, Any] = {**args.job, "name": args.task}
    if args.queue is not None:
        fields.setdefault("queue", args.queue)
    if args.key is not None:
        fields["key"] = args.key if args.key.startswith("/") else f"/{args.key}"
    if pairs := parse_pairs(args.metadata_from, "--metadata-from", "user=customer"):
        fields["metadata_from"] = {
            name: field if field.startswith("/") else f"/{field}" for name, field in pairs.items()
        }
    try:
        # Go through JSON, because `convert` cannot build the raw payload of a follow-up job.
        return decoders.decode(msgspec.json.encode(fields), type=StartedRequest)
    except msgspec.ValidationError as error:
        raise UsageError(f"the value of --job is invalid: {error}") from None
