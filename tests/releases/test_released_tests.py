"""The SDK and API tests of the last release pass against today's wheel, if they use only public
names. `expected_failures.toml` explains the exceptions."""

import shutil
from pathlib import Path

import pytest

from tests.releases import LAST_RELEASE, RELEASES, ROOT, install_wheel, lay_out_release, unpack
from tests.releases.expected_failures import EXPECTED, check_failures
from tests.releases.public_tests import FOLDERS, HARNESS, Suite

AREAS = {
    "sdk-1": ("tests/quorate", slice(0, None, 2)),
    "sdk-2": ("tests/quorate", slice(1, None, 2)),
    "api": ("tests/api", slice(None)),
    "services": ("tests/services", slice(None)),
}
# Today's snapshots of the API replace those of the release, which predate the deliberate breaks.
OF_SNAPSHOTS = ("test_released_interfaces.py", "test_released_names.py")
NODE_MODULES = ("tests/api/clients/node_modules", "tests/api/access/provider/node_modules")


def test_each_expected_failure_has_one_reason() -> None:
    for each in EXPECTED:
        reasons = each.wrong_result, each.wording, each.upgrade_step
        assert each.tests and len([*filter(None, reasons)]) == 1, each


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install_wheel(tmp_path_factory.mktemp("wheel"))


def lay_out_public_tests(commit: str, folder: Path, python: Path) -> None:
    lay_out_release(commit, folder, python)
    released = unpack(commit, folder / "released", "tests")
    for name in FOLDERS:
        shutil.rmtree(folder / name)
        (released / name).mkdir(exist_ok=True)
        (released / name).rename(folder / name)
    shutil.rmtree(released)
    for name in HARNESS:
        shutil.copy(ROOT / name, folder / name)
    for name in NODE_MODULES:
        (folder / name).symlink_to(ROOT / name)
    for name in OF_SNAPSHOTS:
        (folder / "tests/quorate/public_api" / name).unlink()
    suite = Suite(folder)
    suite.remove_internals()
    print("{} of {} test functions use only public names".format(*suite.count()))


@pytest.mark.nightly
@pytest.mark.real
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("area", AREAS)
def test_the_public_tests_pass(python: Path, tmp_path: Path, area: str) -> None:
    folder = tmp_path / "release"
    lay_out_public_tests(RELEASES[LAST_RELEASE], folder, python)
    tests, share = AREAS[area]
    paths = sorted((folder / tests).rglob("test_*.py"))[share]
    if not paths:
        pytest.skip(f"the last release predates this folder of tests: {tests}")
    files = [path.relative_to(folder).as_posix() for path in paths]
    check_failures(python, folder, files)
