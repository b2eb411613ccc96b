"""Command-line options that can also be environment variables, and what all commands share."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Container, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ..wire.parsing.durations import parse_duration
from ..wire.parsing.switches import parse_switch
from ..wire.parsing.variables import bare

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..clients.transport import Consistency

T = TypeVar("T")
LEVELS: tuple[Consistency, ...] = ("stale", "leader", "linearizable")


def seconds(text: str) -> float:
    """The type of a flag that takes a duration: 30, 30s or 5min."""
    try:
        found = parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 0 <= found < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r} must be finite and not negative")
    return found


def size(text: str) -> int:
    """The type of a flag that takes bytes: 500MB."""
    from ..wire.parsing.sizes import parse_size

    try:
        return round(parse_size(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def moment(text: str) -> str:
    """The type of a flag that takes a time, in every spelling that is clear; in RFC 3339 then."""
    from ..clients.durations import to_rfc3339

    try:
        return to_rfc3339(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


COMMON: dict[str, dict[str, Any]] = {
    "--nodes": {"help": "node URLs, separated by commas [QUORATE_NODES]"},
    "--key-file": {
        "help": "file with the key, where the cluster asks for one; or the key itself in "
        "QUORATE_KEY [QUORATE_KEY_FILE]"
    },
    "--json": {
        "action": argparse.BooleanOptionalAction,
        "help": "print JSON lines, or with --no-json tables and text; without either, JSON is "
        "printed when stdout is not a terminal [QUORATE_JSON=1 or 0]",
    },
    "--consistency": {
        "choices": LEVELS,
        "help": "how fresh what is read must be: what the asked node has, what the leader has (the "
        "default but for `cluster status`), or all that was acknowledged [QUORATE_CONSISTENCY]",
    },
    "--retry-seconds": {
        "type": seconds,
        "help": "how long to go on while no node can answer (10) [QUORATE_RETRY_SECONDS]",
    },
}


class UsageError(Exception):
    """The command line makes no sense; exit code 2."""


class FromVariable(str):
    """An item that a variable has set, and a flag may set otherwise."""

    __slots__ = ()


class Commands(Protocol):
    """What argparse's add_subparsers returns."""

    def add_parser(self, name: str, **kwargs: Any) -> argparse.ArgumentParser: ...


class LateParser(argparse.ArgumentParser):
    """A command that declares its options and verbs when somebody asks for them, so that nobody
    waits for what others import."""

    declare: Callable[[argparse.ArgumentParser], None] | None = None

    def _complete(self) -> None:
        declare, self.declare = self.declare, None
        if declare is not None:
            declare(self)

    def parse_known_args(self, *args: Any, **kwargs: Any) -> Any:
        self._complete()
        found, unknown = super().parse_known_args(*args, **kwargs)
        return found, self._join(found, unknown)

    def _join(self, found: argparse.Namespace, unknown: list[str]) -> list[str]:
        """What is still unknown. argparse forgets the rest of a list, such as ids, where an option
        stands before it."""
        lists = [each for each in self._get_positional_actions()[-1:] if each.nargs in ("*", "+")]
        if not (unknown and lists) or any(text.startswith("-") for text in unknown):
            return unknown
        last = lists[0]
        setattr(found, last.dest, [*(getattr(found, last.dest) or ()), *unknown])
        return []

    def format_help(self) -> str:
        self._complete()
        return super().format_help()


def variable(flag: str, scope: str = "") -> str:
    """--grace-seconds -> QUORATE_GRACE_SECONDS; --queue of scope "submit" ->
    QUORATE_SUBMIT_QUEUE"""
    words = flag.lstrip("-").replace("-", "_").upper()
    return f"QUORATE_{scope.upper()}_{words}" if scope else f"QUORATE_{words}"


def option(
    parser: argparse.ArgumentParser, flag: str, *, scope: str = "", short: str = "", **kwargs: Any
) -> None:
    """Adds a flag whose default comes from its variable; argparse converts and checks it alike.

    A `scope` keeps variables apart that mean different things: a QUORATE_NAME for a node must not
    filter what `jobs list` shows."""
    name = variable(flag, scope)
    value = os.environ.get(name, "")
    if flag != "--payload":  # where quotes are a part of the value
        value = bare(value)
    if value:
        is_list = kwargs.get("action") == "append"
        kwargs["default"] = [*map(FromVariable, value.split(","))] if is_list else value
    kwargs["help"] = f"{kwargs.get('help', '')} [{name}]"
    action = parser.add_argument(*filter(None, (short, flag)), **kwargs)
    if kwargs.get("action") == "store_true":
        action.type = partial(_switch, name)  # argparse converts only the default of such a flag


def switch_variable(name: str) -> bool | None:
    """Whether a variable says yes or no; None if it is not set. UsageError for any other value."""
    value = bare(os.environ.get(name, ""))
    try:
        return parse_switch(value) if value else None
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None


