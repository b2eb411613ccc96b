"""Tests a Django project on a real node. The project's tests run in a separate process under
Django's test runner, because settings are global to a process."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorate import SyncClient

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]


pytest.importorskip("django", reason="pip install --group hosts")

SHOP = Path(__file__).with_name("shop")
ROOT = Path(__file__).parents[3]


def environment(
    node: str, folder: Path, shop: Path = SHOP, database_url: str = ""
) -> dict[str, str]:
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "shop_settings",
        "PYTHONPATH": f"{shop}:{ROOT}",
        "QUORATE_NODES": node,
        "SHOP_FOLDER": str(folder),
        "SHOP_SERVER": database_url,
    }


def run_tests(env: dict[str, str], count: int, what: str = "orders") -> None:
    run = subprocess.run(
        [sys.executable, "-m", "django", "test", what, "--pattern", "cases.py"],
        env=env,
        cwd=SHOP,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"Ran {count} test" in run.stderr


@pytest.mark.counts_work
def test_a_project_of_django(quorate_node: str, tmp_path: Path) -> None:
    run_tests(environment(quorate_node, tmp_path), 13)


def test_a_project_may_have_only_the_tasks_of_a_scheduler() -> None:
    """Without a task backend, the worker still finds the outbox by its database alias."""
    program = """
import sys
import django
from django.conf import settings
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
settings.configure(INSTALLED_APPS=["quorate.django"], DATABASES={"default": database})
settings.SETTINGS_MODULE = __name__
django.setup()
from quorate import Scheduler
own = Scheduler(name="shop")
from quorate.django import app
from quorate.contrib.outbox.database_drivers import database_at
print(database_at("default").shown, app.name)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "default shop\n"


def test_a_worker_without_an_application_name_shows_the_setting(tmp_path: Path) -> None:
    (tmp_path / "nameless.py").write_text(
        'INSTALLED_APPS = ["quorate.django"]\n'
        'TASKS = {"default": {"BACKEND": "quorate.django.TaskBackend"}}\n'
    )
    env = environment("http://127.0.0.1:1", tmp_path, tmp_path)
    command = [sys.executable, "-m", "django", "quorate_worker", "--settings", "nameless"]
    run = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert run.returncode != 0
    assert '"OPTIONS": {"application": "shop"}' in run.stderr


@pytest.mark.counts_work
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_a_project_on_a_server(
    kind: str, quorate_node: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(kind).url
    run_tests(environment(quorate_node, tmp_path, database_url=url), 6, "orders.cases.Running")


def test_a_worker_starts_anew_when_the_code_changes(quorate_node: str, tmp_path: Path) -> None:
    shop = shutil.copytree(SHOP, tmp_path / "shop")
    worker = subprocess.Popen(
        [sys.executable, "-m", "django", "quorate_worker", "--reload", "--slots", "2"],
        env=environment(quorate_node, tmp_path, shop),
        cwd=shop,
        stderr=subprocess.PIPE,
        text=True,
    )
    with worker, SyncClient(quorate_node) as client:
        try:
            assert client.submit("double", 4).result(60) == 8
            code = shop / "orders" / "elsewhere.py"
            code.write_text(code.read_text().replace("2 * number", "3 * number"))
            assert worker.stderr is not None
            assert any("elsewhere.py has changed" in line for line in worker.stderr)
            assert client.submit("double", 4).result(60) == 12
        finally:
            worker.terminate()
        assert worker.wait(30) == 0


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("shop_settings.py", ': OURS,', ': {**OURS, "OPTIONS": {"application": "site"}},'),
        ("orders/elsewhere.py", 'Scheduler(name="shop")', 'Scheduler(name="site")'),
    ],
    ids=["setting", "scheduler"],
)  # fmt: skip
def test_a_project_is_a_named_application(
    quorate_node: str, tmp_path: Path, file: str, old: str, new: str
) -> None:
    shop = shutil.copytree(SHOP, tmp_path / "shop")
    (shop / file).write_text((shop / file).read_text().replace(old, new))
    planned = subprocess.check_output(
        [sys.executable, "-m", "quorate", "apps", "plan", "quorate.django:app", "--json"],
        env=environment(quorate_node, tmp_path, shop),
        cwd=shop,
    )
    plan = json.loads(planned)
    assert plan["application"] == "site"
    assert {"double", "mail"} <= {change["name"] for change in plan["changes"]}
