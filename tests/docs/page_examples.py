"""Checks the Python examples of the manual.

Every example is compiled. Its `quorate` imports, its attribute names and its keyword arguments are
looked up in the real classes. For that, `app` is a Scheduler, `ctx` a Context and `client` a Client
unless the page says otherwise.

The examples of a page then run from top to bottom, in one namespace and an empty folder:

* An example that starts with `# name.py` is also a module that other examples can import.
* An example runs completely, against a real node and a worker, if it is self-contained: it uses no
  undefined name, imports only Quorate and the standard library, and contains no network address.
* Of every other example, the imports and definitions run. That checks the options of decorators.

To keep an example from running, write `<!-- not run: the reason -->` on the line before it.

    python tests/docs/page_examples.py docs/use/tasks.md     # prints what is wrong with that page
"""

import ast
import asyncio
import builtins
import contextlib
import faulthandler
import importlib
import inspect
import multiprocessing
import os
import re
import sys
import tempfile
import textwrap
import threading
import traceback
import typing
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import quorate
from quorate.testing import local_node

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
BLOCK = re.compile(
    r"^(?P<skip> *<!-- not run: .+ -->\n+)?(?P<indent> *)```python\n(?P<code>.*?)^(?P=indent)```",
    re.MULTILINE | re.DOTALL,
)
ADDRESS = re.compile(r"\b(?!sqlite|duckdb)\w+://|localhost|\d+\.\d+\.\d+\.\d+")
APPLICATION = re.compile(r"(quorate\.)?Scheduler\(name=.\w+.\)|\w+\.workflow\(")
AWAIT = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
DEFINITIONS = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
IMPORTABLE = {"quorate", "msgspec", *sys.stdlib_module_names}
PAGE_SECONDS = 90
UNKNOWN = object()


@dataclass
class Example:
    page: Path
    line: int
    code: str
    is_skipped: bool

    @property
    def module(self) -> str | None:
        match = re.match(r"# (\w+)\.py\b", self.code)
        return match[1] if match else None

    def tree(self) -> ast.Module:
        """The line numbers are those of the page."""
        return ast.parse("\n" * self.line + self.code, self.page.name)


@cache
def examples(page: Path) -> list[Example]:
    text = page.read_text(encoding="utf-8")
    return [
        Example(
            page,
            text.count("\n", 0, match.start("code")),
            textwrap.dedent(match["code"]),
            bool(match["skip"]),
        )
        for match in BLOCK.finditer(text)
    ]


# Names


def imported(statement: ast.Import | ast.ImportFrom) -> list[str]:
    if isinstance(statement, ast.ImportFrom):
        return [(statement.module or "").partition(".")[0]]
    return [alias.name.partition(".")[0] for alias in statement.names]


@cache
def assigned_attributes(cls: type) -> set[str]:
    """The attributes that instances have and the class does not."""
    found: set[str] = set()
    for base in cls.__mro__:
        found |= set(inspect.get_annotations(base))
        with contextlib.suppress(OSError, TypeError):
            found |= set(re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(base)))
    return found


def attribute(owner: Any, name: str) -> Any:
    """Raises AttributeError only if the owner belongs to Quorate."""
    if isinstance(owner, ModuleType):
        with contextlib.suppress(ImportError):
            if not hasattr(owner, name):
                return importlib.import_module(f"{owner.__name__}.{name}")
        return getattr(owner, name)
    if not str(getattr(owner, "__module__", "")).startswith("quorate"):
        return UNKNOWN
    if isinstance(owner, type):
        if name in assigned_attributes(owner) or hasattr(owner, "__getattr__"):
            return UNKNOWN
        if owner is quorate.SyncContext and not hasattr(owner, name):
            return attribute(quorate.Context, name)
    return getattr(owner, name)


def resolve(node: ast.expr, names: dict[str, Any]) -> Any:
    if isinstance(node, ast.Name):
        return names.get(node.id, UNKNOWN)
    if isinstance(node, ast.Attribute):
        owner = resolve(node.value, names)
        return UNKNOWN if owner is UNKNOWN else attribute(owner, node.attr)
    return UNKNOWN


def unknown_keywords(call: ast.Call, function: Any) -> list[str]:
    try:
        parameters = inspect.signature(function).parameters
    except TypeError, ValueError:
        return []
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return []
    return [each.arg for each in call.keywords if each.arg and each.arg not in parameters]


