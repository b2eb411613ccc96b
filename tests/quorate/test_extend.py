"""Third-party extensions add commands and built-in tasks through `quorate.extend`."""

import ast
import asyncio
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import resolve_name
from pathlib import Path

import pytest

import quorate
from quorate import Client, extend
from quorate.aliases import current_name
from quorate.cli import main
from quorate.executors import Tools, executors_for
from quorate.testing import local_node
from quorate.worker import Worker

PLUGIN = """
from quorate import Scheduler, extend

app = Scheduler()

@app.task()
async def ping() -> str:
    return "pong"

def add_count(parser):
    async def count(client):
        return len(await client.queues.list())

    def run(args):
        queues = extend.with_client(args, count)
        extend.print_done(args, f"{queues} queues", {"queues": queues})

    extend.command(parser, run)

def add_hello(parser):
    parser.add_argument("name")
    parser.set_defaults(run=lambda args: print("hello", args.name))

extend.add_command("hello", "greet somebody", "acme_plugin:add_hello")
extend.add_command("jobs", "must not replace Quorate's own", "acme_plugin:add_hello")
extend.add_command("count", "count the queues", "acme_plugin:add_count")
extend.add_task("acme_plugin:ping")
"""


@pytest.fixture(autouse=True)
def plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "acme_plugin.py").write_text(PLUGIN)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("QUORATE_EXTENSIONS", "acme_plugin")
    monkeypatch.setattr(extend, "_commands", {})
    monkeypatch.setattr(extend, "_tasks", [])
    yield
    sys.modules.pop("acme_plugin", None)


async def test_a_command_uses_the_global_options_through_the_helpers(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with local_node() as url:
        assert await asyncio.to_thread(main, ["count", "--nodes", url, "--json"]) == 0
    assert capsys.readouterr().out == '{"queues":0}\n'


def test_every_helper_is_exported_and_exists() -> None:
    helpers = {name.partition("=")[0] for row in extend.HELPERS.values() for name in row.split()}
    assert helpers == {*extend.__all__} - {*vars(extend)}
    assert all(getattr(extend, name) for name in helpers)
    assert not hasattr(extend, "print")


def test_an_extension_adds_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["hello", "Ada"]) == 0
    assert capsys.readouterr().out == "hello Ada\n"
    assert main(["--help"]) == 0
    listing = capsys.readouterr().out
    assert "greet somebody" in listing
    assert "must not replace" not in listing


async def test_a_worker_runs_an_added_task() -> None:
    async with local_node() as url, Client(url) as client, Worker(nodes=url):
        handle = await client.submit("ping")
        assert await handle.result(timeout=30) == "pong"


def test_an_added_task_can_be_left_out() -> None:
    Worker(without=["ping"])
    assert "ping" not in executors_for([], Tools(1), without=["ping"])


def test_a_missing_extension_is_a_usage_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("QUORATE_EXTENSIONS", "acme_plugin, acme_missing")
    assert main(["hello", "Ada"]) == 2
    assert "QUORATE_EXTENSIONS lists acme_missing" in capsys.readouterr().err


def test_bad_registrations_are_refused() -> None:
    with pytest.raises(extend.ExtensionError, match="must have the form"):
        extend.add_task("acme_plugin.ping")
    extend.add_command("twice", "one", "acme_plugin:add_hello")
    with pytest.raises(extend.ExtensionError, match="Two extensions"):
        extend.add_command("twice", "another", "acme_plugin:add_hello")
    extend.add_task("acme_plugin:add_hello")
    with pytest.raises(extend.ExtensionError, match="not a task"):
        executors_for([], Tools(1))


def test_every_bundled_target_exists() -> None:
    commands = [entry.target for entry in extend.BUNDLED_COMMANDS.values()]
    for target in (*commands, *extend.HOOKS.values()):
        assert callable(extend.load(target))


def test_bundled_extensions_import_only_public_names() -> None:
    """`.importlinter` admits the modules that define public names, but these define others too. A
    name is public if its module has it in `__all__`, or if it is in `released_names.txt`."""
    package = Path(extend.__file__).parent
    lines = Path(__file__).with_name("released_names.txt").read_text().splitlines()
    released = {(current_name(line.split()[0]), line.split()[1]) for line in lines}
    core = ("quorate.clients", "quorate.application", "quorate.executors", "quorate.worker")
    internal = []
    for path in sorted((package / "contrib").rglob("*.py")):
        parent = ".".join(path.relative_to(package.parent).parts[:-1])
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.ImportFrom):
                continue
            module = resolve_name("." * node.level + (node.module or ""), parent)
            if module.startswith((*core, "quorate.extend")):
                public = {*getattr(import_module(module), "__all__", ()), *quorate.__all__}
                public.add("TaskOptions")  # `quorate.extend` has it only for type checkers.
                internal += [
                    f"{path.relative_to(package)}: {module}.{each.name}"
                    for each in node.names
                    if each.name not in public and (module, each.name) not in released
                ]
    assert internal == []
