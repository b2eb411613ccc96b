"""Generates the standard subcommands of a resource type.

`list`, `show`, `set` and `delete` are derived from the client resource of the same name. The
options of `set` are derived from the fields of its request.
"""

import argparse
from collections.abc import Sequence
from functools import partial
from typing import Any

lazy import msgspec
lazy from msgspec import Struct, inspect
lazy from msgspec.inspect import Field, StructType, Type, type_info

from ..wire import decoders
from .command_helpers import Printer, add_client_command, item_printer, table_printer, text_printer
from .dropped_options import add_replace_flag, refuse_dropped_options
from .options import Subparsers, UsageError, parse_json_arg, seconds
lazy from ..clients.client import Client

DURATION = "_seconds"  # The flag of such a field omits the suffix, and takes 30, 30s or 5min.


def add_list(verbs: Subparsers, resource_type: str, columns: Sequence[str], help: str) -> None:
    """Adds a `list` subcommand that prints `columns`."""

    async def run(client: Client, args: argparse.Namespace) -> Printer:
        return table_printer(await _resource(client, resource_type).list(), columns)

    add_client_command(verbs, "list", run, help)


def add_show(verbs: Subparsers, resource_type: str, help: str) -> None:
    """Adds a `show` subcommand that prints one resource by name."""

    async def run(client: Client, args: argparse.Namespace) -> Printer:
        return item_printer(await _resource(client, resource_type).get(args.name))

    add_client_command(verbs, "show", run, help).add_argument("name")


def add_set(verbs: Subparsers, resource_type: str, request: type[Struct]) -> None:
    """Adds a `set` subcommand with one flag for each field of `request`."""
    text = f"create or replace one {singular(resource_type)}"
    set_parser = add_client_command(verbs, "set", partial(_set, resource_type, request), text)
    set_parser.add_argument("name")
    for flag, options in _flags(request).values():
        set_parser.add_argument(flag, **options)
    add_replace_flag(set_parser)


def add_delete(verbs: Subparsers, resource_type: str, help: str) -> None:
    """Adds a `delete` subcommand that deletes one resource by name."""

    async def run(client: Client, args: argparse.Namespace) -> Printer:
        await _resource(client, resource_type).delete(args.name)
        message = f"{singular(resource_type)} {args.name} is deleted"
        return text_printer(message, {"name": args.name, "deleted": True})

    add_client_command(verbs, "delete", run, help).add_argument("name")


def singular(resource_type: str) -> str:
    return resource_type.removesuffix("s")


def _attribute(resource_type: str) -> str:
    return resource_type.replace("-", "_")


def _resource(client: Client, resource_type: str) -> Any:
    return getattr(client, _attribute(resource_type))


async def _set(
    resource_type: str, request: type[Struct], client: Client, args: argparse.Namespace
) -> Printer:

    parsed = {name: getattr(args, spec["dest"]) for name, (_, spec) in _flags(request).items()}
    given = {name: value for name, value in parsed.items() if value is not None}
    try:
        body = decoders.convert(given, request, strict=False)
    except msgspec.ValidationError as error:
        raise UsageError(str(error)) from None
    fields = {name: getattr(body, name) for name in given}
    resource = _resource(client, resource_type)

    def dropped(stored: Struct) -> dict[str, bool]:
        """An omitted field has its default in `body`."""
        return {
            flag: getattr(stored, name) != getattr(body, name)
            for name, (flag, _) in _flags(request).items()
            if name not in given and hasattr(stored, name)
        }

    await refuse_dropped_options(args, lambda: resource.get(args.name), dropped)
    view = await resource.set(args.name, **fields)
    return text_printer(f"{singular(resource_type)} {args.name} is set", view)


def _flags(request: type[Struct]) -> dict[str, tuple[str, dict[str, Any]]]:
    """Maps each field of the request to its flag and its argparse options."""

    info = type_info(request)
    assert isinstance(info, StructType)
    return {field.name: _flag(field) for field in info.fields}


def _flag(field: Field) -> tuple[str, dict[str, Any]]:
    """Returns the flag and argparse options for a field. Most values stay strings here, and are
    converted and validated with the whole request."""

    kind, text = _unwrap_type(field.type)
    name = field.name
    spec: dict[str, Any] = {"required": field.required, "help": text.replace("%", "%%")}
    spec["dest"] = f"field {name}"  # The prefix keeps a field `version` apart from --version.
    if name.endswith(DURATION):
        name, spec["type"] = name.removesuffix(DURATION), seconds
    elif isinstance(kind, inspect.BoolType):
        spec["choices"] = ("true", "false")
    elif isinstance(kind, inspect.LiteralType):
        spec["choices"] = kind.values
    elif isinstance(kind, inspect.ListType) and not _is_json(_unwrap_type(kind.item_type)[0]):
        spec |= {"action": "append", "help": f"{text} May be repeated.".lstrip()}
    elif _is_json(kind):
        spec |= {"type": parse_json_arg, "metavar": "JSON"}
    if "choices" not in spec:
        spec.setdefault("metavar", name.upper())
    return f"--{name.replace('_', '-')}", spec


def _unwrap_type(kind: Type) -> tuple[Type, str]:
    """Returns a field's type, without Optional and metadata, and its description."""

    text = ""
    while True:
        if isinstance(kind, inspect.Metadata):
            text = text or (kind.extra_json_schema or {}).get("description", "")
            kind = kind.type
            continue
        if isinstance(kind, inspect.UnionType):
            members = [each for each in kind.types if not isinstance(each, inspect.NoneType)]
            if len(members) == 1:
                kind = members[0]
                continue
        return kind, text


def _is_json(kind: Type) -> bool:

    structured_types = (inspect.AnyType, inspect.DictType, inspect.ListType, inspect.StructType)
    return isinstance(kind, (*structured_types, inspect.UnionType))
