"""The conformance suite: the guarantees that hold for every replicated resource and every route.

Each check discovers its subjects from the declarations of the resources (`RESOURCE_TYPES`) and from
the OpenAPI document. It returns the faults that it finds, so that one test can require none and
another can plant one and require that it is found. An exemption is an entry with a written reason.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from conformance_site import Site, running_site

from cluster.machine.apply import Strictness


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(Strictness, "raise_bugs", True)
    async with running_site(tmp_path) as running:
        yield running
