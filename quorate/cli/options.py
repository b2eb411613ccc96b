"""Helpers for declaring commands and flags, including their environment variables."""

import argparse
import os
import sys
from collections.abc import Callable, Container, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol
lazy import asyncio

lazy import msgspec

from ..wire.parsing.booleans import parse_boolean
from ..wire.parsing.durations import parse_duration
from ..wire.parsing.env_value_cleanup import strip_quotes
from .help_sections import CONNECTION_TITLE
lazy from ..clients.client import Client
lazy from ..clients.durations import to_rfc3339
lazy from ..clients.sync import BlockingRunner
lazy from ..clients.texts.logging_setup import escape_unhandled_records
lazy from ..clients.transport import Consistency
lazy from ..wire.parsing.sizes import parse_size
lazy from ..wire.parsing.text_encodings import decode_text
lazy from .help_layout import add_help, add_usage
lazy from .older_nodes import naming_older_nodes
lazy from .suggestions import unknown_command, unknown_flag

LEVELS: tuple[Consistency, ...] = ("stale", "leader", "linearizable")


def seconds(text: str) -> float:
    """Parses a duration flag, such as 30, 30s or 5min."""
    try:
        duration = parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 0 <= duration < float("inf"):
        raise argparse.ArgumentTypeError(f"the duration {text!r} must be finite and not negative")
    return duration


