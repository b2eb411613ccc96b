"""Runs tests of the last release, and compares their failures with `expected_failures.toml`."""

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from tests.lanes.results import read_results
from tests.releases import run

REPEATS_MAX = 20


class Expected(msgspec.Struct, forbid_unknown_fields=True):
    """Tests that fail for one reason. A name without parameters covers all cases of its test."""

    tests: list[str]
    wrong_result: str = ""
    wording: str = ""
    upgrade_step: str = ""
    waits_forever: bool = False


EXPECTED = msgspec.toml.decode(
    Path(__file__).with_name("expected_failures.toml").read_bytes(), type=dict[str, list[Expected]]
).get("failure", [])


def _failures_of(
    python: Path, folder: Path, tests: Sequence[str], options: Sequence[str]
) -> dict[str, str]:
    """Runs tests, and returns the report of each one that failed."""
    options = [*options, "-m", "not nightly", "--hypothesis-profile=ci"]
    with TemporaryDirectory() as short:  # Some tests fail with the long path of a nested folder.
        options += ["--results=results.json", "--tb=native", "-v", f"--basetemp={short}/t"]
        output = run(python, "-m", "pytest", *options, *tests, cwd=folder, exit_codes=(0, 1))
    print(output.splitlines()[-1])
    return {each.test: each.report for each in read_results(folder / "results.json").failures}


def check_failures(
    python: Path, folder: Path, files: Sequence[str], options: Sequence[str] = ()
) -> None:
    """Runs the files with these options of pytest. Exactly their listed tests must fail."""
    listed = {test for each in EXPECTED if not each.waits_forever for test in each.tests}
    endless = [test for each in EXPECTED if each.waits_forever for test in each.tests]
    options = [*options, *(f"--deselect={test}" for test in endless)]
    failed = _failures_of(python, folder, files, options)
    names = {test: {test, test.partition("[")[0]} for test in failed}
    unexplained = {test: failed[test] for test in failed if listed.isdisjoint(names[test])}
    if 0 < len(unexplained) <= REPEATS_MAX:  # The machine's load can fail a test on the real clock.
        print("These tests failed, and are repeated:", *unexplained, sep="\n")
        unexplained = _failures_of(python, folder, [*unexplained], options)
    for test, report in unexplained.items():
        print(f"\n=== {test}\n{report}")
    stale = {test for test in listed.difference(*names.values()) if test.split("::")[0] in files}
    assert not unexplained, (
        f"fix these, or explain them in expected_failures.toml: {[*unexplained]}"
    )
    assert not stale, (
        f"remove these from expected_failures.toml, because they did not fail: {stale}"
    )
