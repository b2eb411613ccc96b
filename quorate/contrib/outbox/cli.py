"""`quorate outbox`: create the outbox table, run a relay, and inspect or retry its jobs."""

import argparse
import os
from contextlib import closing
from typing import Any

from ...extend import Subcommands, UsageError, complain, option, print_done, print_rows
from ...wire.parsing.env_value_cleanup import strip_quotes
lazy from .database_drivers import Database
lazy from .row_claims import RowClaimer

ADDRESS = "QUORATE_OUTBOX"  # Also read by `quorate worker --outbox`.
COLUMNS = ("id", "name", "queue", "status", "age_seconds", "error")


def add(group: argparse.ArgumentParser) -> None:
    """Adds the subcommands to the parser."""
    subcommands = Subcommands(group)
    create = subcommands.add(
        "create", run_create, "create the outbox table in a database", ["--json"]
    )
    sql = subcommands.add(
        "sql", run_sql, "print the SQL that creates the table, for a migration", []
    )
    sql.add_argument(
        "dialect",
        choices=("postgresql", "mysql", "sqlite"),
        help="the database's SQL dialect; use mysql for MariaDB",
    )
    relay = subcommands.add(
        "relay",
        run_relay,
        "run a relay, which submits committed jobs to the cluster",
        ["--nodes", "--key-file"],
    )
    listing = subcommands.add(
        "list", run_list, "list refused jobs with their reasons, then waiting jobs", ["--json"]
    )
    option(
        listing,
        "--limit",
        scope="outbox",
        type=int,
        default=100,
        help="the maximum number of outbox jobs to list (default: 100)",
    )
    retry = subcommands.add("retry", run_retry, "retry jobs that the cluster refused", ["--json"])
    for parser in (create, relay, listing, retry):
        parser.add_argument(
            "database",
            nargs="?",
            help=(
                "a database URL such as postgresql://host/shop, or a Django database alias "
                f"[{ADDRESS}]"
            ),
        )
    retry.add_argument(
        "ids",
        nargs="*",
        help="the outbox rows to retry, by the ids that `list` shows (default: all refused jobs)",
    )


def _address(args: argparse.Namespace) -> str:
    from ... import extend

    address = args.database or strip_quotes(os.environ.get(ADDRESS, ""))
    if not address:
        raise UsageError(
            f"name the database that has the outbox table, as an argument or in {ADDRESS}"
        )
    if "://" not in address:
        extend.set_up_django()
    return str(address)


def _database(args: argparse.Namespace, *, creates: bool = False) -> Database:
    from .database_drivers import database_at

    try:
        return database_at(_address(args), creates=creates)
    except ValueError as error:
        raise UsageError(str(error)) from None


def _claims(args: argparse.Namespace) -> RowClaimer:
    from .row_claims import RowClaimer

    return RowClaimer(_database(args))


def run_create(args: argparse.Namespace) -> None:
    """Runs `quorate outbox create`."""
    from .table import create_table

    database = _database(args, creates=True)
    is_new = create_table(database)
    text = "created the table" if is_new else "the table already exists"
    print_done(args, f"{text}: {database.shown}", {"database": database.shown, "is_new": is_new})


def run_sql(args: argparse.Namespace) -> None:
    """Runs `quorate outbox sql`."""
    from .table import table_sql

    print(table_sql(args.dialect), end="")


def run_relay(args: argparse.Namespace) -> None:
    """Runs `quorate outbox relay`."""
    import asyncio

    from ...extend import configure_logging, on_stop_signal
    from . import Relay

    configure_logging("INFO", is_json=False)
    address = _address(args)

    async def main() -> None:
        try:
            relay = Relay(address, nodes=getattr(args, "nodes", None))
        except ValueError as error:
            raise UsageError(str(error)) from None
        remove_handlers = on_stop_signal(relay.stop, relay.stop)
        try:
            await relay.run()
        finally:
            remove_handlers()

    asyncio.run(main())


def run_list(args: argparse.Namespace) -> None:
    """Runs `quorate outbox list`."""
    rows: list[dict[str, Any]] = []
    with closing(_claims(args)) as claims:
        for row_id, job, age_seconds, status, error in claims.listing(args.limit):
            fields = _fields_of(job)
            queue = fields.get("queue", "default")
            job_columns = {"id": row_id, "name": fields.get("name"), "queue": queue}
            status_columns = {
                "status": status,
                "age_seconds": round(float(age_seconds), 1),
                "error": error,
            }
            rows.append({**job_columns, **status_columns, "job": fields or job})
        count, oldest_seconds = claims.backlog() if len(rows) == args.limit else ("", 0.0)
    print_rows(args, rows, COLUMNS)
    if count:
        complain(
            f"the list was cut at --limit; {count} jobs wait, the oldest for {oldest_seconds:.0f} s"
        )


def _fields_of(job: str) -> dict[str, Any]:
    """Returns the fields of a job, or an empty dict if the row is not a JSON object."""
    import msgspec

    try:
        return msgspec.json.decode(job, type=dict[str, Any])
    except msgspec.MsgspecError:
        return {}


def run_retry(args: argparse.Namespace) -> None:
    """Runs `quorate outbox retry`."""
    if args.database and args.database.isdecimal():  # the database is in the environment
        args.ids, args.database = [args.database, *args.ids], None
    if not all(each.isdecimal() for each in args.ids):
        raise UsageError(
            "give the database first, then numeric row ids as `quorate outbox list` shows them"
        )
    with closing(_claims(args)) as claims:
        count = claims.retry([*map(int, args.ids)])
    print_done(args, f"{count} jobs will be retried", {"count": count})
