"""Writes the Python reference in docs/reference/python, and the names in public-api.md.

After you change a public signature or docstring, run `python docs/tools/python_reference.py`.

Each page keeps its text above `MARKER`. Signatures are read from the source instead of the loaded
objects, so they are the same on every version of Python.
"""

import ast
import inspect
import pkgutil
import re
import sys
import textwrap
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "docs" / "reference"
COMMAND = "python docs/tools/python_reference.py"
MARKER = f"<!-- The rest of this page is generated from the code by `{COMMAND}`. -->\n"
SECTION = re.compile(r"(?m)^(Args|Attributes|Raises|Returns|Yields):\n((?: +.*\n)+)")
WIDTH = 100

Function = ast.FunctionDef | ast.AsyncFunctionDef

# The names in `__all__` of these modules are public.
PUBLIC_MODULES = (
    "quorate",
    "quorate.cli",
    "quorate.django",
    "quorate.executors",
    "quorate.extend",
    "quorate.integrations.logging",
    "quorate.integrations.opentelemetry",
    "quorate.integrations.prometheus",
    "quorate.integrations.sentry",
    "quorate.node",
    "quorate.outbox",
    "quorate.sensors",
    "quorate.tables",
    "quorate.testing",
    "quorate.wire.outgoing",
)

# The members that `Context` defines for tasks and extensions. Its other members serve the worker.
CONTEXT_MEMBERS = """
    attempt cancelled checkpoint data_interval deadline failures fence hurry_checkpoint
    job_id last_checkpoint log logger max_retries name nominal_at origin progress public_id queue
    run_date schedule_id send shutdown_requested step stop_at stop_reason traceparent used
    wait_cancelled worker_id
"""

# The members that serve Quorate's own parts. They are public, because a released reference has
# listed them, so public-api.md names them. Add none: give a new one a leading underscore instead.
LOW_LEVEL_MEMBERS = {
    "Scheduler": "key module reactions sync_parts templates",
    "Task": """
        batch cache clean_up fallback_timeout framework_call is_plain kind known_options
        non_retryable on_error options outbox repeats runs_in undo_request undo_task
    """,
    "Handle": "convert reading result_in",
    "JobRequest": "to_step",
    "Batch": "coalesce key_of size wait_seconds",
    "Worker": """
        beside containers engines grace_seconds has_left labels left_seconds limits log_prints
        make_executors make_runner make_watchdog needs_restart nodes on_hurry processes protocol
        recycling restarts runs_built_in sandbox slots without
    """,
    "app.workflow(...)": "declare scheduled steps",
    "app.hooks": "start_process start_worker stop_process stop_worker wrap",
    "Client": "has_outbox waiter",
    "client.workflows": "large_outputs",
    "client.checkins": "request",
    "client.hooks": "request",
    "client.rules": "request",
    "client.templates": "request",
    "client.*": "path view",
    "WorkerView": "COMPONENT",
    "MemberView": "COMPONENT",
    "ClockView": "COMPONENT",
    "testing.ContextStub": "recorder",
    "testing.SubmittedJobs": "clusters holds",
    "outbox.Relay": "rows_max",
    "sensors.Sensor": "what",
}


# What the pages describe


def named(names: str) -> dict[str, Any]:
    """Loads names below `quorate`. `module.*` stands for everything in that module's `__all__`."""
    found = {}
    for name in names.split():
        if name.endswith(".*"):
            module = import_module(f"quorate.{name[:-2]}")
            found |= {name[:-1] + each: getattr(module, each) for each in module.__all__}
        else:
            found[name] = pkgutil.resolve_name(f"quorate.{name}")
    return found


def resources() -> Iterator[tuple[str, type]]:
    client = import_module("quorate").Client()
    for name in sorted({*dir(client), *inspect.get_annotations(type(client))}):
        if name.startswith("_"):
            continue
        try:
            kind = type(getattr(client, name))
        except RuntimeError:  # This attribute needs an event loop, which resources do not.
            continue
        if ".resources." in kind.__module__:
            yield f"client.{name}", kind


