"""A durable function may name things that are imported lazily, or only for type checkers."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from attempts import Attempts

from quorate import Context
from quorate.application.durable.exception_field_encoding import lookup_class

if TYPE_CHECKING:
    from sqlite3 import Connection

MODULES = {
    "late_errors": "class Declined(Exception): ...",
    "late_paylib": "from late_errors import Declined",
    "late_broken": "raise RuntimeError('not configured')",
    "late_shop": """
lazy import late_paylib

def charge() -> None:
    raise late_paylib.Declined("no funds")

async def order(ctx):
    try:
        await ctx.run("charge", charge)
    except late_paylib.Declined:
        outcome = "declined"
    except Exception:
        outcome = "provider down"
    if ctx.attempt == 1:
        raise ConnectionError(outcome)
    return outcome
""",
}


def forget_modules() -> None:
    for name in MODULES:
        sys.modules.pop(name, None)


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name, source in MODULES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    forget_modules()


@pytest.mark.usefixtures("modules")
async def test_a_fresh_worker_catches_the_error_of_a_lazily_imported_module() -> None:
    attempts = Attempts(lambda ctx: import_module("late_shop").order(ctx))
    assert await attempts.attempt() == ("failed", "ConnectionError: declined")
    forget_modules()
    assert await attempts.result() == "declined"


@pytest.mark.usefixtures("modules")
@pytest.mark.parametrize("module", ["late_broken", "late_missing", "", ".relative"])
def test_a_module_that_cannot_be_imported_has_no_class(module: str) -> None:
    assert lookup_class(f"{module}:Declined") is None


def test_the_program_of_a_package_is_not_run(modules: Path) -> None:
    (modules / "late_tool").mkdir()
    (modules / "late_tool/__main__.py").write_text("raise SystemExit('it has run')")
    assert lookup_class("late_tool.__main__:Declined") is None


async def test_an_undo_may_name_a_type_that_only_type_checkers_import() -> None:
    def reserve(db: Connection | None = None) -> str:
        return "seat"

    def release(seat: str, db: Connection | None = None) -> None: ...

    async def book(ctx: Context) -> str:
        return await ctx.with_options(undo=release).run("reserve", reserve)

    assert await Attempts(book).result() == "seat"
