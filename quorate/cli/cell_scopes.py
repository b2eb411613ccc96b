"""Declares which cells each command covers, and runs a command accordingly.

No command covers only some cells in silence. Without `--cell`, a command covers all cells, finds
its cell by a name or an id, or names the cells that it has left out.
"""

from __future__ import annotations

import io
import os
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from .options import UsageError, client_from, use_cell, with_client
from .output import complain, wants_json

if TYPE_CHECKING:
    from ..clients.client import Client
    from .command_helpers import Printer

Run = Callable[[Namespace], int | None]

LOOKUP_SECONDS = 3.0


class Scope(Enum):
    OWN = auto()  # It needs no cluster, or chooses and reports its cell by itself.
    SHARED = auto()  # It concerns the directory, which all cells share.
    NAMED = auto()  # A name or an id in its arguments leads to the only cell that it concerns.
    ALL = auto()  # It runs in every cell at once. It must use `add_client_command`.
    STAGED = auto()  # It covers every cell by itself, with `covered_cells` and `run_in_cells`.
    EACH = auto()  # It covers one cell. `--cell all` repeats it in every cell.
    ONE = auto()  # It covers one cell, and its files or node addresses cannot serve a second.


# Each line has a command and its subcommands. "." stands for the command without a subcommand.
_DECLARED = {
    Scope.OWN: """
        dev .
        node .
        worker .
        backup verify list restore
        cells confirm
        cluster keygen
        incident run
        outbox create sql relay list retry
        schedules preview
        tls ca cert show
    """,
    Scope.SHARED: """
        access init status list create rotate login sign-on revoke
        cells list add remove place split shard tenants stranded
    """,
    Scope.NAMED: """
        submit .
        why .
        access quotas encrypt delete
        alerts acknowledge
        checkins show set command delete
        dlq show
        events send on off
        hooks show set deliveries replay delete
        jobs show logs timeline why steps change
        locks release resize
        messages send request list state
        questions show answer
        schedules show pause resume trigger runs timeline delete create apply change next diff
        schedules backfill rerun backfills stop-backfill dates import skip
        workflows show cancel retry pause resume rerun mark
    """,
    Scope.STAGED: """
        problems .
        apps plan deploy promote
        cluster scrub
    """,
    Scope.ALL: """
        apps list show retire pin unpin delete
        queues pause resume
        tasks pause resume
    """,
    Scope.EACH: """
        bisect .
        forecast .
        rehearse .
        report .
        scaling .
        stats .
        undo .
        access tenants
        alerts list incidents set delete
        audit list deleted verify
        calendars list show create add remove import delete
        channels list set test delete
        checkins list
        cluster status transfer members switchover lease upgrade overload clock reload
        dlq list groups replay purge
        drill failover switchover worker-loss backup abort
        events rules
        hooks list
        jobs list cancel retry check-replay clone erase erasures
        limits list set delete pause resume breaker
        locks list
        messages undelivered
        questions list
        queues list show limit purge share stick order
        schedules list prune
        secrets list set bind delete
        tasks list show forget limit breaker
        templates list show history diff plan apply import rollback tag untag run curl share delete
        workers list releases drain release
        workflows list erase
    """,
    Scope.ONE: """
        mcp .
        audit export
        backup take
        cluster add remove replace failover lost backup
        debug bundle
        drill region-failover dr
        incident export
        scaling run
        templates export
    """,
}
SCOPES = {
    f"{group} {verb}".removesuffix(" ."): scope
    for scope, lines in _DECLARED.items()
    for group, *verbs in map(str.split, lines.strip().splitlines())
    for verb in verbs
}
# These operate the cluster of the node that they call. All other commands default to `home`.
_OF_THE_NODE = ("cluster", "backup", "debug", "drill")
_OF_QUEUES = ("jobs", "dlq", "queues", "undo", "workers")
_NEVER_END = ("mcp", "scaling run")


class _Cells(NamedTuple):
    contacted: str = ""
    names: Sequence[str] = ()


def command_name(args: Namespace) -> str:
    return str(getattr(args, "prog", "")).partition(" ")[2]


def _group(args: Namespace) -> str:
    return command_name(args).partition(" ")[0]


def run_in_scope(command: Run, args: Namespace) -> int:
    """Runs a command in the cells that it covers, and returns its exit code."""
    scope = SCOPES.get(command_name(args), Scope.EACH)  # Other packages can add commands.
    return run_with_scope(scope, command, args)


