"""The examples and the manual of the last release run against today's wheel.

The release gets a folder with its own examples and pages, and with tests of them. That folder has
no source of Quorate, and its interpreter can import only the wheel. No upgrade step is taken, so
`tests/releases/expected_failures.toml` lists the programs that need one.
"""

import shutil
from pathlib import Path

import pytest

from chaos.live.processes import Child, LocalCluster
from quorate import Client
from tests.releases import LAST_RELEASE, RELEASES, install_wheel, lay_out_release, run, unpack
from tests.releases.expected_failures import check_failures

pytestmark = [pytest.mark.nightly, pytest.mark.real, pytest.mark.timeout(1_800)]

TESTS_OF_EXAMPLES = (
    "tests/quorate/examples/test_examples.py",
    "tests/quorate/examples/test_framework_examples.py",
    "tests/quorate/examples/test_shop_examples.py",
    "tests/quorate/tables/test_warehouse_example.py",
    "tests/e2e/examples/test_examples.py",
    "tests/embedded/test_hosts.py",
)
# These tests know what their pages say, so they come from the release.
TESTS_OF_GUIDES = (
    "tests/docs/test_tutorials.py",
    "tests/docs/test_readme.py",
    "tests/docs/test_guide_recipes.py",
    "tests/docs/test_deploys_page.py",
    "tests/docs/test_temporal_page.py",
    "tests/cells/test_shard_guide.py",
    "tests/quorate/application/test_tasks_page.py",
)
# Those tests import helpers and internals that have moved since.
MOVED_MODULES = {
    "tests.quorate.application.application_site": "tests.quorate.application_site",
    "cluster.machine.shards": "cluster.machine.reducers.shards.shard_map",
}


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory, python: Path) -> Path:
    folder = lay_out_release(RELEASES[LAST_RELEASE], tmp_path_factory.mktemp("release"), python)
    unpack(RELEASES[LAST_RELEASE], folder, "config", *TESTS_OF_GUIDES)
    for name in TESTS_OF_GUIDES:
        text = (folder / name).read_text(encoding="utf-8")
        for old, new in MOVED_MODULES.items():
            text = text.replace(f"from {old} import", f"from {new} import")
        (folder / name).write_text(text, encoding="utf-8")
    return folder


@pytest.mark.counts_work
def test_the_python_examples_run(python: Path, release: Path) -> None:
    print(run(python, "-m", "pytest", "-rs", *TESTS_OF_EXAMPLES, cwd=release))


def test_the_snippets_of_the_manual_run(python: Path, release: Path) -> None:
    assert run(python, "tests/docs/page_examples.py", cwd=release) == ""


def test_the_guides_do_what_they_say(python: Path, release: Path) -> None:
    needs_no_checkout = ["-k", "not test_a_chaos_script"]
    check_failures(python, release, TESTS_OF_GUIDES, needs_no_checkout)


def test_the_commands_of_the_manual_are_accepted(python: Path, release: Path) -> None:
    of_commands_and_settings = ["-k", "of_a_page"]
    check_failures(python, release, ["tests/docs/test_runbooks.py"], of_commands_and_settings)


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")
async def test_the_javascript_worker_runs(python: Path, release: Path, tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, env={"PYTHONPATH": ""})
    cluster.nodes[0].argv[:2] = [str(python), str(release / "node.py")]
    async with cluster, Client(cluster.urls) as client:
        argv = ["node", str(release / "examples" / "worker.mjs"), cluster.urls]
        worker = Child("worker", argv, tmp_path, {})
        await worker.start()
        try:
            for task, payload, result in (("shout", "hello", "HELLO"), ("count", 2, 2)):
                assert await (await client.submit(task, payload)).result(60) == result
        finally:
            assert await worker.stop() == 0, worker.log_text()
