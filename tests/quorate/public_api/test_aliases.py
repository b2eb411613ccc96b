"""Every import path of an earlier release still works. `released_modules.txt` lists those paths."""

import builtins
import pickle
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from code_rules import module_name

from quorate.aliases import MERGED, MOVED, RENAMED, SHORT_NAMES, current_name, stored_name

ROOT = Path(__file__).parents[3]
RELEASED = Path(__file__).with_name("released_modules.txt").read_text().split()
STUBS = sorted((ROOT / "quorate-stubs").rglob("*.pyi"))
REDIRECTS = {p for p in ROOT.glob("quorate/**/*.py") if b".redirect(__name__)" in p.read_bytes()}

IMPORT_ALL = """
import sys
from importlib import import_module
from importlib.util import find_spec
from quorate.aliases import RENAMED, current_name

names = sys.argv[1:]
if find_spec("django") and (find_spec("django.tasks") or find_spec("django_tasks")):
    import django
    from django.conf import settings
    apps = ["django.contrib." + name for name in ("admin", "auth", "contenttypes")]
    settings.configure(INSTALLED_APPS=[*apps, "quorate.django"])
    django.setup()
else:
    names = [name for name in names if not name.startswith("quorate.django.")]
for name in names:
    try:
        module = import_module(name)
    except ImportError as error:
        missing = error.name or getattr(error.__context__, "name", None) or "quorate"
        if missing.startswith("quorate"):
            raise
        continue  # An optional package is not installed.
    assert module is sys.modules[current_name(name)], name
    assert module.__spec__.name == module.__name__ == current_name(name), name
    for pair in RENAMED.get(module.__name__, "").split():
        old, new = pair.split("=")
        assert getattr(module, old) is getattr(module, new), (name, pair)
    parent, _, last = name.rpartition(".")
    if parent:
        assert hasattr(__import__(parent, fromlist=[last]), last), name
"""


def python(*arguments: str) -> str:
    argv = [sys.executable, *arguments]
    ended = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.real
def test_every_released_path_gives_the_module_itself() -> None:
    assert len(RELEASED) > 400
    python("-c", IMPORT_ALL, *RELEASED)


@pytest.mark.real
@pytest.mark.parametrize(
    "program",
    [
        "from quorate import Client, large_outputs; large_outputs.LargeOutputs",
        "from quorate.resources import backups; backups.check",
        "from quorate.cli.options import leaf; from quorate.worker import within",
        "import quorate; quorate.outbox.Relay; assert not hasattr(quorate, 'nothing')",
    ],
)
def test_an_old_name_exists_however_its_module_was_imported(program: str) -> None:
    python("-c", program)


def test_no_old_name_hides_a_builtin() -> None:
    old_names = {pair.partition("=")[0] for row in RENAMED.values() for pair in row.split()}
    assert old_names & vars(builtins).keys() == set()


@pytest.mark.real
def test_a_moved_module_can_be_imported_from_its_old_package() -> None:
    python("-c", "from quorate.attempts import offspring; from quorate.cli import drill")
    python("-c", "import quorate; quorate.Client; quorate.client.Client; quorate.views.JobView")


@pytest.mark.real
def test_a_moved_package_runs_as_a_program() -> None:
    assert "worker" in python("-m", "quorate.celery", "--help")


def test_a_missing_module_is_reported_under_the_name_that_was_asked_for() -> None:
    with pytest.raises(ModuleNotFoundError) as raised:
        import_module("quorate.celery.nothing")
    assert raised.value.name == "quorate.celery.nothing"


def test_a_pickle_with_an_old_name_loads() -> None:
    from quorate import Retry

    assert pickle.loads(b"cquorate.requests\nRetry\n.") is Retry


def test_stored_names_are_the_released_ones() -> None:
    from quorate.application.durable.exception_field_encoding import lookup_class, place_of
    from quorate.celery.exceptions import Ignore
    from quorate.contrib.celery.states_beyond_job_status import error_fields, error_from

    assert place_of(Ignore) == "quorate.celery.exceptions:Ignore"
    assert lookup_class("quorate.celery.exceptions:Ignore") is Ignore
    fields = error_fields(Ignore())
    assert fields["module"] == "quorate.celery.exceptions"
    assert type(error_from(fields)) is Ignore
    assert stored_name(current_name("quorate.attempts.offspring")) == "quorate.attempts.offspring"


def test_no_alias_hides_a_file() -> None:
    """A branch that was begun before a move may add a file under the old name."""
    paths = [ROOT / old.replace(".", "/") for old in MOVED | MERGED]
    files = {file for path in paths for file in (path.with_suffix(".py"), *path.rglob("*.py"))}
    assert {file for file in files if file.exists()} == REDIRECTS


@pytest.mark.real
def test_a_public_path_gives_the_module_itself_if_another_import_hook_comes_first() -> None:
    python(
        "-c",
        "import importlib.machinery, sys, quorate;"
        "sys.meta_path.insert(0, importlib.machinery.PathFinder);"
        "import quorate.sensors, quorate.contrib.sensors;"
        "assert quorate.sensors is quorate.contrib.sensors",
    )


def test_every_alias_leads_straight_to_a_module() -> None:
    """When a module moves again, its entry must be updated instead of chained to a new one."""
    paths = [ROOT / new.replace(".", "/") for new in (MOVED | SHORT_NAMES | MERGED).values()]
    files = [path / "__init__.py" if path.is_dir() else path.with_suffix(".py") for path in paths]
    assert [file for file in files if not file.exists()] == []


def test_every_stub_names_the_module_of_its_path() -> None:
    assert STUBS
    for stub in STUBS:
        parts = stub.relative_to(ROOT / "quorate-stubs").with_suffix("").parts
        name = ".".join(("quorate", *parts)).removesuffix(".__init__")
        assert stub.read_text().startswith(f"from {current_name(name)} import *"), name
        assert find_spec(name) is not None


def test_type_checkers_find_every_moved_module_that_has_public_names() -> None:
    lines = Path(__file__).with_name("released_names.txt").read_text().splitlines()
    moved = {name for name, *_ in map(str.split, lines) if current_name(name) != name}
    moved -= {*map(module_name, REDIRECTS)}
    paths = {ROOT.joinpath("quorate-stubs", *name.split(".")[1:]) for name in moved}
    assert (
        sorted(p for p in paths if not {p.with_suffix(".pyi"), p / "__init__.pyi"} & {*STUBS}) == []
    )
