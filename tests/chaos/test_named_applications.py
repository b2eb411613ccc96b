"""The fault tests and the benchmarks run named applications, as the manual teaches."""

from __future__ import annotations

import ast
import re

import pytest

from chaos.live.processes import ROOT

SHOP = "chaos/live/production/shop_project/shop/tasks.py"
# Each call that may lack a name, with its reason.
UNNAMED = {
    (SHOP, "Scheduler(retry_seconds=RETRY_S)"): "the unnamed run, and the upgrade from 0.2.0",
    (SHOP, "Scheduler(strict=True, retry_seconds=RETRY_S)"): "the upgrade from 0.3.0",
    ("chaos/live/programs/split_tasks.py", "Scheduler()"): "`--release` with 0.2.0 or 0.3.0",
}


def unnamed_applications(source: str) -> list[str]:
    """Returns the calls of `Scheduler` that pass no name."""
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    return [
        ast.unparse(call)
        for call in calls
        if ast.unparse(call.func).rpartition(".")[2] == "Scheduler" and not _has_name(call)
    ]


def _has_name(call: ast.Call) -> bool:
    return any(each.arg == "name" and ast.unparse(each.value) != "None" for each in call.keywords)


def test_every_application_has_a_name_or_a_listed_reason() -> None:
    found = [
        (path.relative_to(ROOT).as_posix(), call)
        for folder in ("chaos", "bench")
        for path in (ROOT / folder).rglob("*.py")
        if re.search(r"Scheduler\(", source := path.read_text(encoding="utf-8"))
        for call in unnamed_applications(source)
    ]
    assert sorted(found) == sorted(UNNAMED), "pass name=, or list the call in UNNAMED"


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("Scheduler()", True),
        ("quorate.Scheduler(url, strict=True)", True),
        ("Scheduler(name=None)", True),
        ("Scheduler(url, name='shop')", False),
        ("AsyncScheduler(store)", False),
    ],
)
def test_the_rule_finds_calls_without_a_name(source: str, is_found: bool) -> None:
    assert unnamed_applications(source) == [source] * is_found
