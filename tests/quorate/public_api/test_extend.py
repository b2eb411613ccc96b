"""Third-party extensions add commands and built-in tasks through `quorate.extend`."""

import ast
import asyncio
import logging
import re
import sys
from collections.abc import Iterable, Iterator
from importlib import import_module
from importlib.util import resolve_name
from itertools import chain
from pathlib import Path

import pytest

import quorate
from quorate import Client, Context, JobFailed, Scheduler, extend, extension_registry
from quorate.cli import main
from quorate.clients.submission_telemetry_hooks import WATCHERS
from quorate.executors import Tools, executors_for
from quorate.testing import eager, local_node
from quorate.worker import Worker

PACKAGE = Path(quorate.__file__).parent
MANUAL = PACKAGE.parent / "docs/use/extensions.md"
REFERENCE = PACKAGE.parent / "docs/reference/extensions.md"

PLUGIN = """
from quorate import Scheduler, extend

app = Scheduler(name="shop")

@app.task()
async def ping() -> str:
    return "pong"

@app.task(max_retries=0, timeout=70)
async def once() -> None: ...

def add_count(parser):
    async def count(client):
        return len(await client.queues.list())

    def run(args):
        queues = extend.with_client(args, count)
        extend.print_done(args, f"{queues} queues", {"queues": queues})

    extend.Subcommands(parser).add("queues", run, "count the queues")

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
    monkeypatch.setattr(extension_registry, "_commands", {})
    monkeypatch.setattr(extension_registry, "_tasks", [])
    monkeypatch.setattr(extension_registry, "_executors", {})
    watchers = [*WATCHERS]
    yield
    WATCHERS[:] = watchers
    for name in ("acme_plugin", "acme_extension", "acme_engine"):
        sys.modules.pop(name, None)


async def test_the_example_of_the_manual_runs(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    code = MANUAL.read_text(encoding="utf-8").split("```python\n")[1].partition("```")[0]
    (tmp_path / "acme_extension.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("QUORATE_EXTENSIONS", "acme_extension")
    caplog.set_level(logging.INFO, "acme")
    async with local_node() as url, Client(url) as client:
        handle = await client.submit("ping")
        assert await asyncio.to_thread(main, ["depth", "--nodes", url, "--no-json"]) == 0
        async with Worker(nodes=url):
            assert await handle.result(timeout=30) == "pong"
    assert capsys.readouterr().out == "1 jobs are pending\n"
    assert "ping completed after" in caplog.text


async def test_the_engine_of_the_manual_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = MANUAL.read_text(encoding="utf-8").split("```python\n")[2].partition("```")[0]
    (tmp_path / "acme_engine.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("QUORATE_EXTENSIONS", "acme_engine")
    async with local_node() as url, Client(url) as client, Worker(nodes=url):
        handle = await client.submit("acme", {"numbers": [1, 2]})
        assert await handle.result(timeout=30) == 3
        handle = await client.submit("acme", {"numbers": "many"})
        with pytest.raises(JobFailed, match="does not match"):
            await handle.result(timeout=30)

    Worker(without=["acme"])
    assert "acme" not in executors_for([], Tools(1), without=["acme"])


def test_bad_executors_are_refused() -> None:
    extend.add_executor("command", "acme_plugin:add_hello")
    assert type(executors_for([], Tools(1))["command"]).__name__ == "Command"
    extend.add_executor("acme", "acme_plugin:add_hello")
    with pytest.raises(extend.ExtensionError, match="Two extensions"):
        extend.add_executor("acme", "acme_plugin:add_count")
    with pytest.raises(extend.ExtensionError, match="not a subclass of Executor"):
        executors_for([], Tools(1))


def test_the_manual_lists_exactly_the_interface() -> None:
    text = REFERENCE.read_text(encoding="utf-8").partition("## Attributes for extensions")[0]
    first_cells = re.findall(r"^\| (`.*?) \|", text, re.MULTILINE)
    assert sorted(re.findall(r"\w+", " ".join(first_cells))) == sorted(extend.__all__)


async def test_only_a_framework_scheduler_has_its_hooks_called() -> None:
    class Framework(extend.FrameworkScheduler):
        def load_tasks(self) -> None:
            if not self.tasks:
                self.task("answer")(lambda: 42)

    class Users(Scheduler):
        def load_tasks(self, folder: str) -> None:
            raise AssertionError("this method only has the name of a hook")

    users = Users(name="shop")
    users.task("answer")(lambda: 42)
    for app in (Framework(name="shop"), users):
        with eager(app):
            assert await (await app.submit("answer")).result() == 42


async def test_a_later_attempt_reads_the_step_records_of_an_earlier_one() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=1, retry={"base_seconds": 0.001}, metadata={"team": "data"})
        async def track(ctx: Context) -> list[object]:
            records = extend.StepRecords(ctx)
            saved = (await records.read()).items
            if not saved:
                await records.save(["run", 1], "remote-7")
                raise ConnectionError("the engine is away")
            return [saved[0].name, bytes(saved[0].result).decode(), await records.metadata()]

        async with Worker(app):
            result = await (await track.submit()).result(timeout=30)
        await app.close()
    assert result == [["run", 1], '"remote-7"', {"team": "data"}]


async def test_a_command_uses_the_global_options_through_the_helpers(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with local_node() as url:
        assert await asyncio.to_thread(main, ["count", "queues", "--nodes", url, "--json"]) == 0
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


@pytest.mark.parametrize("has_app", [False, True])
async def test_the_options_of_an_added_task_apply_to_jobs_submitted_by_name(has_app: bool) -> None:
    extend.add_task("acme_plugin:once")
    async with local_node() as url, Client(url) as client:
        async with Worker(Scheduler(url, name="shop") if has_app else None, nodes=url) as worker:
            await worker.registered.wait()
            job = await (await client.submit("once")).wait(30)
        assert (job.status, job.max_retries, job.timeout_seconds) == ("completed", 0, 70)


async def test_a_replaced_or_excluded_task_declares_no_options() -> None:
    extend.add_task("acme_plugin:once")
    async with local_node() as url, Client(url) as client:
        async with Worker(nodes=url, without=["once"]) as worker:
            await worker.registered.wait()
            assert (await (await client.submit("once")).job()).max_retries == 3

        app = Scheduler(url, name="shop")

        @app.task(max_retries=7)
        async def once() -> None: ...

        async with Worker(app) as worker:
            await worker.registered.wait()
            assert (await (await client.submit("once")).job()).max_retries == 7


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
    commands = [entry.target for entry in extension_registry.BUNDLED_COMMANDS.values()]
    for target in (*commands, *extension_registry.HOOKS.values()):
        assert callable(extension_registry.load(target))


# Internal names that the bundled extensions may import too. Do not add to them.
ALSO_FOR_BUNDLED = {"job_request", "LoopThread", "SubmitOptions", "to_rfc3339", "to_seconds"}


def test_bundled_extensions_import_only_public_names() -> None:
    """`.importlinter` admits the modules that define public names, but these define others too. A
    name is public if its module or `quorate` has it in `__all__`."""
    package = Path(extend.__file__).parent
    core = ("quorate.clients", "quorate.application", "quorate.executors", "quorate.worker")
    core += ("quorate.cli",)
    internal = []
    for path in sorted((package / "contrib").rglob("*.py")):
        parent = ".".join(path.relative_to(package.parent).parts[:-1])
        for node in ast.walk(ast.parse(path.read_text())):
            if not isinstance(node, ast.ImportFrom):
                continue
            module = resolve_name("." * node.level + (node.module or ""), parent)
            if module.startswith((*core, "quorate.extend")):
                public = {*getattr(import_module(module), "__all__", ()), *quorate.__all__}
                internal += [
                    f"{path.relative_to(package)}: {module}.{each.name}"
                    for each in node.names
                    if each.name not in public and each.name not in ALSO_FOR_BUNDLED
                ]
    assert internal == []


# Private attributes of an extension's own classes that happen to have the same name as one in the
# core. Never add a name here in order to use an attribute of the core.
SAME_NAMES = {
    "engines": {"_read"},
    "outbox": {"_state"},  # of SQLAlchemy's transaction
}
INTERNAL_METHODS = ("function", "step_store")  # Of `Context`. `StepRecords` replaces them.
Classes = dict[str, list[ast.ClassDef]]


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def is_self(node: ast.expr) -> bool:
    return getattr(getattr(node, "func", node), "id", "") in ("self", "cls", "super")


def classes_in(trees: Iterable[ast.AST]) -> Classes:
    found: Classes = {}
    for tree in trees:
        for node in getattr(tree, "body", ()):
            if isinstance(node, ast.ClassDef):
                found.setdefault(node.name, []).append(node)
    return found


def private_members(kind: ast.ClassDef) -> set[str]:
    """The private names that a class defines, or uses on itself or on its base classes."""
    names = {getattr(each, "name", "") for each in kind.body}
    for node in ast.walk(kind):
        if isinstance(node, ast.Attribute) and is_self(node.value):
            names.add(node.attr)
    for each in kind.body:
        if isinstance(each, ast.Assign | ast.AnnAssign):
            names.add(ast.unparse(each.targets[0] if isinstance(each, ast.Assign) else each.target))
    return set(filter(is_private, names))


def inherited_from_core(kind: ast.ClassDef, own: Classes, core: Classes) -> set[str]:
    """The private members of the core's classes from which `kind` derives, directly or not."""
    names: set[str] = set()
    for base in kind.bases:
        name = ast.unparse(base).partition("[")[0].rpartition(".")[2]
        if parents := [each for each in own.get(name, ()) if each is not kind]:
            names.update(*(inherited_from_core(each, own, core) for each in parents))
            continue
        for parent in core.get(name, ()):
            if parent is not kind:
                names |= private_members(parent) | inherited_from_core(parent, {}, core)
    return names


