"""Tests that a resource type needs only a path, a view, a request and columns to get its client
methods and CLI commands."""

import asyncio
import importlib
import inspect
import json
import pkgutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from types import ModuleType
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import make_sync_types
import pytest
from aiohttp import web
from msgspec import Meta

from quorate import wire
from quorate.cli import main
from quorate.cli.command_line import COMMANDS, CommandGroup
from quorate.cli.generated_crud_commands import add_delete, add_list, add_set, add_show
from quorate.cli.options import Subparsers
from quorate.clients.client import Client
from quorate.clients.resources.base import CrudResource
from quorate.errors import ValidationError
from quorate.wire.base import Answer, Request


class GadgetView(Answer):
    name: str
    text: str = ""
    sizes: list[int] = []  # noqa: RUF012
    ttl_seconds: float = 0.0
    is_round: bool = False
    version: int = 1


class GadgetRequest(Request, kw_only=True):
    text: Annotated[str, Meta(max_length=5, description="What it says: 100%.")]
    sizes: Annotated[list[int], Meta(description="In cm.")] = []  # noqa: RUF012
    ttl_seconds: float = 30.0
    is_round: bool = False
    version: int = 1


class Gadgets(CrudResource[GadgetView]):
    path, view, request = "gadgets", GadgetView, GadgetRequest


class ClientWithGadgets(Client):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.gadgets = Gadgets(self.transport)


def add_commands(verbs: Subparsers) -> None:
    add_list(verbs, "gadgets", ("name", "text"), "list the gadgets")
    add_show(verbs, "gadgets", "show one gadget")
    add_set(verbs, "gadgets", Gadgets.request)
    add_delete(verbs, "gadgets", "delete one gadget")


@pytest.fixture
async def url(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Starts a server that stores gadgets, and registers the command `gadgets` with the CLI."""
    kept: dict[str, dict[str, Any]] = {}

    async def many(request: web.Request) -> web.Response:
        return web.json_response({"items": [kept[name] for name in sorted(kept)]})

    async def one(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if request.method == "PUT":
            kept[name] = {"name": name, **await request.json()}
        if name not in kept:
            return web.json_response({"code": "unknown", "detail": "there is none"}, status=404)
        if request.method == "DELETE":
            del kept[name]
            return web.Response(status=204)
        return web.json_response(kept[name])

    app = web.Application()
    app.router.add_get("/v1/gadgets", many)
    app.router.add_route("*", "/v1/gadgets/{name}", one)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    module = ModuleType("quorate.cli.gadgets")
    module.add = add_commands  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr("quorate.cli.options.Client", ClientWithGadgets)
    monkeypatch.setitem(COMMANDS, "gadgets", CommandGroup("small useful things", "gadgets"))
    host, port = runner.addresses[0][:2]
    yield f"http://{host}:{port}"
    await runner.cleanup()


async def test_the_client_lists_gets_sets_and_deletes(url: str) -> None:
    async with ClientWithGadgets(url, follow_members=False, retry_seconds=5) as client:
        made = await client.gadgets.set("a", text="one", sizes=[3])
        assert made == GadgetView("a", "one", [3])  # what equals its default was not sent
        assert await client.gadgets.get("a", consistency="stale") == made
        assert await client.gadgets.list() == [made]
        await client.gadgets.delete("a")
        assert await client.gadgets.list(consistency="leader") == []
        with pytest.raises(ValidationError, match="does not name a valid gadget"):
            await client.gadgets.get("")


async def test_one_registration_gives_all_cli_commands(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*words: str) -> tuple[int, str, str]:
        code = await asyncio.to_thread(main, ["gadgets", *words, "--nodes", url])
        told = capsys.readouterr()
        return code, told.out, told.err

    code, out, _ = await run("set", "a", "--text", "one", "--sizes", "3", "--sizes", "4",
                             "--ttl", "5min", "--is-round", "true", "--version", "2")  # fmt: skip
    made = {"name": "a", "text": "one", "sizes": [3, 4], "ttl_seconds": 300}
    made |= {"is_round": True, "version": 2}
    assert (code, json.loads(out)) == (0, made)
    assert json.loads((await run("show", "a"))[1]) == made
    assert json.loads((await run("list"))[1]) == made
    assert json.loads((await run("delete", "a"))[1]) == {"name": "a", "deleted": True}
    assert await run("show", "a") == (1, "", "quorate: there is none\n")
    code, _, err = await run("set", "a", "--text", "too long")
    assert (code, "length <= 5 - at `$.text`" in err) == (2, True)
    assert (await run("set", "a"))[0] == 2  # the text is missing
    code, out, _ = await run("set", "--help")
    assert (code, "What it says: 100%." in out, "In cm. May be repeated." in out) == (0, True, True)


@pytest.mark.real
def test_help_imports_no_client_or_wire_modules() -> None:
    code = (
        "import sys; from quorate.cli import main; main(['--help'])\n"
        "print([each for each in ('msgspec', 'aiohttp', 'quorate.clients.client',"
        " 'quorate.wire.base') if each in sys.modules], file=sys.stderr)"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stderr == "[]\n"


def _kinds_of_answers(kind: type[Answer] = Answer) -> Iterator[type[Answer]]:
    for each in kind.__subclasses__():
        yield from (each, *_kinds_of_answers(each))


def test_response_types_have_no_literal_fields() -> None:
    for found in pkgutil.walk_packages(wire.__path__, "quorate.wire."):
        importlib.import_module(found.name)
    ours = [each for each in _kinds_of_answers() if each.__module__.startswith("quorate.wire.")]
    assert len(ours) > 50
    fields = [
        (each.__name__, name, hint)
        for each in ours
        for name, hint in get_type_hints(each, include_extras=True).items()
    ]
    narrow = [(kind, name) for kind, name, hint in fields if _is_choice(hint)]
    assert not narrow, "write Annotated[str, choice(...)], see quorate/wire/base.py"


def _is_choice(hint: object) -> bool:
    return get_origin(hint) is Literal or any(map(_is_choice, get_args(hint)))


def test_type_checkers_find_the_names_that_a_module_gives_to_types() -> None:
    assert (
        make_sync_types.Source("quorate.wire.outcome_and_cost_report").home["By"]
        == "quorate.wire.outcome_and_cost_report"
    )


def test_type_checkers_see_the_fields_of_a_request() -> None:
    tree = make_sync_types.ast.parse(inspect.getsource(GadgetRequest)).body[0]
    base, named = make_sync_types.source_of(
        "CrudResource", make_sync_types.Source("quorate.clients.resources.base")
    )
    method = make_sync_types.methods_of(base, named, {"V": "GadgetView"})["set"]
    method.takes_fields_of(base, tree)
    assert make_sync_types.ast.unparse(method.node).splitlines()[0] == (
        "def set(self, name: str, *, text: str, sizes: builtins.list[int]=..., "
        "ttl_seconds: float=..., is_round: bool=..., version: int=...) -> GadgetView:"
    )