def run_with_scope(scope: Scope, command: Run, args: Namespace) -> int:
    """Like `run_in_scope`, for a command whose scope depends on its options."""
    name, cell = command_name(args), use_cell(args)
    if scope is Scope.STAGED:
        return command(args) or 0
    if cell == "all":
        return _run_with_all(command, args, scope)
    if (
        cell
        or not _has_key()
        or scope in (Scope.OWN, Scope.SHARED, Scope.NAMED)
        or (_is_narrowed(args) and not _sole_queue(args))
    ):
        return command(args) or 0
    if scope is Scope.ALL:
        names = with_client(args, _look_up).names
        return _run_at_once(names, args) if len(names) > 1 else command(args) or 0
    if name in _NEVER_END:
        _name_omitted_cells(args, scope)
    code = command(args) or 0
    if name not in _NEVER_END:
        _name_omitted_cells(args, scope)
    return code


def _has_key() -> bool:
    """Cells need an API key."""
    return bool(os.environ.get("QUORATE_KEY") or os.environ.get("QUORATE_KEY_FILE"))


def covered_cells(args: Namespace, *, may_be_stale: bool = False) -> Sequence[str]:
    """Returns all cells, or nothing if there is only one, or `--cell` or the key chooses one.
    With `may_be_stale`, a node without a leader can name the cells."""
    if (cell := use_cell(args)) == "all":
        with in_cell(""):
            return with_client(args, partial(_all_names, may_be_stale=may_be_stale))
    look_up = partial(_look_up, may_be_stale=may_be_stale)
    names = with_client(args, look_up).names if _has_key() and not cell else ()
    return names if len(names) > 1 else ()


def contacted_cell(args: Namespace) -> str:
    """Returns the cell of the node that a command calls."""
    return with_client(args, _look_up).contacted


def run_in_cells(cells: Sequence[str], command: Run, args: Namespace) -> int:
    """Runs a command in each of the `covered_cells`, or once if there are none."""
    return _run_in(cells, command, args) if cells else command(args) or 0


def _is_narrowed(args: Namespace) -> bool:
    """Returns whether ids or a queue confine the command to the cell that holds them."""
    group, values = _group(args), vars(args)
    if group in ("apps", "queues") and SCOPES.get(command_name(args)) is Scope.ALL:
        name = values.get("name") or ""  # Without a tenant's prefix, every cell can have it.
        return "." in name and "*" not in name
    if group not in _OF_QUEUES:
        return command_name(args) == "audit verify" and bool(args.file)
    return bool(values.get("ids") or values.get("id") or _sole_queue(args))


def _sole_queue(args: Namespace) -> str:
    """Returns the queue if only its name confines the command. Shards may divide that queue."""
    group, values = _group(args), vars(args)
    if group not in _OF_QUEUES or SCOPES.get(command_name(args)) is Scope.ALL:
        return ""
    queue = values.get("name" if group == "queues" else "queue") or ""
    return "" if values.get("ids") or values.get("id") or "*" in queue else str(queue)


async def _look_up(client: Client, *, may_be_stale: bool = False) -> _Cells:
    """Finds the cells. There are none for a tenant's key, or for a key that ends with `@cell`."""
    from ..wire.cluster import OWN_CELL_HEADER
    from ..wire.cluster_identity import ALL_CELLS_HEADER

    if client.transport.credentials.cell:
        return _Cells()
    headers = await _access_headers(client, may_be_stale=may_be_stale)
    names = headers.get(ALL_CELLS_HEADER, "").split(",")
    return _Cells(headers.get(OWN_CELL_HEADER, ""), [*filter(None, names)])


async def _access_headers(client: Client, *, may_be_stale: bool) -> Mapping[str, str]:
    """Reads `/v1/access`, whose headers name the cells. The leader's answer is preferred, unless
    the user has asked for stale reads."""
    import asyncio

    from ..errors import Unavailable

    wants_stale = client.transport.consistency == "stale"
    client.transport.consistency = None
    read = partial(client.transport.request, "GET", "/v1/access")
    if may_be_stale and not wants_stale:
        with suppress(Unavailable, TimeoutError):
            return (await asyncio.wait_for(read(), LOOKUP_SECONDS)).headers
    if may_be_stale or wants_stale:
        return (await read(params={"consistency": "stale"})).headers
    return (await read()).headers


def _name_omitted_cells(args: Namespace, scope: Scope) -> None:
    import asyncio

    from ..errors import QuorateError

    try:
        cells = with_client(args, lambda client: asyncio.wait_for(_look_up(client), LOOKUP_SECONDS))
    except (QuorateError, TimeoutError):
        return  # The command's own result stands.
    if len(cells.names) < 2 or _changes_shard_key(args):
        return
    if (queue := _sole_queue(args)) and not _may_be_sharded(args, queue):
        return
    advice = "--cell NAME or --cell all" if scope is Scope.EACH else "--cell NAME"
    subject = getattr(args, "key" if _group(args) == "limits" else "name", None) or ""
    if "." in subject and _group(args) not in ("jobs", "dlq", "tasks", "calendars"):
        text = f"only one of the cells {', '.join(cells.names)}"  # It may be a tenant's name.
    else:
        covered = cells.contacted if _group(args) in _OF_THE_NODE else "home"
        omitted = ", ".join(each for each in cells.names if each != covered)
        text = f"only the cell {covered}, and not {omitted}"
    complain(f"this command covers {text}: choose with {advice}")


