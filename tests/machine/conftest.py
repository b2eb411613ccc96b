"""`pytest tests/machine --rewrite` rewrites the scenarios' expected output. Review the diff."""

import pytest

from cluster.machine.apply import Strictness
from cluster.machine.reducers.workflows import advancing as items


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write what scenarios answer")


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    # Known only when this folder is named on the command line.
    return bool(request.config.getoption("--rewrite", default=False))


@pytest.fixture(autouse=True)
def bugs_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bug in a reducer stops the test instead of being counted."""
    monkeypatch.setattr(Strictness, "raise_bugs", True)


@pytest.fixture(autouse=True)
def lists_are_read_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the chunk size, so that the short lists of tests are also read in several parts."""
    monkeypatch.setattr(items, "READ_AT_ONCE", 2)
