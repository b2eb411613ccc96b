"""`quorate cluster|workers|stats`: the health of the whole."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from ...errors import Conflict, HistoryAtRisk
from .. import backup
from ..answers import Shown, ask, done, item, plain, rows
from ..options import Commands, UsageError, option, seconds
from ..output import (
    complain,
    print_item,
    print_records,
    print_rows,
    wants_json,
)
from . import upgrade

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...clients.views import ClockCorrectionView

MEMBER_COLUMNS = ("id", "standing", "role", "connected", "match_index", "http")
PEER_COLUMNS = ("id", "skew_seconds", "round_trip_ms", "age_seconds", "refused", "releases")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    ask(verbs, "status", run_status, "members, leader, term")
    transfer = ask(verbs, "transfer", run_transfer, "hand leadership to another node")
    option(
        transfer,
        "--to",
        scope="transfer",
        help="the node to lead; without it the most advanced follower",
    )
    ask(verbs, "members", run_members, "who belongs to the cluster, and who votes")
    add = ask(verbs, "add", run_add, "let a node in and wait until it votes")
    add.add_argument("id", help="host:port under which the other nodes reach it")
    option(add, "--learner", scope="add", action="store_true", help="a copy that never votes")
    remove = ask(verbs, "remove", run_remove, "take a node out for good")
    remove.add_argument("id")
    replace = ask(verbs, "replace", run_replace, "add a node, wait until it votes, remove another")
    replace.add_argument("old", help="the member that goes, running or not")
    replace.add_argument("new", help="the node that comes; start it with --join")
    for parser, what in (
        (add, "how long it may take to catch up"),
        (remove, "how long the others may come no further in fetching its finished jobs"),
        (replace, "how long the new node, and then the history, may come no further"),
    ):
        option(
            parser,
            "--timeout",
            scope="members",
            type=seconds,
            default=60.0,
            help=f"{what}, e.g. 90 or 5m (60)",
        )
    for parser in (remove, replace):
        option(
            parser,
            "--force",
            scope="members",
            action="store_true",
            help="if the others cannot fetch the finished jobs that only it has, lose them",
        )
    upgrade.add(verbs)
    backup.taking(ask(verbs, "backup", backup.run_take, "take a backup of all of it"))
    busy = ask(verbs, "overload", run_overload, "what the leader does less of, as it is busy")
    option(
        busy,
        "--stage",
        scope="overload",
        choices=("auto", "0", "1", "2", "3"),
        help="decide it: 1 holds back priorities 8 to 10, 2 slows queries of finished jobs, too, 3 "
        "refuses new jobs; auto: the leader decides",
    )
    clock = ask(verbs, "clock", run_clock, "the leader's clock, and how far the others' are off")
    option(
        clock,
        "--accept",
        scope="clock",
        action="store_true",
        help="follow the leader's wall clock although it was refused",
    )
    option(
        clock,
        "--correct",
        scope="clock",
        action="store_true",
        help="set the cluster's time, which ran ahead, back to the leader's wall clock",
    )
    option(
        clock,
        "--dry-run",
        scope="clock",
        action="store_true",
        help="with --correct: only say what it would do",
    )


async def run_status(client: Client, args: Namespace) -> Shown:
    """quorate cluster status"""
    view = await client.transport.json("GET", "/v1/cluster")
    return item(view) if wants_json(args) else partial(_print_status, view)


def _print_status(view: Mapping[str, Any], args: Namespace) -> None:
    tables = {name: value for name, value in view.items() if _is_table(value)}
    inner = {name: value for name, value in view.items() if isinstance(value, Mapping)}
    print_item(args, {k: v for k, v in view.items() if k not in tables and k not in inner})
    for name, values in inner.items():
        print(f"\n{name}:")
        print_item(args, values)
    for name, items in tables.items():
        print(f"\n{name}:")
        print_records(items)


def _is_table(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(i, dict) for i in value)


async def run_members(client: Client, args: Namespace) -> Shown:
    """quorate cluster members"""
    found = await client.transport.json("GET", "/v1/cluster/members")
    return rows(found["members"], MEMBER_COLUMNS)


async def run_add(client: Client, args: Namespace) -> Shown:
    """quorate cluster add"""
    try:
        await client.members.add(args.id, learner=args.learner)
    except Conflict as error:
        if error.code != "already_member":
            raise
    standing = "learner"
    if not args.learner:
        found = await client.members.wait_voting(args.id, args.timeout, on_silence=complain)
        standing = found.standing
    return done(f"{args.id} is a {standing}", {"id": args.id, "standing": standing})


async def run_remove(client: Client, args: Namespace) -> Shown:
    """quorate cluster remove"""
    removal = client.members.remove(args.id, timeout=args.timeout, on_risk=UpgradeProgress())
    await _or_by_force(args, client, args.id, removal)
    return done(f"removed {args.id}", {"id": args.id, "removed": True})


async def run_replace(client: Client, args: Namespace) -> Shown:
    """quorate cluster replace"""
    removal = client.members.replace(
        args.old, args.new, args.timeout, on_risk=UpgradeProgress(), on_silence=complain
    )
    await _or_by_force(args, client, args.old, removal)
    return done(f"{args.new} replaces {args.old}", {"added": args.new, "removed": args.old})


async def _or_by_force(
    args: Namespace, client: Client, member_id: str, removal: Awaitable[object]
) -> None:
    """With --force a member goes also when finished jobs are lost with it; says which."""
    try:
        await removal
    except HistoryAtRisk as risk:
        if not args.force:
            raise
        complain(f"removed by force: {risk}")
        await client.members.remove(member_id, force=True)


class UpgradeProgress:
    """Says on stderr what is waited for, and how far it is."""

    def __init__(self) -> None:
        self._entries = self._percent = 0

    def __call__(self, risk: HistoryAtRisk) -> None:
        if not self._entries:
            self._entries = risk.entries
            complain(f"waiting: {risk}")
        percent = 100 * (self._entries - risk.entries) // max(self._entries, 1)
        if percent > self._percent:
            self._percent = percent
            complain(f"the others have fetched {percent} % of it")


async def run_transfer(client: Client, args: Namespace) -> Shown:
    """quorate cluster transfer"""
    answer = await client.transfer_leadership(args.to)
    leader = answer.get("leader") or answer.get("leader_id")
    if isinstance(leader, Mapping):
        leader = leader.get("id") or leader.get("http")
    return done(f"leader is {leader}" if leader else "leadership handed over", answer)


async def run_overload(client: Client, args: Namespace) -> Shown:
    """quorate cluster overload"""
    if args.stage is None:
        return item(await client.overload.get())
    return item(await client.overload.set(None if args.stage == "auto" else int(args.stage)))


async def run_clock(client: Client, args: Namespace) -> Shown:
    """quorate cluster clock"""
    if args.correct:
        return await _correct_clock(client, args)
    if args.dry_run:
        raise UsageError("--dry-run belongs to --correct")
    if args.accept:
        view = plain(await client.clock.accept())
    else:
        level = client.transport.consistency or "leader"
        view = plain(await client.clock.get(consistency=level))
    return item(view) if wants_json(args) else partial(_print_clock, view)


def _print_clock(view: dict[str, Any], args: Namespace) -> None:
    peers = view.pop("peers")
    print_item(args, view)
    if peers:
        print()
        print_rows(args, peers, PEER_COLUMNS)


async def _correct_clock(client: Client, args: Namespace) -> Shown:
    if args.accept:
        raise UsageError("--correct accepts the clock by itself: leave --accept out")
    view = await client.clock.correct(dry_run=args.dry_run)

    def show(args: Namespace) -> None:
        if not wants_json(args):
            print(_correction(view))
        print_item(args, plain(view))

    return show


def _correction(view: ClockCorrectionView) -> str:
    if view.corrected:
        return f"time was set back by {view.ahead_seconds:.0f} s"
    if view.dry_run and view.ahead_seconds:
        return f"time would be set back by {view.ahead_seconds:.0f} s"
    return "nothing to set back: the cluster's time is that of the leader's clock"
