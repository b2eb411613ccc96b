"""Keeps the garbage collector away from modules and collected tests, which live until the end.

`pyproject.toml` loads this plugin, so that it also covers the imports of `tests/conftest.py`.
"""

import gc
from collections.abc import Generator, Iterator

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    gc.disable()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """With Python's default thresholds, collections would take a tenth of the time of all tests."""
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(50_000, 10, 10)
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def collect_garbage_of_module() -> Iterator[None]:
    """Frees a test module's garbage and freezes the rest, so that later collections stay cheap."""
    yield
    gc.collect()
    gc.freeze()