def private_uses(trees: list[ast.Module], core: Classes, private: set[str]) -> set[str]:
    """What the modules of one extension use of the core's internals. The check goes by name."""
    found, own = set(), classes_in(trees)
    for kind in chain(*own.values()):
        shared = private_members(kind) & inherited_from_core(kind, own, core)
        found |= {f"{kind.name}.{name}" for name in shared}
    for node in chain(*map(ast.walk, trees)):
        match node:
            case ast.Attribute(value, name) | ast.Call(
                ast.Name("getattr" | "setattr" | "hasattr") | ast.Attribute(attr="__setattr__"),
                [value, ast.Constant(str(name)), *_],
            ) if name in private and not is_self(value):
                found.add(name)
            case ast.Call(ast.Attribute(attr=name), [], []) if name in INTERNAL_METHODS:
                found.add(f"{name}()")
    return found


def test_bundled_extensions_use_no_private_attribute_of_the_core() -> None:
    def parse(*folders: Path) -> list[ast.Module]:
        paths = chain(*([each] if each.is_file() else each.rglob("*.py") for each in folders))
        return [ast.parse(path.read_bytes()) for path in paths]

    layers = ("clients", "application", "executors", "worker")
    core = classes_in(parse(*(PACKAGE / name for name in layers)))
    private = set(chain(*map(private_members, chain(*core.values()))))
    found = [
        f"{folder.name}: {name}"
        for folder in (PACKAGE / "contrib").iterdir()
        for name in private_uses(parse(folder), core, private)
        if name not in SAME_NAMES.get(folder.name, ())
    ]
    assert found == []

    wrong = """
class Middle(FrameworkScheduler): ...
class Mine(Middle):
    def _new_client(self): return self._sync, self._my_own
first._retry_seconds, getattr(ctx, "_port"), ctx.function(), other._not_of_the_core
"""
    expected = {"Mine._new_client", "Mine._sync", "_retry_seconds", "_port", "function()"}
    assert private_uses([ast.parse(wrong)], core, private) == expected
