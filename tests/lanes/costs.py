"""A pytest plugin that records the CPU time of each case in `costs.txt`: `pytest --record-costs`.

The file has a line for each test function, with the milliseconds of each of its cases. A case with
parameters is named by a checksum, because its id can be very long.

A case's cost includes the processes that it starts, and an equal share of the fixtures that it has
in common with other cases of its file.
"""

import fcntl
import re
import resource
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from functools import cache
from pathlib import Path

import psutil
import pytest

from tests.lanes import is_real

COSTS = Path("tests/lanes/costs.txt")
# A record stays until its case is this many times cheaper or costlier, so noise changes few lines.
TOLERANCE = 1.5

type Costs = dict[str, dict[str, int]]


def function_of(case: pytest.Item) -> str:
    return case.nodeid.partition("[")[0]


def case_of(case: pytest.Item) -> str:
    parameters = case.nodeid.partition("[")[2].removesuffix("]")
    return f"{zlib.crc32(parameters.encode()):x}"


def read_costs(config: pytest.Config) -> Costs:
    costs: Costs = {}
    for line in (config.rootpath / COSTS).read_text("utf-8").splitlines():
        function, *cases = line.split()
        pairs = (each.split("=") for each in cases)
        costs[function] = {case: int(cost_ms) for case, cost_ms in pairs}
    return costs


def format_costs(costs: Costs) -> str:
    lines = []
    for function, cases in sorted(costs.items()):
        pairs = [f"{case}={cost_ms}" for case, cost_ms in sorted(cases.items())]
        lines.append(" ".join([function, *pairs]))
    return "\n".join([*lines, ""])


def _without_deleted_functions(costs: Costs, root: Path) -> Costs:
    @cache
    def words_of(file: Path) -> set[str]:
        return set(re.findall(r"\w+", file.read_text("utf-8"))) if file.exists() else set()

    def exists(function: str) -> bool:
        file, name, *_ = function.split("::")
        return name in words_of(root / file)

    return {function: cases for function, cases in costs.items() if exists(function)}


def _cpu_ms(case: pytest.Item) -> float:
    """Returns the CPU time of this process and of all its descendants."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = time.process_time() + ended.ru_utime + ended.ru_stime
    if is_real(case):
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):  # It has ended meanwhile.
                used = child.cpu_times()
                seconds += used.user + used.system + used.children_user + used.children_system
    return 1000 * seconds


class CostRecorder:
    def __init__(self) -> None:
        self._collected: dict[str, set[str]] = defaultdict(set)
        self._own_ms: dict[pytest.Item, float] = {}
        self._shared_ms: Counter[tuple[Path, str]] = Counter()
        self._unusable: set[str] = set()
        self._running: pytest.Item | None = None
        self._resumed_ms = 0.0

    def _resume(self, case: pytest.Item) -> None:
        self._running = case
        self._resumed_ms = _cpu_ms(case)

    def _pause(self) -> None:
        if case := self._running:
            spent_ms = _cpu_ms(case) - self._resumed_ms
            self._own_ms[case] = self._own_ms.get(case, 0) + spent_ms
            self._running = None

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self._collected[function_of(item)].add(case_of(item))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._resume(item)
        try:
            return (yield)
        finally:
            self._pause()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[object]
    ) -> Generator[None, object, object]:
        """Keeps a shared fixture out of the costs of the cases that happen to start and end it."""
        case = self._running
        if fixturedef.scope == "function" or case is None:
            return (yield)
        self._pause()
        began_ms = _cpu_ms(case)
        try:
            return (yield)
        finally:
            self._shared_ms[case.path, fixturedef.argname] += _cpu_ms(case) - began_ms
            fixturedef.addfinalizer(self._pause)
            self._resume(case)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._unusable.add(report.nodeid)

    def _measured(self) -> dict[pytest.Item, int]:
        fixtures = {
            case: [(case.path, name) for name in case.fixturenames] for case in self._own_ms
        }
        users = Counter(fixture for used in fixtures.values() for fixture in used)
        measured = {}
        for case, own_ms in self._own_ms.items():
            shared_ms = sum(self._shared_ms[each] / users[each] for each in fixtures[case])
            if case.nodeid not in self._unusable:
                measured[case] = max(round(own_ms + shared_ms), 1)
        return measured

    def _update(self, costs: Costs, has_whole_functions: bool) -> None:
        for case, cost_ms in self._measured().items():
            record = costs.setdefault(function_of(case), {})
            earlier_ms = record.get(case_of(case), 0)
            if not earlier_ms / TOLERANCE <= cost_ms <= earlier_ms * TOLERANCE:
                record[case_of(case)] = cost_ms
            if has_whole_functions:
                for deleted in record.keys() - self._collected[function_of(case)]:
                    del record[deleted]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK  # Every case of this part has a record.
        config = session.config
        file = config.rootpath / COSTS
        with file.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Several parts record at the same time.
            costs = read_costs(config)
            self._update(costs, has_whole_functions=not any("[" in each for each in config.args))
            costs = _without_deleted_functions(costs, config.rootpath)
            file.write_text(format_costs(costs), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-costs", action="store_true", help=f"update {COSTS}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record-costs"):
        config.pluginmanager.register(CostRecorder())
