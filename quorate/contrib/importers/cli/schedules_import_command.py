"""The flags of `quorate schedules import`. The work is in `import_runner`, which is loaded
lazily."""

from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from ....extend import command, option, with_client

# Converts the parsed flags of a schedule to the fields of the API.
FieldsOf = Callable[[Namespace], dict[str, Any]]


def add(
    parser: ArgumentParser, overrides: Iterable[tuple[str, Mapping[str, Any]]], fields_of: FieldsOf
) -> None:
    """Adds the options of `quorate schedules import` to the parser. `overrides` are the flags of
    `schedules create` that apply to every imported schedule.
    """
    command(parser, partial(run_import, fields_of))
    parser.add_argument(
        "files",
        nargs="+",
        metavar="FILE",
        help=(
            "where to read the schedules: a file, a directory, - for stdin, a database URL, or "
            "module:name"
        ),
    )
    scope = "import"
    option(
        parser,
        "--dry-run",
        scope=scope,
        action="store_true",
        help="show the plan and change nothing",
    )
    option(
        parser,
        "--timezone",
        scope=scope,
        help="the time zone of entries that name none (default: UTC; crontabs: local)",
    )
    option(
        parser,
        "--source",
        scope=scope,
        help=(
            "a name for the imported file, so that importing it again updates the same schedules "
            "(default: host and path)"
        ),
    )
    option(
        parser,
        "--prune",
        scope=scope,
        action="store_true",
        help="delete schedules whose entry is gone, instead of pausing them",
    )
    option(
        parser,
        "--replace",
        scope=scope,
        action="store_true",
        help="import even if none of the previously imported entries is left in the "
        "source, and stop their schedules",
    )
    option(
        parser,
        "--skip-invalid",
        scope=scope,
        action="store_true",
        help="import the valid entries even if others are refused; exits with 1",
    )
    option(
        parser,
        "--user-column",
        scope=scope,
        choices=("yes", "no"),
        help="whether a crontab names a user before each command",
    )
    option(
        parser,
        "--any-user",
        scope=scope,
        action="store_true",
        help="let any worker run a crontab line, regardless of its user",
    )
    option(
        parser,
        "--run-on",
        scope=scope,
        choices=("kubernetes", "worker"),
        help="run a CronJob as a Kubernetes Job (default), or its command directly on a worker",
    )
    option(
        parser,
        "--notify",
        scope=scope,
        help="alert channel for failures of entries whose source sends mail (MAILTO)",
    )
    option(
        parser,
        "--encoding",
        scope=scope,
        help="the files' encoding if it is not Unicode, e.g. windows-1252",
    )
    for flag, flag_options in overrides:
        option(parser, flag, scope=scope, **flag_options)


def run_import(fields_of: FieldsOf, args: Namespace) -> int:
    """Runs `quorate schedules import`."""
    from .import_runner import import_all
    from .read_sources import read_import_sources

    import_sources = read_import_sources(args)
    options = fields_of(args)
    if "timezone" in options:
        del options["timezone"]  # It applies only to entries without a time zone.
    return with_client(args, lambda client: import_all(client, args, import_sources, options))