def import_from_quorate(statement: ast.Import | ast.ImportFrom, names: dict[str, Any]) -> None:
    try:
        exec(compile(ast.Module([statement], []), "example", "exec"), names)
    except ImportError as error:
        if (error.name or "").startswith("quorate"):  # Otherwise an optional package is missing.
            raise
    except Exception as error:
        if not type(error).__module__.startswith("django"):  # Django has no settings here.
            raise


def names_in(example: Example, names: dict[str, Any]) -> dict[str, Any]:
    """Adjusts the usual meanings of `app`, `client` and `ctx` to the example."""
    visible = dict(names)
    if re.search(r"\b(app|client)\b(?: =|:) (?!.*(Scheduler|Client)\b)", example.code):
        visible.pop("app", None)
        visible.pop("client")
    if "SyncClient" in example.code:
        visible["client"] = quorate.SyncClient()
    if "ContextStub" in example.code:
        visible["ctx"] = quorate.testing.ContextStub()
    return visible


def name_faults(page: Path) -> Iterator[str]:
    """Syntax errors, and the names and keyword arguments that Quorate does not have."""
    app = quorate.Scheduler(name="shop")
    names: dict[str, Any] = {
        "quorate": quorate, "app": app, "ctx": quorate.Context, "client": app.client,
    }  # fmt: skip
    if re.search(r"\bCelery\(", "".join(each.code for each in examples(page))):
        del names["app"]
    own = {target.attr for each in examples(page) for target in stored_attributes(each)}
    for example in examples(page):
        try:
            nodes = list(ast.walk(example.tree()))
        except SyntaxError as error:
            yield f"{page.name}:{error.lineno}: {error.msg}"
            continue
        visible = names_in(example, names)
        for node in nodes:
            try:
                if isinstance(node, ast.Import | ast.ImportFrom) and "quorate" in imported(node):
                    import_from_quorate(node, names)
                    import_from_quorate(node, visible)
                elif isinstance(node, ast.Attribute) and node.attr not in own:
                    resolve(node, visible)
                elif isinstance(node, ast.Call):
                    with contextlib.suppress(AttributeError):
                        for keyword in unknown_keywords(node, resolve(node.func, visible)):
                            called = ast.unparse(node.func)
                            yield f"{page.name}:{node.lineno}: {called} has no argument {keyword}"
            except (ImportError, AttributeError) as error:
                if getattr(error, "name", None) not in own:
                    yield f"{page.name}:{node.lineno}: {error}"


def stored_attributes(example: Example) -> list[ast.Attribute]:
    """Attributes that the example creates, such as `app.pool = ...`."""
    try:
        nodes = ast.walk(example.tree())
    except SyntaxError:
        return []
    return [n for n in nodes if isinstance(n, ast.Attribute) and isinstance(n.ctx, ast.Store)]


# Running


def free_names(tree: ast.AST) -> set[str]:
    used, bound = set(), set(dir(builtins))
    for node in ast.walk(tree):
        if isinstance(node, ast.AugAssign) and node in getattr(tree, "body", ()):
            used.add(f"{ast.unparse(node.target)} as it was before")
        elif isinstance(node, ast.Name):
            (used if isinstance(node.ctx, ast.Load) else bound).add(node.id)
        elif isinstance(node, ast.arg):
            bound.add(node.arg)
        elif isinstance(node, ast.alias):
            bound.add((node.asname or node.name).partition(".")[0])
        elif isinstance(name := getattr(node, "name", None), str):
            bound.add(name)
    return used - bound


def is_definition(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Assign):
        return bool(APPLICATION.match(ast.unparse(statement.value)))
    return isinstance(statement, DEFINITIONS)


