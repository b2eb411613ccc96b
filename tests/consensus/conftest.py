"""The fixtures that apply to all tests of consensus."""

from collections.abc import Iterator

import pytest
from stepped_simulation import OPEN_NETS


@pytest.fixture(autouse=True)
def close_stepped_nodes() -> Iterator[None]:
    """Closes the files of stepped nodes, which would add up to the usual limit of 1,024."""
    yield
    while OPEN_NETS:
        for node in OPEN_NETS.pop().nodes.values():
            node.abort()
