"""A pytest plugin for the tests of releases up to 0.3.0, which were written for the real clock."""

from __future__ import annotations

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "e2e: starts real processes")


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.real)