def _switch(name: str, value: str) -> bool:
    try:
        return parse_switch(value)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{name}: {error}") from None


def common_options(parser: argparse.ArgumentParser, heeded: Container[str] = COMMON) -> None:
    """Allowed before and after every command; its help shows those that it heeds."""
    group = parser.add_argument_group("anywhere")
    for flag, how in COMMON.items():
        shown = how if flag in heeded else {**how, "help": argparse.SUPPRESS}
        # A subparser's default must not overwrite what stood before it.
        group.add_argument(flag, default=argparse.SUPPRESS, **shown)


def use_key_file(args: argparse.Namespace) -> None:
    """What stands on the command line goes before the environment, also for processes that this
    one starts."""
    file = getattr(args, "key_file", None)
    if file is not None:
        os.environ.pop("QUORATE_KEY", None)
        os.environ["QUORATE_KEY_FILE"] = file


def command(
    parser: argparse.ArgumentParser,
    run: Callable[[argparse.Namespace], int | None],
    heeds: Container[str] = COMMON,
) -> argparse.ArgumentParser:
    """Makes it do something; `heeds` are the common options that matter to it."""
    common_options(parser, heeds)
    parser.set_defaults(run=run)
    return parser


def verbs_of(parser: argparse.ArgumentParser) -> Commands:
    """Where the verbs of a noun are declared; alone it prints its help."""
    parser.set_defaults(parser=parser)
    verbs: Commands = parser.add_subparsers(title="verbs", metavar="VERB")
    return verbs


def leaf(
    verbs: Commands,
    name: str,
    run: Callable[[argparse.Namespace], int | None],
    help: str,
    heeds: Container[str] = COMMON,
) -> argparse.ArgumentParser:
    """A verb that does something."""
    return command(verbs.add_parser(name, help=help, description=help), run, heeds)


def with_client(args: argparse.Namespace, work: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
    """Runs `work(client)` to its end."""
    import asyncio

    from ..clients.client import Client

    retry_s = getattr(args, "retry_seconds", None)
    if retry_s is None:
        try:
            retry_s = seconds(bare(os.environ.get("QUORATE_RETRY_SECONDS", "")) or "10")
        except argparse.ArgumentTypeError as error:
            raise UsageError(f"QUORATE_RETRY_SECONDS: {error}") from None

    level = getattr(args, "consistency", None) or bare(os.environ.get("QUORATE_CONSISTENCY", ""))
    level = level or None
    if level not in (None, *LEVELS):
        raise UsageError(f"QUORATE_CONSISTENCY must be one of {', '.join(LEVELS)}")

    async def main() -> T:
        try:
            nodes = getattr(args, "nodes", None)
            client = Client(nodes, retry_seconds=retry_s, consistency=level)
        except ValueError as error:
            raise UsageError(str(error)) from error
        async with client:
            return await work(client)

    return asyncio.run(main())


def queue_names(text: str | None, flag: str = "--queues") -> list[str] | None:
    """What the flag names; None without it. An empty text is none: it may stand for a variable that
    is not set, and must not mean all."""
    names = None if text is None else [part.strip() for part in text.split(",")]
    if names is not None and not all(names):
        raise UsageError(f"{flag} has an empty name: {text!r}")
    return names


def json_value(text: str) -> Any:
    """An argument that is JSON, or - for what comes on standard input; UsageError says where it is
    not."""
    import msgspec

    if text == "-":
        text = _standard_input()
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        cure = "; to read a file write - and < FILE" if text.startswith("@") else ""
        raise UsageError(f"{text!r:.200} is not JSON: {error}{cure}") from error


def _standard_input() -> str:
    from ..wire.parsing.text import decode_text

    try:
        return decode_text(sys.stdin.buffer.read())
    except ValueError as error:
        raise UsageError(f"standard input: {error}") from error


def pairs_of(texts: list[str] | None, flag: str, example: str) -> dict[str, str] | None:
    """What was given as NAME=VALUE; None: nothing was."""
    given = [text for text in dict.fromkeys(texts or ()) if not isinstance(text, FromVariable)]
    names = [text.partition("=")[0] for text in given]
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"{flag} has two values for {twice}, and can have one")
    pairs = dict(text.partition("=")[::2] for text in texts or ())
    if not all(pairs) or not all(pairs.values()):
        raise UsageError(f"{flag} takes a name and a value: {example}")
    return pairs or None


def amounts_of(texts: list[str] | None) -> dict[str, float] | None:
    """Resources: gpu=1."""
    pairs = pairs_of(texts, "--resource", "gpu=1")
    try:
        return {name: float(text) for name, text in pairs.items()} if pairs else None
    except ValueError:
        raise UsageError("--resource takes a name and a number: gpu=1") from None