@cache
def attribute_classes() -> dict[str, type]:
    """Returns the classes that users reach through an application or a client, by heading."""
    app = import_module("quorate").Scheduler(name="example")
    return {
        "app.workflow(...)": type(app.workflow("example")),
        "app.hooks": type(app.hooks),
        **dict(resources()),
    }


def attributes_of(owner: str) -> dict[str, type]:
    return {name: kind for name, kind in attribute_classes().items() if name.startswith(owner)}


@cache
def contents() -> dict[str, dict[str, Any]]:
    """Returns the classes and functions of each page, by their headings."""
    quorate = import_module("quorate")
    exported = named(" ".join(name for name in quorate.__all__ if not name.startswith("_")))
    return {
        "tasks": {
            **named("Scheduler Task Handle SyncHandle JobRequest Retry Batch Argument Secret"),
            **named("Worker Results outside_tenant"),
            **attributes_of("app."),
        },
        "context": named("Context SyncContext current Answer Message ByKey Stream Gap Restart"),
        "client": {
            **named("Client SyncClient"),
            **attributes_of("client."),
            **named("JobView EndedJob ScheduleView WorkerView MemberView ClockView"),
            **named("ClockCorrectionView Page"),
        },
        "exceptions": {name: found for name, found in exported.items() if is_exception(found)},
        "testing": {
            **named("testing.run_task testing.survives_interruptions testing.submitted"),
            **named("testing.eager testing.local_node testing.simulated testing.*"),
        },
        "extras": named("outbox.* tables.* sensors.* attach Attached embedded Embedded"),
    }


@cache
def documented() -> list[Any]:
    return [found for page in contents().values() for found in page.values()]


def is_exception(found: object) -> bool:
    return isinstance(found, type) and issubclass(found, BaseException)


def low_level_members(heading: str) -> list[str]:
    matching = (names for each, names in LOW_LEVEL_MEMBERS.items() if fnmatchcase(heading, each))
    return " ".join(matching).split()


def internal_members(found: object) -> list[str]:
    """The members that the reference leaves out although they have no leading underscore."""
    context = import_module("quorate").Context
    if not (isinstance(found, type) and issubclass(found, context)):
        return []
    others = vars(context).keys() - CONTEXT_MEMBERS.split()
    return sorted(name for name in others if not name.startswith("_"))


# Reading the source


def statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yields the statements of a body, and those in its `if` blocks, such as `TYPE_CHECKING`."""
    for node in body:
        yield from statements(node.body + node.orelse) if isinstance(node, ast.If) else [node]


@cache
def definitions(module: str) -> dict[str, Function | ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    kinds = Function | ast.ClassDef
    return {node.name: node for node in statements(tree.body) if isinstance(node, kinds)}


def definition(found: Any) -> Function | ast.ClassDef:
    return definitions(found.__module__)[found.__name__]


def decorators(function: Function) -> set[str]:
    return {ast.unparse(each).rpartition(".")[2] for each in function.decorator_list}


def assigned(body: list[ast.stmt], owner: str = "") -> Iterator[tuple[str, ast.stmt]]:
    """Yields the names that a body assigns. With `owner`, it yields that variable's attributes."""
    for node in statements(body):
        if isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                    before, _, name = ast.unparse(each).rpartition(".")
                    if before == owner and name.isidentifier():
                        yield name, node


def members(kind: type) -> dict[str, ast.stmt]:
    """Returns what a class defines, and what it inherits from classes that have no own entry."""
    covered = {each for base in kind.__mro__[1:] if base in documented() for each in base.__mro__}
    found: dict[str, ast.stmt] = {}
    for base in kind.__mro__:
        if base in covered or not base.__module__.startswith(("quorate", "cluster")):
            continue
        body = definition(base).body
        own = dict(assigned(body))
        for node in statements(body):
            if isinstance(node, Function) and "setter" not in decorators(node):
                own[node.name] = node
        if isinstance(constructor := own.get("__init__"), Function):
            own |= {
                name: node for name, node in assigned(constructor.body, "self") if name not in own
            }
        found |= {name: node for name, node in own.items() if name not in found}
    return found


