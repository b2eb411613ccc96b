"""Tests that the sample services in the manual pass the manual's own tests for them, in a separate
pytest run without this project's configuration."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.counts_work


ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "docs" / "use"
FILE = re.compile(r"^```python\n# (\w+)\.py\n(.*?)^```", re.MULTILINE | re.DOTALL)
EARLY = """
import sys

loaded = "quorate.application.app" in sys.modules  # when nothing but the plug-in has been

def test_the_plug_in_loads_nothing():
    assert not loaded

def test_an_application_that_is_imported_late(quorate_submitted):
    from quorate import Scheduler
    Scheduler(name="shop").submit_sync("other", 7)
    assert [(job.name, job.payload) for job in quorate_submitted] == [("other", 7)]
"""
MORE = """
import unittest

import pytest
from shop import Order, confirm

ORDER = Order(7, "ann@example.org")

@pytest.mark.asyncio
async def test_eager_in_a_loop(quorate_eager):
    assert await (await confirm.submit(ORDER)).result() == "order 7 confirmed"

@pytest.mark.asyncio
async def test_a_worker_for_a_loop(quorate_worker):
    assert await (await confirm.submit(ORDER)).result(timeout=30) == "order 7 confirmed"

class Orders(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def submitted(self, quorate_submitted):
        self.jobs = quorate_submitted

    def test_view(self):
        confirm.submit_sync(ORDER)
        self.assertEqual(len(self.jobs), 1)
"""


@pytest.mark.real
def test_the_small_services_pass_their_tests(tmp_path: Path) -> None:
    names = ("tasks.md", "testing.md", "functions.md")
    pages = [(FOLDER / name).read_text(encoding="utf-8") for name in names]
    files = dict(FILE.findall("".join(pages)))
    assert set(files) == {"shop", "order", "test_shop", "test_year", "refunds", "test_refunds"}
    for name, text in {**files, "test_early": EARLY, "test_more": MORE}.items():
        compile(text, name, "exec")
        (tmp_path / f"{name}.py").write_text(text, encoding="utf-8")
    paths = f"{tmp_path}{os.pathsep}{ROOT}"
    env = {
        **os.environ,
        "PYTHONPATH": paths,
        "PYTEST_ADDOPTS": "-q -p no:cacheprovider -p no:schemathesis",
    }
    options = ("--rootdir", ".", "-o", "asyncio_default_fixture_loop_scope=function")
    # To rewrite assertions, pytest would compile all of Quorate again.
    command = [sys.executable, "-m", "pytest", "--assert=plain", *options, "."]
    done = subprocess.run(
        command, check=False, env=env, cwd=tmp_path, capture_output=True, text=True
    )
    assert "12 passed" in done.stdout, done.stdout + done.stderr
