"""Disables the integrations that other tests may have set up, for every simulation test."""

from collections.abc import Iterator

import pytest

from quorate.testing.simulation.global_patches import without_integrations


@pytest.fixture(autouse=True)
def a_process_of_its_own() -> Iterator[None]:
    with without_integrations():
        yield