def _may_be_sharded(args: Namespace, queue: str) -> bool:
    from ..clients.shard_router import ShardRouter
    from ..errors import QuorateError

    async def ask(client: Client) -> bool:
        router = ShardRouter(client.transport)
        has_map = (await router.current_map()).key is not None
        return has_map and not await router.is_of_tenant(queue)

    try:
        return with_client(args, ask)
    except QuorateError:
        return False


def _changes_shard_key(args: Namespace) -> bool:
    """A node applies such a change of a limit in all cells."""
    from ..errors import QuorateError

    is_change = _group(args) == "limits" and command_name(args) != "limits list"
    if not (is_change and getattr(args, "key", None)):
        return False
    try:
        shards = with_client(args, lambda client: client.cells.shard_map())
    except QuorateError:
        return False
    return bool(shards.key == args.key)


def _run_with_all(command: Run, args: Namespace, scope: Scope) -> int:
    if scope in (Scope.OWN, Scope.ONE):
        advice = ", each time with its own files and addresses" if scope is Scope.ONE else ""
        raise UsageError(
            f"`quorate {command_name(args)}` cannot run in all cells. Run it with --cell NAME for "
            f"each cell{advice}."
        )
    with in_cell(""):
        if scope is Scope.SHARED:
            return command(args) or 0
        names = with_client(args, _all_names)
    return _run_at_once(names, args) if scope is Scope.ALL else _run_in(names, command, args)


async def _all_names(client: Client, *, may_be_stale: bool = False) -> list[str]:
    if cell := client.transport.credentials.cell:
        raise UsageError(f"--cell all needs an API key without `@{cell}` at its end.")
    if may_be_stale:
        client.transport.consistency = "stale"
    return [cell.name for cell in await client.cells.list()]


def _run_at_once(cells: Sequence[str], args: Namespace) -> int:
    """Like `_run_in`, but a cell that is down does not delay the requests to the others."""
    import asyncio

    from ..errors import NotFound

    unconcerned = set[str]()

    async def send(cell: str) -> Printer:
        with in_cell(cell):
            client = client_from(args)
        async with client:
            try:
                show: Printer = await args.client_handler(client, args)
            except NotFound:
                if await lacks_application(client, args):
                    unconcerned.add(cell)
                raise
            return show

    async def send_all() -> list[Printer | BaseException]:
        return await asyncio.gather(*map(send, cells), return_exceptions=True)

    by_cell = dict(zip(cells, asyncio.run(send_all()), strict=True))
    found = {cell: each for cell, each in by_cell.items() if cell not in unconcerned}
    by_cell = found or by_cell
    outcomes = iter(by_cell.values())

    def report(args: Namespace) -> None:
        if isinstance(outcome := next(outcomes), BaseException):
            raise outcome
        outcome(args)

    return _run_in([*by_cell], report, args)


async def lacks_application(client: Client, args: Namespace) -> bool:
    """Returns whether the command concerns an application that does not run in this cell."""
    if _group(args) != "apps" or "name" not in args:
        return False
    return all(app.name != args.name for app in await client.apps.list())


def _run_in(cells: Sequence[str], command: Run, args: Namespace) -> int:
    """Runs a command in one cell after another. A cell that fails does not stop the others, but the
    exit code is then 1."""
    from ..errors import QuorateError

    code, stdin = 0, sys.stdin
    reads_secret = command_name(args) == "secrets set" and args.file is None
    reads_input = (reads_secret or "-" in vars(args).values()) and not stdin.isatty()
    data = stdin.buffer.read() if reads_input else None
    for cell in cells:
        print(f"== {cell}", file=sys.stderr if wants_json(args) else sys.stdout, flush=True)
        if data is not None:
            sys.stdin = io.TextIOWrapper(io.BytesIO(data), stdin.encoding)
        try:
            with in_cell(cell):
                code = max(code, command(args) or 0)
        except QuorateError as error:
            complain(f"{cell}: {error}")
            code = max(code, 1)
        finally:
            sys.stdin = stdin
    return code


@contextmanager
def in_cell(cell: str) -> Iterator[None]:
    """Directs the clients that are created in this block to a cell."""
    before, os.environ["QUORATE_CELL"] = os.environ.get("QUORATE_CELL", ""), cell
    try:
        yield
    finally:
        os.environ["QUORATE_CELL"] = before
