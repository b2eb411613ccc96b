"""A pytest plugin for the tests of earlier releases, which were all written for fixtures whose
applications have no name."""

from __future__ import annotations

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.unnamed)
