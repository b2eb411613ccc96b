"""Fixtures for the tests of log replay."""

from random import Random
from types import SimpleNamespace

import pytest

from cluster.insight.replay import anonymize_log


@pytest.fixture(autouse=True)
def seeded_masks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the masks the same keys in every run. Under a random key, a pseudonym sometimes spells
    a short word such as "bob" that a test expects to be gone."""
    monkeypatch.setattr(anonymize_log, "secrets", SimpleNamespace(token_bytes=Random(1).randbytes))
