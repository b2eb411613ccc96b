"""`quorate events ...`: tell what has happened, and say which jobs begin by that."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from ..errors import NotFound
from .answers import Shown, ask, done, rows
from .options import Commands, UsageError, json_value, leaf, option, with_client
from .output import print_done
from .started import add_started, started

if TYPE_CHECKING:
    from ..clients.client import Client

COLUMNS = ("name", "event", "job", "when")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    send = leaf(verbs, "send", run_send, "send an event to all steps and rules that wait for it")
    send.add_argument("name", help="as the steps name it: payment:42")
    option(send, "--payload", scope="events", help="JSON that these steps return, or - to read it")
    option(send, "--ttl", scope="events", help="how long it is kept for later steps (1d)")
    start = ask(verbs, "on", run_on, "have each event of a name start a job")
    start.add_argument("event", help="a name, or the beginning of names: payment:*")
    start.add_argument("task", help="it gets `event`, the name, and `body`, what was sent")
    option(start, "--id", scope="events", help="of the rule (the task's name)")
    option(
        start, "--when", scope="events", action="append", metavar="FIELD=JSON",
        help="only if the event says so: currency=EUR, /total=5; may be repeated",
    )  # fmt: skip
    add_started(start, "events")
    option(
        start,
        "--past",
        scope="events",
        action="store_true",
        help="also by the last 1,000 still kept",
    )
    ask(verbs, "rules", run_rules, "list which events start which jobs")
    stop = ask(verbs, "off", run_off, "delete a rule")
    stop.add_argument("id")


async def run_on(client: Client, args: argparse.Namespace) -> Shown:
    """quorate events on"""
    import msgspec

    from ..wire.workflows import WhenRequest

    try:
        when = msgspec.convert([_condition(text) for text in args.when or ()], list[WhenRequest])
    except msgspec.ValidationError as error:
        raise UsageError(f"--when: {error}") from None
    job = started(args)
    if args.id is None:
        await _require_same(client, args.task, args.event)
    view = await client.rules.set(args.id or args.task, args.event, job, when, past=args.past)
    return done(f"events {view.event} start task {args.task}", view)


async def _require_same(client: Client, name: str, event: str) -> None:
    """Whoever names another event for the same task wants both."""
    try:
        old = await client.rules.get(name)
    except NotFound:
        return
    if old.event != event:
        raise UsageError(
            f"rule {name} starts this task by events {old.event}: give this one an --id of its own,"
            f" or say --id {name} to replace it"
        )


def _condition(text: str) -> dict[str, Any]:
    """`total=5` or `currency=EUR`."""
    import msgspec

    name, equals, value = text.partition("=")
    if not (name and equals):
        raise UsageError(f"--when takes FIELD=JSON, not {text!r}")
    try:
        plain = msgspec.json.decode(value)
    except msgspec.DecodeError:
        plain = value
    return {"op": "==", "value": plain, "pointer": name if name.startswith("/") else f"/{name}"}


async def run_rules(client: Client, args: argparse.Namespace) -> Shown:
    """quorate events rules"""
    return rows(await client.rules.list(), COLUMNS)


async def run_off(client: Client, args: argparse.Namespace) -> Shown:
    """quorate events off"""
    await client.rules.delete(args.id)
    return done(f"rule {args.id} is deleted", {"id": args.id, "deleted": True})


def run_send(args: argparse.Namespace) -> int:
    """quorate events send"""
    import msgspec

    payload = msgspec.UNSET if args.payload is None else json_value(args.payload)
    sent = with_client(args, lambda client: client.events.send(args.name, payload, ttl=args.ttl))
    told = f"event {sent.name} reached {sent.delivered} steps and started {len(sent.job_ids)} jobs"
    said = {"name": sent.name, "delivered": sent.delivered, "job_ids": sent.job_ids}
    print_done(args, told, said)
    return 0
