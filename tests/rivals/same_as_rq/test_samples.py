"""A task has the same results and side effects on RQ, in a direct call, and on Quorate.

    .ci/install rq
    pytest -m nightly tests/rivals/same_as_rq -k pandas

The libraries are installed only in build/rq, where the workers and callers run. So this module
reads the names of the samples from their source.
"""

import ast
import json
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path

import pytest

from chaos.live.processes import ROOT

from .runs import PACKAGE, PYTHON, WAYS, Environment, Run, run_module, running_servers, started

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(900)]

MIGRATION_PAGE = ROOT / "docs/move/rq-huey-dramatiq-arq.md"
RunsOf = Callable[[str], dict[str, Future[dict[str, Run]]]]


def all_samples() -> list[tuple[str, str]]:
    return [
        (path.stem, node.name)
        for path in sorted(Path(__file__).with_name("samples").glob("*.py"))
        for node in ast.parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if any(ast.unparse(each).startswith("sample(") for each in node.decorator_list)
    ]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Environment]:
    if not PYTHON.exists():
        pytest.skip("RQ and the samples' libraries are missing: run `.ci/install rq`")
    with running_servers(tmp_path_factory.mktemp("servers")) as environment:
        yield environment


@pytest.fixture(scope="module")
def runs_of(servers: Environment, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunsOf]:
    """A function that runs a module in all ways, once for all its samples."""
    folder = tmp_path_factory.mktemp("same-as-rq")
    with ThreadPoolExecutor(2) as threads:

        @cache
        def run(module: str) -> dict[str, Future[dict[str, Run]]]:
            return {
                way: threads.submit(run_module, module, way, folder / module / way, servers)
                for way in WAYS
            }

        yield run


@pytest.mark.parametrize(("module", "name"), all_samples())
def test_a_sample_does_what_it_does_on_rq(module: str, name: str, runs_of: RunsOf) -> None:
    runs = {way: future.result()[name] for way, future in runs_of(module).items()}
    on_rq = runs.pop("rq")
    errors = [outcome.get("error") for outcome in on_rq.outcomes]
    assert errors == [on_rq.raises] * 3, on_rq.outcomes

    page = " ".join(MIGRATION_PAGE.read_text(encoding="utf-8").split())
    faults = []
    for way, run in runs.items():
        differences = _differences(on_rq, run)
        if way not in on_rq.differs:
            faults += [f"{way}: {difference}" for difference in differences]
            details = {each["detail"] for each in run.outcomes if "detail" in each and differences}
            faults += [f"{way}: {detail}" for detail in details]
        elif not differences:
            faults.append(f"{way}: the declared difference is gone")
        elif way != "direct" and on_rq.differs[way] not in page:
            faults.append(f"{way}: the migration page does not say {on_rq.differs[way]!r}")
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


def test_a_key_can_be_reused_like_a_job_id(servers: Environment, tmp_path: Path) -> None:
    log = tmp_path / "job_ids.log"
    with started([f"{PACKAGE}.job_ids"], tmp_path, log, servers) as program:
        assert program.wait() == 0, log.read_text()
    assert json.loads((tmp_path / "report.json").read_text()) == {
        "rq": ["submitted anew", "repeated", "latest", "latest"],
        "quorate": ["submitted anew", "repeated", "latest"],
    }
    assert 'key_ttl=0, on_conflict="replace"' in MIGRATION_PAGE.read_text(encoding="utf-8")


def _differences(on_rq: Run, run: Run) -> list[str]:
    expected = on_rq.facts
    found = run.facts
    return [
        f"{key} is {found.get(key)!r:.400}, but on RQ {expected.get(key)!r:.400}"
        for key in expected | found
        if repr(expected.get(key)) != repr(found.get(key))  # 1 is neither 1.0 nor True.
    ]