def parse_size_flag(text: str) -> int:
    """Parses a size flag, such as 500MB, into bytes."""

    try:
        return round(parse_size(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse_time_flag(text: str) -> str:
    """Parses a timestamp flag in any unambiguous format, and returns it in RFC 3339."""

    try:
        return to_rfc3339(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


COMMON: dict[str, dict[str, Any]] = {
    "--nodes": {"help": "node URLs, separated by commas [QUORATE_NODES]"},
    "--key-file": {
        "help": (
            "file that holds the API key, if the cluster requires one; or put the key itself "
            "in QUORATE_KEY [QUORATE_KEY_FILE]"
        )
    },
    "--tls-ca": {
        "metavar": "FILE",
        "help": "certificate authority to trust instead of the system's [QUORATE_TLS_CA]",
    },
    "--tls-cert": {"metavar": "FILE", "help": "client certificate [QUORATE_TLS_CERT]"},
    "--tls-key": {"metavar": "FILE", "help": "private key of --tls-cert [QUORATE_TLS_KEY]"},
    "--json": {
        "action": argparse.BooleanOptionalAction,
        "help": "print JSON lines, or with --no-json tables and text; without either, JSON is "
        "printed when stdout is not a terminal [QUORATE_JSON=1 or 0]",
    },
    "--consistency": {
        "choices": LEVELS,
        "help": (
            "read consistency: stale reads the contacted node, leader reads the leader (the "
            "default, except for `cluster status`), linearizable sees every acknowledged "
            "write [QUORATE_CONSISTENCY]"
        ),
    },
    "--retry-seconds": {
        "type": seconds,
        "help": "how long to retry while no node can answer (default: 10) [QUORATE_RETRY_SECONDS]",
    },
    "--cell": {"help": argparse.SUPPRESS},  # Only the manual's page on cells mentions it.
}


class UsageError(Exception):
    """The command line is invalid. The command exits with code 2."""


class EnvListItem(str):
    """A list item that came from an environment variable, and that a flag may override."""

    __slots__ = ()


class Subparsers(Protocol):
    """The object that argparse's `add_subparsers` returns."""

    def add_parser(self, name: str, **kwargs: Any) -> argparse.ArgumentParser: ...


class LazyParser(argparse.ArgumentParser):
    """A parser that declares its options and subcommands on first use, so that running one command
    does not import the modules of the others. It has its own help layout, and it answers a mistyped
    word with a suggestion."""

    declare: Callable[[argparse.ArgumentParser], None] | None = None
    _words: Sequence[str] = ()  # The arguments that are being parsed.

    def ensure_declared(self) -> None:
        """Declares the options and subcommands, unless that has happened."""
        declare, self.declare = self.declare, None
        if declare is not None:
            declare(self)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Rejects unknown arguments here, because only this parser knows what the user may mean."""
        self.ensure_declared()
        self._words = args or ()
        namespace, unknown = super().parse_known_args(args, namespace)
        if unknown := self._append_leftovers(namespace, unknown):
            self._reject_unknown_flags(unknown)
            self.error(f"unrecognized arguments: {' '.join(unknown)}")
        return namespace, []

    def _reject_unknown_flags(self, words: Sequence[str]) -> None:
        for word in words:
            name = word.partition("=")[0]
            is_known = any(flag.startswith(name) for flag in self._option_string_actions)
            if name.startswith("-") and not is_known:
                self.exit(2, unknown_flag(self, word))

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if isinstance(action, argparse._SubParsersAction) and value not in action.choices:
            # argparse takes the value of a mistyped flag for the command.
            self._reject_unknown_flags(self._words[: self._words.index(value)])
            self.exit(2, unknown_command(self, value, action.choices))
        super()._check_value(action, value)

    def _append_leftovers(self, namespace: argparse.Namespace, unknown: list[str]) -> list[str]:
        """Appends leftover arguments to the last positional list, and returns those still unknown.
        argparse drops the rest of a list, such as ids, when an option interrupts it."""
        list_actions = [
            each for each in self._get_positional_actions()[-1:] if each.nargs in ("*", "+")
        ]
        if not (unknown and list_actions) or any(text.startswith("-") for text in unknown):
            return unknown
        action = list_actions[0]
        setattr(namespace, action.dest, [*(getattr(namespace, action.dest) or ()), *unknown])
        return []

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        self.ensure_declared()
        formatter = formatter or self._get_formatter()
        add_help(self, formatter)
        return formatter.format_help()

    def format_usage(self, formatter: argparse.HelpFormatter | None = None) -> str:
        formatter = formatter or self._get_formatter()
        add_usage(self, formatter)
        return formatter.format_help()


def env_var_name(flag: str, scope: str = "") -> str:
    """Returns a flag's environment variable: QUORATE_GRACE_SECONDS for --grace-seconds, and
    QUORATE_SUBMIT_QUEUE for --queue in the scope "submit"."""
    words = flag.lstrip("-").replace("-", "_").upper()
    return f"QUORATE_{scope.upper()}_{words}" if scope else f"QUORATE_{words}"


def option(
    parser: argparse.ArgumentParser, flag: str, *, scope: str = "", short: str = "", **kwargs: Any
) -> None:
    """Adds a flag whose default comes from its environment variable. argparse converts the
    variable's value in the same way as the flag's.

    `scope` becomes part of the variable's name, to separate flags that share a name but differ in
    meaning. For example, a node's QUORATE_NAME must not filter `jobs list`.
    """
    name = env_var_name(flag, scope)
    value = os.environ.get(name, "")
    if flag != "--payload":  # In a payload, quotes are part of the value.
        value = strip_quotes(value)
    if value:
        is_list = kwargs.get("action") == "append"
        kwargs["default"] = [*map(EnvListItem, value.split(","))] if is_list else value
    kwargs["help"] = f"{kwargs.get('help', '')} [{name}]"
    action = parser.add_argument(*filter(None, (short, flag)), **kwargs)
    if kwargs.get("action") in ("store_true", argparse.BooleanOptionalAction):
        action.type = partial(_switch, name)  # For such a flag, argparse converts only the default.


def read_bool_env(name: str) -> bool | None:
    """Reads a boolean environment variable. Returns None if it is unset, and raises UsageError if
    it is invalid."""
    value = strip_quotes(os.environ.get(name, ""))
    try:
        return parse_boolean(value) if value else None
    except ValueError as error:
        raise UsageError(f"the environment variable {name} is invalid: {error}") from None


def _switch(name: str, value: str) -> bool:
    try:
        return parse_boolean(value)
    except ValueError as error:
        raise argparse.ArgumentTypeError(
            f"the environment variable {name} is invalid: {error}"
        ) from None


def add_global_options(parser: argparse.ArgumentParser, heeded: Container[str] = COMMON) -> None:
    """Adds the global options, which are accepted before and after every command. The help shows
    only the options in `heeded`."""
    connection = parser.add_argument_group(CONNECTION_TITLE)
    for flag, spec in COMMON.items():
        is_heeded = ("--key-file" if flag.startswith("--tls-") else flag) in heeded
        effective_spec = spec if is_heeded else {**spec, "help": argparse.SUPPRESS}
        group = parser if flag == "--json" else connection
        # A subparser's default must not overwrite a value given before the subcommand.
        group.add_argument(flag, default=argparse.SUPPRESS, **effective_spec)


def use_key_file(args: argparse.Namespace) -> None:
    """Exports --key-file and the TLS files to the environment, so that they override it in this
    process and its children."""
    for name in ("tls_ca", "tls_cert", "tls_key"):
        if (path := getattr(args, name, None)) is not None:
            os.environ[f"QUORATE_{name.upper()}"] = path and str(Path(path).expanduser().absolute())
    file = getattr(args, "key_file", None)
    if file is not None:
        os.environ.pop("QUORATE_KEY", None)
        os.environ["QUORATE_KEY_FILE"] = file


def use_cell(args: argparse.Namespace) -> str:
    """Exports --cell to the environment, where clients and workers read it. Returns the cell."""
    if (cell := getattr(args, "cell", None)) is not None:
        os.environ["QUORATE_CELL"] = cell
    return strip_quotes(os.environ.get("QUORATE_CELL", ""))


def command(
    parser: argparse.ArgumentParser,
    run: Callable[[argparse.Namespace], int | None],
    heeds: Container[str] = COMMON,
) -> argparse.ArgumentParser:
    """Sets the function that the command runs. `heeds` lists the global options that it uses."""
    add_global_options(parser, heeds)
    parser.set_defaults(run=run, prog=parser.prog)
    return parser


def make_subparsers(parser: argparse.ArgumentParser) -> Subparsers:
    """Adds a group of subcommands to the parser. Without a subcommand, the command prints its
    help."""
    parser.set_defaults(parser=parser)
    verbs: Subparsers = parser.add_subparsers(title="verbs", metavar="VERB")
    return verbs


def add_subcommand(
    verbs: Subparsers,
    name: str,
    run: Callable[[argparse.Namespace], int | None],
    help: str,
    heeds: Container[str] = COMMON,
) -> argparse.ArgumentParser:
    """Adds a subcommand that calls `run`."""
    return command(verbs.add_parser(name, help=help, description=help), run, heeds)


class Subcommands:
    """The subcommands of an extension's command. Without a subcommand, it prints its help."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self._verbs = make_subparsers(parser)

    def add(
        self,
        name: str,
        run: Callable[[argparse.Namespace], int | None],
        help: str,
        heeds: Container[str] = COMMON,
    ) -> argparse.ArgumentParser:
        """Adds a subcommand and returns its parser. `run` and `heeds` are as for `command`."""
        return add_subcommand(self._verbs, name, run, help, heeds)


def client_from(args: argparse.Namespace) -> Client:
    """Creates a client from the global options."""
    escape_unhandled_records()

    retry_s = getattr(args, "retry_seconds", None)
    if retry_s is None:
        try:
            retry_s = seconds(strip_quotes(os.environ.get("QUORATE_RETRY_SECONDS", "")) or "10")
        except argparse.ArgumentTypeError as error:
            raise UsageError(
                f"the environment variable QUORATE_RETRY_SECONDS is invalid: {error}"
            ) from None

    consistency = getattr(args, "consistency", None) or strip_quotes(
        os.environ.get("QUORATE_CONSISTENCY", "")
    )
    consistency = consistency or None
    if consistency not in (None, *LEVELS):
        raise UsageError(f"QUORATE_CONSISTENCY must be one of {', '.join(LEVELS)}")

    try:
        client = Client(
            getattr(args, "nodes", None), retry_seconds=retry_s, consistency=consistency
        )
    except ValueError as error:
        raise UsageError(str(error)) from error
    client.transport._on_omitted_cells = getattr(args, "on_omitted_cells", None)
    if notice := getattr(args, "no_cluster_notice", None):
        notice.watch(client.transport)
    return client


def with_client[T](args: argparse.Namespace, work: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
    """Creates a client from the global options, runs `work(client)` and returns its result."""

    async def main() -> T:
        async with client_from(args) as client:
            return await naming_older_nodes(client, work(client))

    return asyncio.run(main())


def with_blocking_client[T](
    args: argparse.Namespace, work: Callable[[Client], Coroutine[Any, Any, T]]
) -> T:
    """Like `with_client`, but without an event loop, which saves the import of aiohttp. `work`
    must not use asyncio."""

    client = client_from(args)
    runner = BlockingRunner(client)
    try:
        return runner.call(naming_older_nodes(client, work(client)))
    finally:
        runner.stop()


def queue_names(text: str | None, flag: str = "--queues") -> list[str] | None:
    """Splits a comma-separated list of queues, or returns None if the flag is absent. An empty name
    is an error: it may come from an unset shell variable, and must not mean all queues."""
    names = None if text is None else [part.strip() for part in text.split(",")]
    if names is not None and not all(names):
        raise UsageError(f"{flag} has an empty name: {text!r}")
    return names


def parse_json_arg(text: str) -> Any:
    """Parses a JSON argument, or standard input for `-`. Raises UsageError for invalid JSON."""

    if text == "-":
        text = standard_input()
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        hint = (
            "; to read a file, pass - and redirect stdin with < FILE"
            if text.startswith("@")
            else ""
        )
        raise UsageError(f"{text!r:.200} is not JSON: {error}{hint}") from error


def value_or_input_line(text: str) -> str:
    """Returns the argument, or the first line of standard input for `-`."""
    if text != "-":
        return text
    lines = sys.stdin.readline() if sys.stdin.isatty() else standard_input()
    return lines.partition("\n")[0].strip()


def standard_input() -> str:
    """Reads all of standard input. Raises UsageError if it is not Unicode text."""

    try:
        return decode_text(sys.stdin.buffer.read())
    except ValueError as error:
        raise UsageError(f"standard input cannot be read: {error}") from error


def parse_pairs(texts: list[str] | None, flag: str, example: str) -> dict[str, str] | None:
    """Parses NAME=VALUE arguments. Returns None if there are none."""
    explicit = [text for text in dict.fromkeys(texts or ()) if not isinstance(text, EnvListItem)]
    names = [text.partition("=")[0] for text in explicit]
    if duplicate := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"{flag} has two values for {duplicate}: give only one")
    pairs = dict(text.partition("=")[::2] for text in texts or ())
    if not all(pairs) or not all(pairs.values()):
        raise UsageError(f"{flag} takes a name and a value: {example}")
    return pairs or None


def parse_resources(texts: list[str] | None) -> dict[str, float] | None:
    """Parses --resource arguments such as `gpu=1`."""
    pairs = parse_pairs(texts, "--resource", "gpu=1")
    try:
        return {name: float(text) for name, text in pairs.items()} if pairs else None
    except ValueError:
        raise UsageError("--resource takes a name and a number: gpu=1") from None
