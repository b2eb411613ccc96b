"""The jobs that events and deliveries start, as options say them."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING, Any

from .options import UsageError, json_value, option

if TYPE_CHECKING:
    from ..wire.started import StartedRequest


def add_started(parser: ArgumentParser, scope: str) -> None:
    option(parser, "--queue", scope=scope, help="of its jobs (as the task declares, or default)")
    option(
        parser, "--key", scope=scope, metavar="FIELD",
        help="whose it is, as customer: jobs of one key begin in their order",
    )  # fmt: skip
    option(
        parser, "--job", scope=scope, type=json_value, default={}, metavar="JSON",
        help='more options of its jobs, as {"max_retries": 9}',
    )  # fmt: skip


def started(args: Namespace) -> StartedRequest:
    """Raises UsageError."""
    import msgspec

    from ..wire.started import TOLD, StartedRequest

    if not isinstance(args.job, dict):
        raise UsageError('--job takes an object, as {"max_retries": 9}')
    if args.job.keys() & {"payload", "command"}:
        raise UsageError(f"--job: {TOLD}")
    said: dict[str, Any] = {**args.job, "name": args.task}
    if args.queue is not None:
        said.setdefault("queue", args.queue)
    if args.key is not None:
        said["key"] = args.key if args.key.startswith("/") else f"/{args.key}"
    try:
        # Through JSON, because `convert` cannot make the raw payload of a follow-up job.
        return msgspec.json.decode(msgspec.json.encode(said), type=StartedRequest)
    except msgspec.ValidationError as error:
        raise UsageError(f"--job: {error}") from None