# Writing Markdown


def parameters(arguments: ast.arguments) -> list[str]:
    def text(argument: ast.arg, default: ast.expr | None = None) -> str:
        return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")

    positional = arguments.posonlyargs + arguments.args
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = [*map(text, positional, defaults)]
    if arguments.posonlyargs:
        found.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        found.append(f"*{text(arguments.vararg)}")
    elif arguments.kwonlyargs:
        found.append("*")
    found += map(text, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        found.append(f"**{text(arguments.kwarg)}")
    if found and re.match(r"(self|cls)\b", found[0]):
        del found[0]
    return found[1:] if found[:1] == ["/"] else found


def signature(start: str, function: Function, end: str = "") -> str:
    listed = parameters(function.args)
    line = f"{start}({', '.join(listed)}){end}"
    if len(line) > WIDTH:
        line = "\n".join([f"{start}(", *(f"    {each}," for each in listed), f"){end}"])
    return line


def code(*lines: str) -> str:
    """The checks of the manual run the blocks that are marked `python`, and skip `py`."""
    return "\n".join(["```py", *lines, "```"])


def section_entries(section: str) -> dict[str, str]:
    """Returns the descriptions in a section of a docstring, such as `Args:`, by their names."""
    entries = re.split(r"\n(?=\S)", textwrap.dedent(section).strip())
    parts = (" ".join(each.split()).partition(": ") for each in entries)
    return {name: text for name, _, text in parts}


def docstring(node: Function | ast.ClassDef) -> str:
    """Returns a docstring as Markdown. Its section `Attributes:` goes into a table instead."""

    def as_markdown(section: re.Match[str]) -> str:
        title, body = section.groups()
        if title == "Attributes":
            return ""
        if title not in ("Args", "Raises"):
            return f"{title}: {' '.join(body.split())}\n"
        items = "".join(f"* `{name}`: {text}\n" for name, text in section_entries(body).items())
        return f"{title.replace('Args', 'Arguments')}:\n\n{items}"

    return SECTION.sub(as_markdown, (ast.get_docstring(node) or "") + "\n").strip()


def attribute_descriptions(kind: type) -> dict[str, str]:
    sections = dict(SECTION.findall((ast.get_docstring(definition(kind)) or "") + "\n"))
    return section_entries(sections.get("Attributes", ""))


def function_entry(function: Function) -> Iterator[str]:
    shown = {"asynccontextmanager", "classmethod", "contextmanager", "staticmethod"}
    keyword = "async def" if isinstance(function, ast.AsyncFunctionDef) else "def"
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
    marks = [f"@{name}" for name in sorted(decorators(function) & shown)]
    yield code(*marks, signature(f"{keyword} {function.name}", function, result))
    yield docstring(function)


def is_method(node: ast.stmt) -> bool:
    return isinstance(node, Function) and not decorators(node) & {"property", "cached_property"}


def type_of(node: ast.stmt) -> str:
    annotation = getattr(node, "annotation", None) or getattr(node, "returns", None)
    return ast.unparse(WithoutMetadata().visit(annotation)) if annotation else ""


def attribute_table(rows: list[tuple[str, str, str]]) -> str:
    """Formats rows of name, type and description. Without any type, that column is left out."""
    lines = [["attribute", "type", "description"]]
    lines += ([f"`{name}`", kind and f"`{kind}`", text] for name, kind, text in rows)
    if not any(kind for _, kind, _ in rows):
        lines = [[name, text] for name, _, text in lines]
    escaped = ([cell.replace("|", r"\|") for cell in cells] for cells in lines)
    head, *body = (f"| {' | '.join(cells)} |" for cells in escaped)
    return "\n".join([head, "|---" * len(lines[0]) + "|", *body])


class WithoutMetadata(ast.NodeTransformer):
    """Replaces `Annotated[T, ...]` with `T`. The metadata serves the OpenAPI document."""

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        if ast.unparse(node.value) == "Annotated" and isinstance(node.slice, ast.Tuple):
            return self.visit(node.slice.elts[0])
        return self.generic_visit(node)


def attribute_entries(heading: str, kind: type, found: dict[str, ast.stmt]) -> Iterator[str]:
    """Yields a table of the described attributes, and the other fields with their types."""
    described = attribute_descriptions(kind)
    rows: list[tuple[str, str, str]] = []
    fields: list[str] = []
    resource_links: list[str] = []
    for name, node in found.items():
        own_text = ast.get_docstring(node) if isinstance(node, Function) else None
        if text := own_text or described.get(name):
            rows.append((name, type_of(node), " ".join(text.split())))
        elif heading == "Client" and f"client.{name}" in attribute_classes():
            resource_links.append(f"[`{name}`](#client{name})")
        elif isinstance(node, ast.AnnAssign):
            fields.append(f"{name}: {type_of(node)}")
        else:
            raise ValueError(f"describe {heading}.{name} under `Attributes:` in its docstring")
    if rows:
        yield attribute_table(rows)
    if fields:
        yield "Further fields:" if rows else "Fields:"
        yield code(*fields)
    if resource_links:
        yield textwrap.fill(f"Resources: {', '.join(sorted(resource_links))}.", WIDTH)


def is_described_by_base(kind: type, name: str, node: ast.stmt) -> bool:
    """Returns whether a member only overrides one of a class that has its own entry."""
    if isinstance(node, Function) and ast.get_docstring(node):
        return False
    return any(base in documented() and hasattr(base, name) for base in kind.__mro__[1:])


def class_entry(heading: str, kind: type) -> Iterator[str]:
    found = members(kind)
    constructor = found.get("__init__")
    is_created_by_users = not heading.startswith(("app.", "client."))
    if isinstance(constructor, Function) and is_created_by_users:
        yield code(signature(f"class {kind.__name__}", constructor))
    bases = [base for base in kind.__bases__ if base in documented() or is_exception(base)]
    if bases:
        yield f"Derives from {' and '.join(f'`{base.__name__}`' for base in bases)}."
    yield docstring(definition(kind))
    if isinstance(constructor, Function) and is_created_by_users:
        yield docstring(constructor)
    if is_exception(kind) and "code" in found:
        yield f"Its `code` is `{vars(kind)['code']}`."

    hidden = {*internal_members(kind), *low_level_members(heading)}
    public = {
        name: node
        for name, node in found.items()
        if name[0] != "_" and name not in hidden and not is_described_by_base(kind, name, node)
    }
    attributes = {name: node for name, node in public.items() if not is_method(node)}
    yield from attribute_entries(heading, kind, attributes)
    for name, node in public.items():
        if isinstance(node, Function) and is_method(node):
            yield f"### `{heading}.{name}`"
            yield from function_entry(node)


def entries(page: dict[str, Any]) -> Iterator[str]:
    for heading, found in page.items():
        yield f"## `{heading}`"
        node = definition(found)
        if isinstance(node, ast.ClassDef):
            yield from class_entry(heading, found)
        else:
            yield from function_entry(node)


def public_names() -> Iterator[str]:
    for module in PUBLIC_MODULES:
        names = sorted(import_module(module).__all__, key=str.casefold)
        yield f"### `{module}`"
        yield textwrap.fill(", ".join(f"`{name}`" for name in names), WIDTH)
    yield "### Low-level members"
    yield "These members are public too, but applications rarely need them."
    rows = [
        f"| `{heading}` | {', '.join(f'`{name}`' for name in names.split())} |"
        for heading, names in LOW_LEVEL_MEMBERS.items()
    ]
    yield "\n".join(["| class | members |", "|---|---|", *rows])


def pages() -> Iterator[tuple[Path, str]]:
    """Yields each page with the text that it should have."""
    parts = {FOLDER / "python" / f"{name}.md": entries(page) for name, page in contents().items()}
    parts[FOLDER / "public-api.md"] = public_names()
    for path, blocks in parts.items():
        introduction = path.read_text(encoding="utf-8").partition(MARKER)[0]
        yield path, introduction + MARKER + "".join(f"\n{block}\n" for block in blocks if block)


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    for path, text in pages():
        path.write_text(text, encoding="utf-8")
