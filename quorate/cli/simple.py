"""Nouns that need no more than their columns: `list`, `show`, `set` and `delete` follow from the
resource of the same name, and the options of `set` from the fields of its request.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .answers import Shown, ask, done, item, rows
from .options import Commands, UsageError, json_value, seconds

if TYPE_CHECKING:
    from msgspec import Struct
    from msgspec.inspect import Field, Type

    from ..clients.client import Client

DURATION = "_seconds"  # ends the names of fields that flags take without it, as 30, 30s or 5min


def add(verbs: Commands, noun: str, columns: Sequence[str]) -> None:
    """Declares what the resource can do."""
    module = import_module(f"quorate.clients.resources.{_attribute(noun)}")
    resource = getattr(module, noun.title().replace("-", ""))
    add_list(verbs, noun, columns, f"list the {noun}")
    if hasattr(resource, "get"):
        add_show(verbs, noun, f"everything about one {singular(noun)}")
    if hasattr(resource, "request"):
        add_set(verbs, noun, resource.request)
    if hasattr(resource, "delete"):
        add_delete(verbs, noun, f"delete one {singular(noun)}")


def add_list(verbs: Commands, noun: str, columns: Sequence[str], help: str) -> None:
    """Also of nouns that have more verbs than these."""

    async def run(client: Client, args: argparse.Namespace) -> Shown:
        return rows(await _resource(client, noun).list(), columns)

    ask(verbs, "list", run, help)


def add_show(verbs: Commands, noun: str, help: str) -> None:
    """Also of nouns that have more verbs than these."""

    async def run(client: Client, args: argparse.Namespace) -> Shown:
        return item(await _resource(client, noun).get(args.name))

    ask(verbs, "show", run, help).add_argument("name")


def add_set(verbs: Commands, noun: str, request: type[Struct]) -> None:
    """Also of nouns that have more verbs than these."""
    text = f"create one {singular(noun)}, or set all of it"
    store = ask(verbs, "set", partial(_set, noun, request), text)
    store.add_argument("name")
    for flag, options in _flags(request).values():
        store.add_argument(flag, **options)


def add_delete(verbs: Commands, noun: str, help: str) -> None:
    """Also of nouns that have more verbs than these."""

    async def run(client: Client, args: argparse.Namespace) -> Shown:
        await _resource(client, noun).delete(args.name)
        told = f"{singular(noun)} {args.name} is deleted"
        return done(told, {"name": args.name, "deleted": True})

    ask(verbs, "delete", run, help).add_argument("name")


def singular(noun: str) -> str:
    return noun.removesuffix("s")


def _attribute(noun: str) -> str:
    return noun.replace("-", "_")


def _resource(client: Client, noun: str) -> Any:
    return getattr(client, _attribute(noun))


async def _set(noun: str, request: type[Struct], client: Client, args: argparse.Namespace) -> Shown:
    import msgspec

    said = {name: getattr(args, told["dest"]) for name, (_, told) in _flags(request).items()}
    given = {name: value for name, value in said.items() if value is not None}
    try:
        body = msgspec.convert(given, request, strict=False)
    except msgspec.ValidationError as error:
        raise UsageError(str(error)) from None
    fields = {name: getattr(body, name) for name in given}
    view = await _resource(client, noun).set(args.name, **fields)
    return done(f"{singular(noun)} {args.name} is set", view)


def _flags(request: type[Struct]) -> dict[str, tuple[str, dict[str, Any]]]:
    """By field: the flag, and what argparse is told of it."""
    from msgspec.inspect import StructType, type_info

    info = type_info(request)
    assert isinstance(info, StructType)
    return {field.name: _flag(field) for field in info.fields}


def _flag(field: Field) -> tuple[str, dict[str, Any]]:
    """Texts become what the field takes, with its limits, when the whole request is read."""
    from msgspec import inspect

    kind, text = _described(field.type)
    name = field.name
    told: dict[str, Any] = {"required": field.required, "help": text.replace("%", "%%")}
    told["dest"] = f"field {name}"  # a field `version` is not the option that every command has
    if name.endswith(DURATION):
        name, told["type"] = name.removesuffix(DURATION), seconds
    elif isinstance(kind, inspect.BoolType):
        told["choices"] = ("true", "false")
    elif isinstance(kind, inspect.LiteralType):
        told["choices"] = kind.values
    elif isinstance(kind, inspect.ListType) and not _is_json(_described(kind.item_type)[0]):
        told |= {"action": "append", "help": f"{text} May be repeated.".lstrip()}
    elif _is_json(kind):
        told |= {"type": json_value, "metavar": "JSON"}
    if "choices" not in told:
        told.setdefault("metavar", name.upper())
    return f"--{name.replace('_', '-')}", told


def _described(kind: Type) -> tuple[Type, str]:
    """The type that a value has unless it is left out, and what is said of it."""
    from msgspec import inspect

    text = ""
    while True:
        if isinstance(kind, inspect.Metadata):
            text = text or (kind.extra_json_schema or {}).get("description", "")
            kind = kind.type
            continue
        if isinstance(kind, inspect.UnionType):
            given = [each for each in kind.types if not isinstance(each, inspect.NoneType)]
            if len(given) == 1:
                kind = given[0]
                continue
        return kind, text


def _is_json(kind: Type) -> bool:
    from msgspec import inspect

    several = (inspect.AnyType, inspect.DictType, inspect.ListType, inspect.StructType)
    return isinstance(kind, (*several, inspect.UnionType))
