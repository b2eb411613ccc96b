"""A pytest plugin that writes the results of a run to a file, for `repeats` and `nightly_parts`."""

import os
import sys
from pathlib import Path

import msgspec
import pytest

ENVIRONMENT = ("PYTHONPATH", "FULL_SIZE")  # The variables in which the parts of the suite differ.


class Failure(msgspec.Struct):
    test: str
    report: str
    is_repeatable: bool


class Results(msgspec.Struct):
    """The outcome of one pytest process. `python` and `environment` allow to repeat a test."""

    python: str
    environment: dict[str, str]
    passed: int = 0
    skipped: int = 0
    seeds: set[int] = set()
    failures: list[Failure] = []


def read_results(file: Path) -> Results:
    return msgspec.json.decode(file.read_bytes(), type=Results)


def is_repeatable(item: pytest.Item) -> bool:
    """The failure of a hermetic test cannot be the machine's fault. Neither can lost or repeated
    work, which is a bug however rarely it happens."""
    markers = {marker.name for marker in item.iter_markers()}
    return "real" in markers and "counts_work" not in markers


class Recorder:
    def __init__(self, file: Path, repeats_later: bool) -> None:
        self._file = file
        self._repeats_later = repeats_later
        environment = {name: os.environ[name] for name in ENVIRONMENT if name in os.environ}
        self._results = Results(sys.executable, environment)
        self._repeatable: set[str] = set()
        self._counting_files: set[str] = set()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._repeatable = {item.nodeid for item in session.items if is_repeatable(item)}
        self._counting_files = {
            item.location[0] for item in session.items if item.get_closest_marker("counts_work")
        }

    def _may_repeat(self, report: pytest.TestReport) -> bool:
        """pytest blames a module's last test for the teardown of a fixture that all of its tests
        share."""
        may_be_of_another = report.when == "teardown" and report.location[0] in self._counting_files
        return report.nodeid in self._repeatable and not may_be_of_another

    def pytest_runtest_call(self, item: pytest.Item) -> None:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        if isinstance(seed := parameters.get("seed"), int):
            self._results.seeds.add(seed)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        results = self._results
        results.passed += report.passed and report.when == "call"
        results.skipped += report.skipped
        for name, seeds in report.user_properties:
            if name == "seeds":  # A test that loops over seeds records them with `record_property`.
                results.seeds.update(seeds)
        if report.failed and all(each.test != report.nodeid for each in results.failures):
            sections = [f"--- {title}\n{text}" for title, text in report.sections]
            text = "\n".join([report.longreprtext, *sections])
            results.failures.append(Failure(report.nodeid, text, self._may_repeat(report)))
        if report.when == "teardown":
            self._save()  # The process may be killed before its session ends.

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._save()
        failures = self._results.failures
        is_left_to_repeats = (
            self._repeats_later
            and session.exitstatus == pytest.ExitCode.TESTS_FAILED
            and not session.shouldfail
            and failures
            and all(each.is_repeatable for each in failures)
        )
        if is_left_to_repeats:
            session.exitstatus = pytest.ExitCode.OK

    def _save(self) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_bytes(msgspec.json.encode(self._results))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="write the results to this JSON file")
    parser.addoption(
        "--repeat-later",
        action="store_true",
        help="exit with 0 if only tests failed that `python -m tests.lanes.repeats` will repeat",
    )


def pytest_configure(config: pytest.Config) -> None:
    file, repeats_later = config.getoption("--results"), config.getoption("--repeat-later")
    if repeats_later and file is None:
        raise pytest.UsageError("--repeat-later needs --results")
    if file is not None:
        config.pluginmanager.register(Recorder(file.absolute(), repeats_later))
