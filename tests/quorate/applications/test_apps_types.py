"""`quorate apps types` describes the JSON that really travels, as TypeScript's compiler sees it."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from typed_tasks import app

from quorate import Scheduler, Worker
from quorate.cli import main
from quorate.cli.apps_types import typescript_of
from quorate.testing import local_node

TSC = Path(__file__).parents[2] / "api/clients/node_modules/.bin/tsc"
ORDER = {
    "id": "00000000-0000-0000-0000-000000000007",
    "price": "0.10",
    "at": "2027-01-01T00:00:00Z",
    "colour": "red",
}
CALLS: list[tuple[str, Any]] = [
    ("place", ORDER),
    ("place", ORDER | {"tags": ["a"], "receipt": "AA==", "where": [1.5]}),
    ("pay", {"means": {"$quorate_type": "Voucher", "number": "7"}, "cents": 2**60 + 1}),
    ("join", {"customerId": 1, "since": "2020-02-02"}),
    ("grow", {"children": [{"children": []}]}),
    ("grow", None),
    ("total", [1, 2]),
    ("rename", {"name": "Ann", "fast": True}),
    ("rename", {"name": "Ann", "email": None, "fast": True, "note": "n"}),
    ("count", {"a": 1}),
    ("loose", {"any": [1]}),
    ('say "*/ hi', {"first": {"a": 1}, "second": {"b": "b"}}),
]
MISTAKES: list[tuple[str, Any]] = [
    ("place", ORDER | {"price": 0.1}),
    ("place", ORDER | {"colour": "blue"}),
    ("pay", {"means": {"number": "7"}}),
    ("pay", {"means": {"number": "7"}, "cents": 1, "mode": "never"}),
    ("join", {"customer_id": 1, "since": "2020-02-02"}),
    ("join", {"customerId": 1, "since": "2020-02-02", "credit": 0.1}),
    ("total", 1),
    ("rename", {"name": "Ann"}),
    ("rename", {"name": "Ann", "email": 1, "fast": True}),
    ("count", {"a": "1"}),
    ("ping", {}),
    ('say "*/ hi', {"first": {"a": 1}, "second": {"number": "7"}}),
]
USES = """\
import type { Order, Tasks } from "./tasks.ts";
// @ts-expect-error
import { injected } from "./tasks.ts";
declare function result<Name extends keyof Tasks>(name: Name): Tasks[Name]["result"];
const order: Order = result("place");
const passedOn: Tasks["place"]["payload"] = order;
const { credit, isNew } = result("join");
const alwaysWritten: [string[], string, boolean] = [order.tags, credit, isNew];
const nothing: [Tasks["ping"]["payload"], Tasks["grow"]["payload"]] = [undefined, undefined];
const none: null = result("ping");
// @ts-expect-error
const omitted: number = result("rename").age;
// @ts-expect-error
const unannotated: string = result("loose");
"""


def literal(value: Any) -> str:
    """Writes JSON as the npm package reads it, with a bigint for a large integer."""
    return re.sub(r"(?<= |\[)\d{17,}", r"\g<0>n", json.dumps(value))


def typed(name: str, part: str, value: Any) -> str:
    return f'{{ const value: Tasks[{json.dumps(name)}]["{part}"] = {literal(value)}; }}\n'


def without_markers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: each for key, each in value.items() if not key.startswith("$quorate_")}
    return value


@pytest.fixture
async def results() -> list[Any]:
    """Submits each payload as plain JSON, and returns the JSON of the results."""
    async with local_node() as url:
        copy = Scheduler(url, name="shop")
        for task in app.tasks.values():
            copy.task(name=task.name)(task.function)
        async with Worker(copy):
            jobs = [await copy.client.submit(name, payload) for name, payload in CALLS]
            views = [await job.wait(60) for job in jobs]
        await copy.close()
    assert [view.error_message for view in views] == [None] * len(CALLS)
    return [without_markers(view.output) for view in views]


@pytest.mark.real
@pytest.mark.skipif(
    shutil.which("node") is None or not TSC.exists(),
    reason="needs Node, and npm ci in tests/api/clients",
)
async def test_the_compiler_accepts_what_travels_and_refuses_mistakes(
    results: list[Any], tmp_path: Path
) -> None:
    write_program(tmp_path, results)
    assert compile_errors(tmp_path) == ""


def write_program(folder: Path, results: list[Any]) -> None:
    program = USES
    for (name, payload), result in zip(CALLS, results, strict=True):
        program += typed(name, "payload", payload) + typed(name, "result", result)
    for name, payload in MISTAKES:
        program += "// @ts-expect-error\n" + typed(name, "payload", payload)
    (folder / "tasks.ts").write_text(typescript_of(app))
    (folder / "main.ts").write_text(program)


def compile_errors(folder: Path) -> str:
    options = ("--strict", "--noEmit", "--target", "es2022", "--allowImportingTsExtensions")
    argv = [TSC, *options, "--module", "preserve", "--lib", "es2022", "main.ts"]
    ended = subprocess.run(argv, cwd=folder, capture_output=True, text=True, check=False)
    return ended.stdout + ended.stderr


async def test_the_payloads_of_the_compilers_test_run(results: list[Any]) -> None:
    assert results[CALLS.index(("count", {"a": 1}))] == [2**60 + 1, "many"]


def test_the_command_needs_no_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["apps", "types", "typed_tasks:app", "-o", str(tmp_path / "tasks.ts")]) == 0
    assert main(["apps", "types", "typed_tasks:app"]) == 0
    text = capsys.readouterr().out
    assert text == (tmp_path / "tasks.ts").read_text()
    assert "/** Places an order. */\n  place: {\n    payload: OrderInput;" in text
    assert "/** In euros. */" in text


def test_a_file_that_cannot_be_written_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["apps", "types", "typed_tasks:app", "-o", str(tmp_path)]) == 2
    assert f"cannot write {tmp_path}" in capsys.readouterr().err
