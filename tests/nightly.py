"""Divides the cases of a test between CI and `make nightly`."""

import os
from collections.abc import Iterable
from typing import Any

import pytest


def first(count: int, cases: Iterable[Any]) -> list[Any]:
    """Returns all cases for `parametrize`, with all but the first `count` marked as nightly."""
    return [
        case if number < count else pytest.param(case, marks=pytest.mark.nightly)
        for number, case in enumerate(cases)
    ]


def size(usual: int, full: int) -> int:
    """Returns how many seeds or examples a search tries: `full` in `make nightly`, which sets
    FULL_SIZE, and otherwise `usual`."""
    return full if os.environ.get("FULL_SIZE") else usual