class PageRun:
    """Runs the examples of one page. It needs a process of its own, which ends afterwards."""

    def __init__(self, page: Path) -> None:
        self.page = page
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.node = local_node()
        os.environ["QUORATE_NODES"] = self.wait(self.node.__aenter__())
        # A page may import the files of other pages, but its own come first.
        self.files = {
            each.module: each.code
            for other in (*PAGES, page)
            for each in examples(other)
            if each.module and not each.is_skipped
        }
        for name, code in self.files.items():
            Path(f"{name}.py").write_text(code, encoding="utf-8")
        sys.path.insert(0, str(Path.cwd()))
        self.names: dict[str, Any] = vars(sys.modules.setdefault("page", ModuleType("page")))
        self.names |= {name: getattr(quorate, name) for name in quorate.__all__}
        self.names |= {"quorate": quorate, "Any": typing.Any}
        self.names["app"] = quorate.Scheduler(name="shop")
        self.incomplete: set[str] = set()  # Functions that use a name which is not defined.
        self.has_stubs = False  # A task whose body is `...` has no useful result.

    def wait(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()

    def can_import(self, tree: ast.AST) -> bool:
        return all(
            name in IMPORTABLE or name in self.files
            for node in ast.walk(tree)
            if isinstance(node, ast.Import | ast.ImportFrom)
            for name in imported(node)
        )

    def execute(self, statement: ast.stmt) -> None:
        code = compile(ast.Module([statement], []), self.page.name, "exec", AWAIT, True)
        if inspect.iscoroutine(result := eval(code, self.names)):
            self.wait(result)

    def define(self, statement: ast.stmt) -> None:
        try:
            self.execute(statement)
        except quorate.TaskDefinitionError:
            # A page may show a second version of a task. That version needs a new application.
            if "app" not in free_names(statement):
                raise
            self.names["app"] = quorate.Scheduler(name="shop")
            self.execute(statement)

    @contextlib.contextmanager
    def worker(self) -> Iterator[None]:
        app = self.names["app"]
        if not isinstance(app, quorate.Scheduler) or not app.tasks:
            yield
            return

        async def start() -> asyncio.Task[Any]:
            return asyncio.create_task(quorate.Worker(app).run())

        running = self.wait(start())
        try:
            yield
        finally:
            self.loop.call_soon_threadsafe(running.cancel)

    def run(self, example: Example) -> None:
        tree = example.tree()
        self.has_stubs |= bool(re.search(r": \.\.\.( +#.*)?$", example.code, re.MULTILINE))
        needs_worker = bool(re.search(r"\.result(_sync)?\(", example.code))
        is_complete = (
            free_names(tree) <= self.names.keys() - self.incomplete
            and self.can_import(tree)
            and not (needs_worker and self.has_stubs)
            and not ADDRESS.search(example.code)
            and not any(isinstance(statement, ast.Return) for statement in tree.body)
        )
        if example.module:
            sys.modules[example.module] = module = ModuleType(example.module)
        with contextlib.ExitStack() as stack:
            has_worker = False
            for statement in tree.body:
                if is_definition(statement):
                    if not self.can_import(statement):
                        continue
                    with contextlib.suppress(*(() if is_complete else (NameError,))):
                        self.define(statement)
                    if not is_complete and hasattr(statement, "name"):
                        self.incomplete.add(statement.name)
                elif is_complete:
                    if needs_worker and not has_worker:
                        stack.enter_context(self.worker())
                        has_worker = True
                    self.execute(statement)
        if example.module:
            vars(module).update(self.names, __name__=example.module)

    def faults(self) -> Iterator[str]:
        for example in examples(self.page):
            try:
                if not example.is_skipped:
                    self.run(example)
            except Exception as error:
                if needs_optional_package(error):
                    return  # Later examples would miss what this one defines.
                frames = traceback.extract_tb(error.__traceback__)
                lines = [frame.lineno for frame in frames if frame.filename == self.page.name]
                line = lines[-1] if lines else example.line
                yield f"{self.page.name}:{line}: {type(error).__name__}: {error}"


def needs_optional_package(error: BaseException | None) -> bool:
    while error is not None:
        if isinstance(error, quorate.QuorateError) and "pip install 'quorate-scheduler[" in str(
            error
        ):
            return True
        if isinstance(error, ModuleNotFoundError):
            return not (error.name or "quorate").startswith("quorate")
        error = error.__cause__ or error.__context__
    return False


def check_page(page: Path, folder: str) -> None:
    """The body of a child process. It prints one line for each fault."""
    faulthandler.dump_traceback_later(PAGE_SECONDS, exit=True)
    os.chdir(folder)
    tempfile.tempdir = folder
    with contextlib.redirect_stdout(sys.stderr):
        faults = list(dict.fromkeys(name_faults(page))) or list(PageRun(page).faults())
    for fault in faults:
        print(fault.replace("\n", " "), flush=True)
    os._exit(0)


def main(pages: list[Path]) -> None:
    importlib.import_module("cluster.node")  # Imported once, instead of once in every child.
    for name in quorate.__all__:
        getattr(quorate, name)
    for page in filter(examples, pages):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            process = multiprocessing.get_context("fork").Process
            child = process(target=check_page, args=(page, folder))
            child.start()
            child.join()
        if child.exitcode:
            print(f"{page.name}:1: the examples crashed or did not finish", flush=True)


if __name__ == "__main__":
    main([Path(name).resolve() for name in sys.argv[1:]] or PAGES)
