"""The SDK's messages are short: the problem, one remedy, and little else."""

import ast
from collections.abc import Iterator
from pathlib import Path

import quorate

WORDS_MAX = 40
PARTS = (
    "errors.py",
    "application",
    "clients",
    "executors",
    "testing",
    "worker",
    "contrib/django",
    "contrib/outbox",
    "contrib/tables",
    "contrib/sensors.py",
    "contrib/run_sensors.py",
)
SQL = ("CREATE ", "SELECT ", "INSERT ")


def texts_in(node: ast.AST, constants: dict[str, str]) -> Iterator[tuple[int, str]]:
    """Yields the strings except docstrings, with their lines. A placeholder counts as one word,
    unless it names one of the module's earlier `constants`."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Constant(str(text)):
            yield node.lineno, text
        case ast.JoinedStr(parts):
            yield node.lineno, "".join(part_text(each, constants) for each in parts)
        case _:
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant):
                constants[ast.unparse(node.targets[0])] = str(node.value.value)
            for child in ast.iter_child_nodes(node):
                yield from texts_in(child, constants)


def part_text(part: ast.expr, constants: dict[str, str]) -> str:
    match part:
        case ast.Constant(text):
            return str(text)
        case ast.FormattedValue(ast.Name(name)) if name.isupper():
            return constants.get(name, "X")
    return "X"


def test_no_message_is_long() -> None:
    root = Path(quorate.__file__).parent
    paths = [path for path in root.rglob("*.py") if str(path.relative_to(root)).startswith(PARTS)]
    too_long = [
        f"{path}:{line} has {words} words"
        for path in paths
        for line, text in texts_in(ast.parse(path.read_text()), {})
        if (words := len(text.split())) > WORDS_MAX and not any(each in text for each in SQL)
    ]
    assert paths and too_long == []
