"""The conformance suite: the guarantees that hold for every replicated resource and every route.

Each check discovers its subjects from the declarations of the resources (`RESOURCE_TYPES`) and from
the OpenAPI document. It returns the faults that it finds, so that one test can require none and
another can plant one and require that it is found. An exemption is an entry with a written reason.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from conformance_site import WAYS, Site, running_site

from cluster.machine.apply import Strictness
from tests import nightly


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(Strictness, "raise_bugs", True)
    async with running_site(tmp_path) as running:
        yield running


@pytest.fixture(params=nightly.first(1, WAYS))
def every_way(site: Site, request: pytest.FixtureRequest) -> None:
    """Runs a check once for each way in which callers use a tenant's resources."""
    site.way = request.param
