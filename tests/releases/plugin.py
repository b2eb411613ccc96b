"""A pytest plugin for the tests of earlier releases. They were all written for the real clock, and
for fixtures whose applications have no name."""

from __future__ import annotations

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "e2e: starts real processes")


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.real)
    item.add_marker(pytest.mark.unnamed)
